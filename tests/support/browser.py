"""Opens a lab report in a headless browser."""

import shutil
from contextlib import contextmanager

from pmxcfs_lab.eventually import eventually
from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.support.select import Select

WITHIN_S = 30.0
WIDTH_PX, HEIGHT_PX = 1280, 1600

OPTIONS = (
    "--headless=new",
    "--no-sandbox",  # Chromium's sandbox does not work as root
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--force-color-profile=srgb",
    "--host-resolver-rules=MAP * ~NOTFOUND",  # the report must work offline
    f"--window-size={WIDTH_PX},{HEIGHT_PX}",
)

TOOLTIP = r"""
const parts = (node) => [...(node.shadowRoot?.childNodes ?? []), ...node.childNodes];
const tips = (node) => node.classList?.contains("bk-Tooltip") ? [node] : parts(node).flatMap(tips);
const text = (node) => {
  if (node.nodeName === "STYLE") return "";
  return node.nodeType === Node.TEXT_NODE ? node.data : parts(node).map(text).join(" ");
};
return tips(document.body).map(text).join(" ").replace(/\s+/g, " ").trim();
"""
"""JavaScript that returns the text of a plot's tooltip. Plots are in shadow DOM trees."""

MODEL = "Bokeh.documents[0].get_model_by_name"
PLACE = """
const plots = [...Bokeh.index.roots[0].model.select(Bokeh.Models.get("Figure"))];
const view = Bokeh.index.find_one(plots.find((plot) => plot.title.text.startsWith('%s')));
view.el.scrollIntoView({block: 'center'});
const box = view.canvas_view.el.getBoundingClientRect();
const {left, width, top, height} = view.frame.bbox;
return [box.left + left + %s * width, box.top + top + height / 2];
"""


CUT_OFF = """
const found = [...document.querySelectorAll('.tables > div, .violations, body')]
  .filter((element) => element.scrollWidth > element.clientWidth)
  .map((element) => element.textContent.trim().slice(0, 20));
for (const plot of Bokeh.index.roots[0].model.select(Bokeh.Models.get("Figure"))) {
  const view = Bokeh.index.find_one(plot);
  const context = new OffscreenCanvas(1, 1).getContext("2d");
  context.font = "bold 14px DejaVu Sans";
  const {left} = view.frame.bbox;
  const {width} = view.canvas_view.bbox;
  if (left + context.measureText(plot.title.text).width > width) found.push(plot.title.text);
  for (const legend of plot.select(Bokeh.Models.get("Legend"))) {
    if (Bokeh.index.find_one(legend).bbox.right > width) found.push(`legend of ${plot.title.text}`);
  }
}
return found;
"""
"""JavaScript that returns the elements that are wider than the page."""


class Page:
    """A report that is open in the browser."""

    def __init__(self, driver):
        self._driver = driver

    def open(self, path, *, chosen=""):
        """Load the page and wait until its plots are drawn; `chosen` is what follows the #."""
        self._driver.get("about:blank")
        self._driver.get(f"file://{path}{'#' + chosen if chosen else ''}")
        eventually(self._is_ready, within_s=WITHIN_S)

    def _is_ready(self):
        state = self.ask("return Object.assign({}, document.documentElement.dataset)")
        assert "error" not in state, state
        assert state.get("ready") == "yes", state

    def ask(self, script):  # noqa: ANN401  # whatever the page says
        """Run JavaScript, and return its result."""
        return self._driver.execute_script(script)

    def find(self, css):
        """Return the first element that matches a selector."""
        return self._driver.find_element(By.CSS_SELECTOR, css)

    def choose(self, name, option):
        """Select an option in one of the lists above the plots."""
        Select(self.find(f"select[name={name}]")).select_by_visible_text(option)

    @property
    def times(self):
        """The times that the plots show, in seconds of the run."""
        start, end = self.ask(f"const x = {MODEL}('x'); return [x.start / 1000, x.end / 1000]")
        return start, end

    @property
    def marks(self):
        """How many calls are drawn."""
        return int(self.ask(f"return chosenCalls({MODEL}('calls')).filter((is) => is).length"))

    def bottom_of(self, plot):
        """Return how far below the top of the page the plot with this title ends."""
        view = "\n".join(PLACE.splitlines()[:3]) % plot
        return self.ask(f"{view} return view.el.getBoundingClientRect().bottom + scrollY")

    def cut_off(self):
        """Return the tables, titles and legends that overflow their container."""
        return list(self.ask(CUT_OFF))

    @contextmanager
    def width(self, width_px, height_px=HEIGHT_PX):
        """Temporarily set the size of the window."""
        self._driver.set_window_size(width_px, height_px)
        try:
            yield
        finally:
            self._driver.set_window_size(WIDTH_PX, HEIGHT_PX)

    def complaints(self):
        """Return the errors that the browser has seen since the last call."""
        entries = self._driver.get_log("browser")
        return [entry["message"] for entry in entries if entry["level"] in ("SEVERE", "WARNING")]

    def drag(self, plot, part_from, part_to):
        """Drag across the plot with this title, between two fractions of its width."""
        actions = ActionChains(self._driver)
        self._move(actions, plot, part_from)
        actions.click_and_hold()
        self._move(actions, plot, part_to)
        actions.release().perform()

    def point(self, plot, part):
        """Move the pointer to a fraction of a plot's width, at half its height."""
        actions = ActionChains(self._driver)
        self._move(actions, plot, part)
        actions.perform()

    def _move(self, actions, plot, part):
        x, y = self.ask(PLACE % (plot, part))
        pointer = actions.w3c_actions.pointer_action
        pointer.move_to_location(round(x), round(y))

    def tooltip(self):
        """Return the text of the visible tooltip, or an empty string."""
        return str(self.ask(TOOLTIP))

    def picture(self, path):
        """Save a screenshot."""
        self._driver.save_screenshot(str(path))


@contextmanager
def chromium_driver():
    """Run Chromium while the context lasts."""
    options = webdriver.ChromeOptions()
    for option in OPTIONS:
        options.add_argument(option)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    program = shutil.which("chromedriver")
    assert program is not None, "chromedriver is not installed"
    driver = webdriver.Chrome(options=options, service=Service(program))
    try:
        yield driver
    finally:
        driver.quit()


@contextmanager
def browser():
    """Run Chromium for reports."""
    with chromium_driver() as driver:
        yield Page(driver)
