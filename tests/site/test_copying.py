"""In a real browser, a recipe's commands can be copied alone, and its warnings stand out."""

import pytest

from tests.support.browser import chromium_driver
from tests.support.recipes import DOCS, recipe_named

pytestmark = pytest.mark.needs("chromium")

CONTROL = "\ue009"


@pytest.fixture(scope="module")
def driver(site):
    with chromium_driver() as driver:
        driver.get((site / "cluster.html").as_uri())
        yield driver


def pasted(driver):
    field = driver.execute_script(
        "return document.body.appendChild(document.createElement('textarea'))"
    )
    field.send_keys(CONTROL, "v")
    return field.get_property("value")


def test_a_click_copies_one_command_without_its_prompt_and_output(driver):
    recipe = recipe_named("cluster.md", "Add a QDevice", sets_variables=False)
    steps = recipe.steps[:3]  # the last has a here-document
    buttons = driver.find_elements("css selector", "#add-a-qdevice ~ * button.copy")[:3]
    for step, button in zip(steps, buttons, strict=True):
        driver.execute_script("arguments[0].scrollIntoView({block: 'center'})", button)
        button.click()
        assert pasted(driver) == step.command


def test_each_warning_is_a_box(driver):
    boxes = driver.find_elements("css selector", ".admonition.warning")
    assert len(boxes) == (DOCS / "cluster.md").read_text().count("[!WARNING]") > 0
