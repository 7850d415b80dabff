"""A fixture for a fake lab, which starts no processes."""

import pytest
from pmxcfs_lab.host.record import Layout

from .fake_provider import fake_lab


@pytest.fixture
def layout(tmp_path):
    return Layout("lab", run_root=tmp_path / "run", state_root=tmp_path / "state")


@pytest.fixture
def lab(layout):
    return fake_lab(layout)
