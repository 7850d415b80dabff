"""The report in a real browser without a network: `make report-test`."""

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.runs.report import write_report
from pmxcfs_lab.runs.run_format import read_history, read_run

from tests.support.browser import WITHIN_S
from tests.support.synthetic_run import write_run

pytestmark = pytest.mark.needs("chromium")


def soon(page, expected):
    def check():
        assert page.times == pytest.approx(expected, abs=0.5)

    eventually(check, within_s=WITHIN_S)


def test_page_fits_the_window_and_plots_every_call(page, report):
    assert page.ask("return document.documentElement.scrollWidth <= innerWidth")
    assert page.marks == len({event.id for event in read_history(report.parent)})


def test_violation_link_zooms_to_its_time(page, report):
    t = read_run(report.parent).violations[0].t
    page.find(f'.violations a[href="#t={t:.3f}"]').click()
    soon(page, (t - 5, t + 5))


@pytest.mark.parametrize(
    ("name", "option"), [("node", "node3"), ("client", "client2"), ("call", "write")]
)
def test_filter_selects_calls_and_is_stored_in_the_url(page, report, name, option):
    history = list(read_history(report.parent))
    meant = {event.id for event in history if getattr(event, name) == option}
    page.choose(name, option)
    assert page.marks == len(meant) > 0
    page.open(report, chosen=f"{name}={option}")
    assert page.marks == len(meant)


def test_dragging_over_a_plot_zooms(page):
    page.drag("Latency", 0.2, 0.4)
    soon(page, (30, 60))


def test_node_tooltip_shows_its_observed_state(page):
    page.point("Nodes", 25.0 / 150)

    def check():
        text = page.tooltip()
        for fact in ("node3", "no quorum", "leader", "00:16.500 to 00:33.000"):
            assert fact in text, text

    eventually(check, within_s=WITHIN_S)


def test_on_a_narrow_page_nothing_is_cut_off(chromium, report):
    with chromium.width(500):
        chromium.open(report)
        assert chromium.cut_off() == []


def test_theme_toggles_between_light_and_dark(page):
    grounds = []
    for _ in range(3):
        grounds.append(page.ask("return getComputedStyle(document.body).backgroundColor"))
        page.find("button").click()
    assert grounds[0] != grounds[1]
    assert grounds[0] == grounds[2]


def test_a_run_of_many_calls_opens(chromium, tmp_path):
    write_run(tmp_path, seconds=600, per_s=120)
    path = write_report(tmp_path)
    assert path.stat().st_size < 5_000_000
    assert len({event.id for event in read_history(tmp_path)}) > 40_000
    chromium.open(path)
    assert 10_000 < chromium.marks < 25_000


def test_the_first_screen_of_a_laptop_has_the_faults_over_the_nodes(chromium, report):
    with chromium.width(1366, 768):
        chromium.open(report)
        assert chromium.find("h1").text == "chaos"
        assert chromium.bottom_of("Faults") < chromium.bottom_of("Nodes") <= 650  # without toolbars
