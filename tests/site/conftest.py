"""The site that `make site` has built."""

from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def site():
    folder = Path(__file__).parents[2] / "build/site"
    assert folder.is_dir(), "run `make site`"
    return folder
