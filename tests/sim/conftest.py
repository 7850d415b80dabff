"""Disables logging for simulated nodes. A failing run is diagnosed from its transcript."""

import pytest

from tests.support.log_capture import be_quiet


@pytest.fixture(autouse=True)
def quiet():
    be_quiet()
    yield
    be_quiet(False)
