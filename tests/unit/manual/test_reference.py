"""docs/reference says what the code says."""

import pytest
from reference import FOLDER, PAGES, render
from reference.findings import messages


@pytest.mark.parametrize("name", PAGES)
def test_the_generated_page_is_current(name):
    assert (FOLDER / name).read_text() == render(name), "run `make reference`"


def test_a_finding_is_listed_with_the_message_of_each_branch():
    source = """
def rule(node, is_late):
    outlook = "wait"
    if is_late:
        outlook = "too late"
    code, sentence = "lock", f"{node.name} is silent: {outlook}"
    yield Advice(code, sentence)
"""
    assert [*messages(source)] == [("lock", "… is silent: wait"), ("lock", "… is silent: too late")]


def test_a_computed_code_is_refused():
    with pytest.raises(ValueError, match="must be a literal"):
        list(messages("def rule(kind): yield Advice(f'disk-{kind}', 'it fails')"))
