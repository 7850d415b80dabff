import pytest

from tests.support.scenes.history import Node


@pytest.fixture
def node(tmp_path):
    made = Node(tmp_path / "history.db")
    yield made
    made.close()
