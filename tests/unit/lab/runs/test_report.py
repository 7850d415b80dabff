"""The report's HTML file; `make report-test` checks it in a browser."""

import re
from dataclasses import replace

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.runs.report import write_report
from pmxcfs_lab.runs.run_format import (
    CallEvent,
    InvariantResult,
    Observation,
    Run,
    RunWriter,
    Violation,
)

from tests.support.synthetic_run import write_run

pytestmark = pytest.mark.tier("ci")

MARKUP = "</script><script>alert(1)</script>"

RUN = Run(7, ("node1",), "namespaces", f"pmxcfs-lab run {MARKUP}", 1_795_000_000.0)


def a_small_run(folder, verdict, *violations):
    with RunWriter(folder, RUN) as writer:
        writer.call(CallEvent(1.0, 1, MARKUP, "node1", "write", MARKUP, "ok", value=MARKUP))
        writer.finish(verdict, 2.0, violations)
    return write_report(folder).read_text()


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    write_run(folder, seconds=80, per_s=5)
    (folder / "capture.pcap").write_bytes(b"")
    return write_report(folder).read_text()


def test_page_loads_no_external_resources(page):
    loads = re.findall(r"<(?:script|link|img|iframe)[^>]*(?:src|href)=[^>]*>", page)
    assert loads == []
    assert "@import" not in page


def test_violations_come_first_and_link_to_their_time(page):
    assert page.index("2 violations") < page.index('class="plots"') < page.index('class="tiles"')
    assert 'href="#t=36.400"' in page
    assert "survival" in page


def test_names_from_a_run_are_html_escaped(tmp_path):
    page = a_small_run(tmp_path, "violated", Violation(MARKUP, 1.0, MARKUP, node=MARKUP, op=1))
    assert MARKUP not in page


def test_a_large_cluster_has_a_page(tmp_path):
    names = tuple(f"node{number}" for number in range(1, 33))
    with RunWriter(tmp_path, replace(RUN, nodes=names)) as writer:
        for name in names:
            writer.observed(Observation(1.0, name, tree_version=3))
        writer.finish("ok", 2.0, ())
    assert "node32" in write_report(tmp_path).read_text()


def test_a_run_that_recorded_nothing_has_a_page(tmp_path):
    RunWriter(tmp_path, RUN).close()
    assert "aborted" in write_report(tmp_path).read_text()


def test_other_files_of_the_folder_are_linked(page):
    assert 'href="capture.pcap"' in page
    assert 'href="nodes/node1/pmxcfs.log"' in page
    assert 'href="report' not in page


def test_a_damaged_folder_leaves_the_old_report(tmp_path):
    a_small_run(tmp_path, "ok")
    before = (tmp_path / "report.html").read_bytes()
    with (tmp_path / "history.jsonl").open("a") as file:
        file.write("nonsense\n")
    with pytest.raises(LabError, match=r"history\.jsonl, line \d+"):
        write_report(tmp_path)
    assert (tmp_path / "report.html").read_bytes() == before


def test_the_plot_of_renewals_names_the_longest_gap(tmp_path, page):
    with RunWriter(tmp_path, RUN) as writer:
        for number, t in enumerate((1.0, 2.0, 73.0)):
            writer.call(CallEvent(t, number, "ha", "node1", "renew", "lock", "ok", value="1.0"))
        writer.finish("ok", 80.0)
    assert "node1: 71 s" in write_report(tmp_path).read_text()
    assert "lock renewal" not in page


def test_time_without_an_answer_does_not_count_as_in_sync(tmp_path):
    with RunWriter(tmp_path, RUN) as writer:
        for t in (1.0, 2.0, 20.0):
            writer.observed(Observation(t, "node1", quorate=True, sync="synced"))
        writer.finish("ok", 20.0)
    page = write_report(tmp_path).read_text()
    assert re.findall(r"(?:no answer in )?\d+\.\d %", page) == ["10.0 %", "no answer in 90.0 %"]


def test_the_page_names_the_scenario_and_counts_only_invariants_that_examined_something(tmp_path):
    results = tuple(InvariantResult(name, "", n) for name, n in {"a": 3, "b": 0, "c": 1}.items())
    with RunWriter(tmp_path, replace(RUN, scenario="a-cut", about="Node 3 is cut off.")) as writer:
        writer.finish("ok", 2.0, (), results)
    page = write_report(tmp_path).read_text()
    for words in ("<h1>a-cut", "Node 3 is cut off.", "2 invariants were checked", "examine: b."):
        assert words in page
