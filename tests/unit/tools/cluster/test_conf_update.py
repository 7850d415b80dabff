"""The wait for a reload allows for the time in which corosync forms a new membership."""

from contextlib import nullcontext
from itertools import count
from types import SimpleNamespace

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.tools.cluster import conf_update


@pytest.mark.parametrize(
    ("token_ms", "outcome"),
    [(10_000, nullcontext()), (1000, pytest.raises(CommandError, match="has not loaded"))],
)
def test_corosync_may_be_silent_for_its_token_and_consensus(monkeypatch, token_ms, outcome):
    seconds = count()
    corosync = SimpleNamespace(
        versions_of_nodes=lambda: {1: 3} if next(seconds) > 30 else {}, version=lambda: 3
    )
    clock = SimpleNamespace(monotonic=seconds.__next__, sleep=lambda _: None)
    monkeypatch.setattr(conf_update, "running", corosync)
    monkeypatch.setattr(conf_update, "time", clock)
    monkeypatch.setattr(conf_update, "nodes_without_daemon", dict)
    with outcome:
        conf_update.wait_until_loaded(f"totem {{\nconfig_version: 3\ntoken: {token_ms}\n}}\n")
