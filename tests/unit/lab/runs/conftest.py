"""A fixture for a run that a test builds by hand."""

import pytest

from tests.unit.lab.runs.handmade_run import Story


@pytest.fixture
def story():
    return Story()
