"""Prints the human-readable output of ``status``, ``explain``, ``members`` and ``log``."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from rich.table import Table
from rich.text import Text

from pmxcfs.core.advice import Advice
from pmxcfs.core.control.node_report import (
    HA_LATE_S,
    HA_RESET_S,
    BackupReport,
    MemberReport,
    NodeReport,
)
from pmxcfs.core.terminal.output import (
    format_bytes,
    format_duration,
    format_time,
    out,
    percent,
    plural,
    print_sentence,
    print_table,
    printable,
)
from pmxcfs.tools.explain.cluster_view import (
    addresses_of,
    format_since,
    is_in_tree_group,
    is_only_invited,
    problem_of,
    vote_counts,
)
from pmxcfs.tools.explain.disk_findings import is_lagging
from pmxcfs.tools.explain.explain import Findings
from pmxcfs.tools.explain.facts import CorosyncState, Facts
from pmxcfs.tools.explain.file_findings import fullness, holder_of
from pmxcfs.tools.explain.tree_findings import SHOWN_MAX
from pmxcfs.tools.system.client import JsonObject

GOOD, WARNING, BAD, QUIET = "green", "yellow", "bold red", "dim"

_PRIORITIES = ("emerg", "alert", "crit", "error", "warning", "notice", "info", "debug")
_COROSYNC_STYLES = {"works": GOOD, "unknown": WARNING}
_COROSYNC_WORDS = {
    "works": "running",
    "dead": "not running",
    "hangs": "NOT RESPONDING",
    "unknown": "unknown: only root can query corosync",
}

_FSYNC_GUARANTEES = {
    "majority": "guarantees this node's disk, and waits for a majority of the nodes",
    "this node": "returns once this node has the data on disk",
    "ignored": "has no effect with this daemon",
    "nothing": "blocks until there is quorum, or until other nodes respond",
}

Row = tuple[str, Text]


def show_status(facts: Facts, found: Findings) -> None:
    """Print the status screen of a node."""
    status, corosync = facts.status, facts.corosync
    out.print(_title(status))
    grid = Table.grid(padding=(0, 2))
    for name, text in (*_rows(facts, found), *_network_rows(facts)):
        grid.add_row(Text(name, QUIET), text)
    print_table(grid)
    if status["members"]:
        out.print()
        show_members(status)
        if corosync.state == "hangs":
            out.print(
                Text(
                    "Quorum and members may be out of date: this is corosync's last report.",
                    WARNING,
                )
            )
    if found.concerns or found.notices:
        out.print()
        for advice in (*found.concerns, *found.notices):
            print_sentence(_escaped(advice.sentence), WARNING)
    _show_unchecked(status)
    if not found.is_healthy:
        out.print(Text("For details and remedies: pmxcfs-ctl explain", QUIET))


def _show_unchecked(status: NodeReport) -> None:
    if unchecked := status.get("unchecked"):
        out.print()
        print_sentence(f"Not checked with the C daemon: {'; '.join(unchecked)}.", QUIET)


def show_members(status: NodeReport) -> None:
    """Print a table of the configured nodes, with the problem of each node that has one."""
    table = Table(box=None, pad_edge=False, header_style=QUIET)
    for name in ("id", "node", "address", "votes", "ring", "pmxcfs", "status"):
        table.add_column(name, no_wrap=name != "status")
    for member in status["members"]:
        problem = problem_of(member, status)
        in_group = member["in_group" if is_in_tree_group(status) else "in_status_group"]
        table.add_row(
            str(member["node_id"]),
            _escaped(member["name"]) + (" *" if member["is_this_node"] else ""),
            _escaped(" ".join(addresses_of(member)) or "-"),
            str(member["votes"]),
            _yes_no(member["in_ring"]),
            _yes_no(in_group),
            _member_status(member, problem, status),
        )
    print_table(table)


def _member_status(member: MemberReport, problem: str, status: NodeReport) -> Text:
    if problem:
        return Text(problem, BAD)
    if is_only_invited(member):
        return Text("invited, has not joined yet", QUIET)
    if member["is_this_node"] or member["answers"]:
        return Text("ok", GOOD)
    # A missing answer is only significant if corosync has delivered the status query.
    ignores_queries = _was_query_delivered(status)
    return Text(
        "no fault detected; cannot be queried" if ignores_queries else "no fault detected", QUIET
    )


def _was_query_delivered(status: NodeReport) -> bool:
    """Whether corosync delivered the daemon's "are you alive?" query.

    To build ``status``, the daemon broadcasts this query to all nodes, including itself. So a reply
    from the local node proves that the query was delivered.
    """
    return any(member["is_this_node"] and member["answers"] for member in status["members"])


def show_findings(status: NodeReport, found: Findings, unchecked: Sequence[str] = ()) -> None:
    """Print whether a node is writable, and if not, why and what to do."""
    if found.causes:
        out.print(Text(f"{_escaped(status['node'])} is read-only.", BAD))
    elif fullness(status):
        out.print(Text(f"{_escaped(status['node'])} has a full /etc/pve.", BAD))
    else:
        out.print(Text(f"{_escaped(status['node'])} is writable.", GOOD))
    problems = [*found.causes, *found.concerns]
    if problems:
        show_advice(problems[0], BAD if found.causes else WARNING)
    if found.causes and len(problems) > 1:
        out.print("\nAlso:")
    for advice in problems[1:]:
        if found.causes:  # most of these are consequences of the first cause
            print_sentence(_escaped(advice.sentence), WARNING, indent="  ")
        else:
            show_advice(replace(advice, checks=()), WARNING)
    for advice in found.notices:
        show_advice(replace(advice, checks=()) if problems else advice, "")
    _show_unchecked(status)
    if unchecked:
        out.print()
        print_sentence(_escaped(f"Not checked: {'; '.join(unchecked)}."), QUIET)


def show_advice(advice: Advice, style: str) -> None:
    """Print one finding: the problem, its evidence, the checks, and the next step."""
    out.print()
    print_sentence(_escaped(advice.sentence), style)
    for detail in advice.details:
        print_sentence(_escaped(detail), indent="  ")
    for heading, lines in (
        ("To see more (this changes nothing):", advice.checks),
        ("Next step:", [advice.fix] if advice.fix else []),
    ):
        if lines:
            out.print(f"  {heading}")
        for line in lines:
            out.print(Text(f"    {_escaped(line)}", "bold"))
    if advice.recipe:
        print_sentence(f"Next step: follow {advice.recipe}", "bold", indent="  ")
    elif advice.choices:
        print_sentence(
            "This node cannot tell which case applies. Check the condition before you follow a "
            "recipe:",
            "bold",
            indent="  ",
        )
        for line in advice.directions:
            print_sentence(f"- {line}", indent="  ")


def show_entry(entry: JsonObject) -> None:
    """Print an entry of the cluster log."""
    priority = int(entry["pri"])
    word = _PRIORITIES[priority] if priority < len(_PRIORITIES) else str(priority)
    style = {"emerg": BAD, "alert": BAD, "crit": BAD, "error": BAD, "warning": WARNING}.get(word)
    line = f"{entry['node']} {entry['tag']}[{entry['pid']}] {entry['user']} {word}: {entry['msg']}"
    out.print(Text(_escaped(f"{format_time(entry['time'])} {line}"), style or ""))


def show_values(tables: dict[str, JsonObject]) -> None:
    """Print the key-value status data that each node has published, with sizes and versions."""
    table = Table(box=None, pad_edge=False, header_style=QUIET)
    for name in ("node", "key", "version", "bytes"):
        table.add_column(name, justify="right" if name in ("version", "bytes") else "left")
    for node, values in tables.items():
        for key, value in values.items():
            table.add_row(_escaped(node), _escaped(key), str(value["version"]), str(value["size"]))
    print_table(table)


def _title(status: NodeReport) -> Text:
    cluster = status["cluster"]
    where = f'cluster "{cluster["name"]}"' if cluster else "no cluster"
    up = format_duration(status["now_s"] - status["started_s"])
    parts = (where, f"pmxcfs {status['software']}", f"pid {status['pid']}", f"up {up}")
    return Text.assemble((_escaped(status["node"]), "bold"), _escaped(f"  {'  '.join(parts)}"))


def _rows(facts: Facts, found: Findings) -> Iterator[Row]:
    status, corosync = facts.status, facts.corosync
    if found.causes:
        sentences = "; ".join(advice.sentence for advice in found.causes)
        yield "state", Text(f"READ-ONLY: {_escaped(sentences)}", BAD)
    elif effect := fullness(status):
        yield "state", Text(f"FULL: {effect}", BAD)
    else:
        yield "state", Text("writable", GOOD)
    yield "mode", _mode(status)
    if status["mode"] == "cluster":
        yield "quorum", _quorum(status, corosync)
        yield "sync", _sync(status)
        has_failed = status["database"]["state"] in ("failed", "refusing")
        guarantee = (
            "returns an error, since config.db can no longer be written"
            if has_failed and status["fsync"] != "ignored"
            else _FSYNC_GUARANTEES.get(status["fsync"], "")
        )
        yield "fsync", Text(guarantee or str(status["fsync"]))
        yield "corosync", Text(_corosync(corosync), _COROSYNC_STYLES.get(corosync.state, BAD))
    yield "tree", _tree(status)
    yield "database", _database(status)
    if backup := status.get("backup"):
        yield from _multiline_rows("backup", [*_backup(backup, status)])
    if "ha" in status and (gap_s := status["ha"]["longest_gap_s"]) is not None:
        age_s = status["ha"]["lock_ages_s"][status["node"]]
        text = f"lock renewed {age_s} s ago; longest gap in the last hour {gap_s} of {HA_RESET_S} s"
        yield "HA", Text(text, GOOD if gap_s < HA_LATE_S else WARNING)
    elif "ha" in status and status["node"] in (ages_s := status["ha"]["lock_ages_s"]):
        yield "HA", Text(f"lock renewed {ages_s[status['node']]} s ago")
    guest_locks = [Text(_escaped(each.sentence), WARNING) for each in facts.tree.damage]
    yield from _multiline_rows("locks", [*_locks(status), *guest_locks[:SHOWN_MAX]])
    yield from _multiline_rows("waiting", _waits(status))


def _network_rows(facts: Facts) -> Iterator[Row]:
    network = facts.network
    if network.statistics is None:
        return
    peers: dict[int, list[Text]] = {}
    for link in network.links:
        state = f"up, {link.latency_s * 1000:.1f} ms" if link.is_up else "DOWN"
        texts = peers.setdefault(link.node_id, [Text(_escaped(facts.name_of(link.node_id)))])
        texts.append(Text(f"link {link.number} {state}", GOOD if link.is_up else BAD))
    for node_id, texts in peers.items():
        if times := network.dropouts(node_id):
            last = format_time(times[-1])[11:]
            texts.append(Text(f"{plural(len(times), 'dropout')}, last at {last}", WARNING))
    yield from _multiline_rows("links", [Text("  ").join(texts) for texts in peers.values()])
    text = f"{plural(network.statistics.retransmissions, 'retransmission')} in total"
    if changes := network.logged("A new membership"):
        last = format_time(changes[-1][0])[11:]
        text = f"{plural(len(changes), 'change')} within an hour, last at {last}; {text}"
    yield "ring", Text(text)


def _mode(status: NodeReport) -> Text:
    mode = "cluster member" if status["mode"] == "cluster" else "standalone"
    return Text(f"{mode}, mounted on {_escaped(status['mountpoint'])}")


def _lasting(state: str, since_s: int | None, status: NodeReport) -> str:
    is_unknown = since_s is None and "unchecked" in status
    return state if is_unknown else f"{state} {format_since(since_s, status)}"


def _quorum(status: NodeReport, corosync: CorosyncState) -> Text:
    quorum = status["quorum"]
    present, needed, expected = vote_counts(status, corosync)
    word = "quorate" if quorum["quorate"] else "NOT QUORATE"
    if any(wait["who"] == "arrival" for wait in status["waits"]):
        word = "WAITING for other daemons"
    is_known = corosync.state != "hangs"
    text = _lasting(word, quorum["since_s"], status)
    text += f"; {present} of {plural(expected, 'vote')}, {needed} needed" if is_known else ""
    style = GOOD if is_known else WARNING
    return Text(text, style if quorum["quorate"] else BAD)


def _sync(status: NodeReport) -> Text:
    sync = status["sync"]
    leader = next(
        (member["name"] for member in status["members"] if member["node_id"] == sync["leader"]),
        None,
    )
    text = _lasting(sync["mode"], sync["since_s"], status)
    text += f"; tree from {leader}" if leader else ""
    if sync["status_group"] not in ("synced", None):
        text += f"; status group {sync['status_group']}"
    return Text(_escaped(text), GOOD if sync["mode"] == "synced" else BAD)


def _corosync(corosync: CorosyncState) -> str:
    word = _COROSYNC_WORDS.get(corosync.state, corosync.state)
    return word if corosync.pid is None else f"{word} (pid {corosync.pid})"


def _tree(status: NodeReport) -> Text:
    tree = status["tree"]
    if not tree["entries_max"]:
        return Text("unknown", WARNING)
    version = f"version {tree['version']}; " if "version" in tree else ""
    entries = percent(tree["entries"], tree["entries_max"])
    size = percent(tree["bytes"], tree["bytes_max"])
    return Text(
        f"{version}{tree['entries']} of {tree['entries_max']} entries "
        f"({entries} %), {format_bytes(tree['bytes'])} of {format_bytes(tree['bytes_max'])} "
        f"({size} %)"
    )


def _database(status: NodeReport) -> Text:
    database = status["database"]
    is_behind = database["state"] == "writable" and database.get("behind_because")
    text = f"{'BEHIND /etc/pve' if is_behind else database['state']}; {_escaped(database['path'])}"
    for size, form in (
        (database["size_bytes"], "{}"),
        (database["wal_bytes"], "log {}"),
        (database["free_bytes"], "{} free"),
    ):
        if size is not None:
            text += f", {form.format(format_bytes(size))}"
    text += "" if database["answers"] else "; THE DISK DOES NOT RESPOND"
    if is_lagging(database):
        text += f"; THE DISK IS {format_duration(database['behind_s'])} BEHIND"
    is_well = database["state"] == "writable" and not (is_behind or is_lagging(database))
    return Text(text, GOOD if is_well else BAD)


def _locks(status: NodeReport) -> list[Text]:
    locks = status["locks"]
    if not status["tree"]["entries_max"]:
        return [Text("unknown", WARNING)]
    if locks["count"] and not locks["held"]:
        return [Text(f"{plural(locks['count'], 'lock')}; only root can see which")]
    lines = []
    for lock in locks["held"]:
        holder = holder_of(lock)
        is_old = lock["age_s"] > locks["lifetime_s"]
        text = f"{lock['path']}  held by {holder}, refreshed {format_duration(lock['age_s'])} ago"
        text += ", expired: any node may take the lock" if is_old else ""
        lines.append(Text(_escaped(text), WARNING if is_old else ""))
    return lines


def _waits(status: NodeReport) -> list[Text]:
    lines = [
        Text(
            _escaped(
                f"{wait['who']}: for {', '.join(map(str, wait['waits_for']))}, "
                f"{format_duration(wait['waited_s'])} so far: {wait['what']}"
            ),
            WARNING,
        )
        for wait in status["waits"]
    ]
    if (queue := status.get("queue")) is None:
        return lines
    if queue["callers"]:
        lines.append(Text(f"{plural(queue['callers'], 'caller')} waiting for a write", WARNING))
    if (flow := status.get("flow_control")) and flow["waiting"]:
        text = f"writes are slowed to the pace of the C daemon on {', '.join(flow['c_nodes'])}"
        lines.append(Text(_escaped(text)))
    if queue["behind_database"]:
        lines.append(Text(f"{plural(queue['behind_database'], 'change')} for the database"))
    if queue["for_quorum"]:
        lines.append(Text(f"{plural(queue['for_quorum'], 'event')} for quorum"))
    return lines


def _backup(backup: BackupReport, status: NodeReport) -> Iterator[Text]:
    if not backup["enabled_s"]:
        timer = "off"
    elif status.get("backup_timer_is_stopped"):
        timer = "stopped"
    else:
        timer = "on"
    if not backup["last_good_s"]:
        none = "no complete one" if status.get("backup_skipped") else "none"
        yield Text(f"{none}; the timer is {timer}")
    else:
        age = format_duration(status["now_s"] - backup["last_good_s"])
        if last_good := status.get("backup_before_loss"):
            yield Text(
                f"last one {age} ago, but guests are missing from it; the timer is {timer}", WARNING
            )
            yield Text(f"the last good one is {_escaped(str(last_good))}")
        elif status.get("backup_damage"):
            yield Text(f"last one {age} ago, with damaged files; the timer is {timer}", WARNING)
        else:
            yield Text(f"last good one {age} ago; the timer is {timer}")
    if status.get("backup_skipped"):
        yield Text("the latest backup is incomplete", WARNING)
    if status.get("backup_is_on_boot_disk"):
        yield Text("the backup is on the root file system, so it is lost if the boot disk fails")
    if not backup["enabled_s"]:
        yield Text("to turn the timer on: pmxcfs-ctl backup --enable DIR")


def _multiline_rows(name: str, lines: Sequence[Text]) -> Iterator[Row]:
    for number, line in enumerate(lines or [Text("none")]):
        yield name if number == 0 else "", line


def _yes_no(value: object) -> Text:
    return Text("yes", GOOD) if value else Text("no", BAD)


def _escaped(text: str) -> str:
    """Return text that is safe to print on a terminal."""
    return printable(text.encode(errors="surrogateescape"))
