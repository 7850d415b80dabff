"""Simulated nodes log nothing: a failing run is told by its transcript."""

import pytest

from tests.support.log_capture import be_quiet


@pytest.fixture(autouse=True)
def quiet():
    be_quiet()
    yield
    be_quiet(False)
