"""The cluster log: order, duplicates, merging, restarts and wrong clocks."""

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.status.cluster_log import AHEAD_S_MAX, MERGED_BYTES_MAX, ClusterLog, rounded_size

NOW_S = 1_700_000_000
ME, OTHER, THIRD = (Member(NodeId(number), Pid(number)) for number in (1, 2, 3))


def write(to, text, now_s=NOW_S, ident=b"root@pam"):
    return to.add(priority=6, ident=ident, tag=b"t", text=text.encode(), pid=9, now_s=now_s)


def texts(of, ident=b""):
    return [entry.message.decode() for entry in of.entries(ident)]


def test_no_local_entry_is_lost_when_the_clock_steps_back():
    log, peer = ClusterLog(b"node1"), ClusterLog(b"node2")
    for text, now_s in (("before", NOW_S), ("after", NOW_S - 3600), ("and on", NOW_S - 3599)):
        peer.receive(write(log, text, now_s).encode(), NOW_S)
    assert texts(peer) == texts(log) == ["and on", "after", "before"]


def test_a_full_log_merges_to_the_newest_entries():
    log, other = ClusterLog(b"node1"), ClusterLog(b"node2")
    for turn in range(200):
        write(log, f"{turn:03}" + "x" * 900, NOW_S + turn)
        write(other, f"{turn:03}" + "y" * 900, NOW_S + turn)
    log.merge({ME: log.state(), OTHER: other.state()}, ME)
    numbers = [int(text[:3]) for text in texts(log)]
    assert numbers == sorted(numbers, reverse=True)
    sizes = [rounded_size(entry) for entry in log.entries()]
    assert MERGED_BYTES_MAX <= sum(sizes) < MERGED_BYTES_MAX + sizes[-1]


def test_daemon_started_twice_within_a_second_loses_no_entry():
    peer = ClusterLog(b"node2")
    states = {}
    for member, first_uid in ((Member(NodeId(1), Pid(10)), 200_001), (ME, 700_001)):
        log = ClusterLog(b"node1", first_uid)
        write(log, f"start of {member.pid}")
        states = {member: log.state(), OTHER: peer.state()}
        peer.merge(states, OTHER)
    log.merge(states, ME)
    assert texts(log) == texts(peer) == ["start of 1", "start of 10"]
    peer.receive(write(log, "news").encode(), NOW_S)
    assert texts(peer)[0] == "news"


def test_restarted_daemon_with_lower_ids_continues_after_the_merged_log():
    """A previous daemon that logged a lot has used higher ids than the new one starts with."""
    old, peer, new = ClusterLog(b"node1", 900_000), ClusterLog(b"node2"), ClusterLog(b"node1", 5)
    peer.receive(write(old, "last words").encode(), NOW_S)
    write(new, "start")
    new.merge({ME: new.state(), OTHER: peer.state()}, ME)
    peer.receive(write(new, "news").encode(), NOW_S)
    assert texts(peer)[0] == "news"


def test_clock_that_was_ahead_does_not_evict_entries_of_other_nodes():
    log, other, third = (ClusterLog(name) for name in (b"node1", b"node2", b"node3"))
    write(other, "important")
    for turn in range(200):
        write(log, f"{turn:03}" + "x" * 900, NOW_S + 365 * AHEAD_S_MAX)
    states = {ME: log.state(), OTHER: other.state()}
    for member, one in ((ME, log), (OTHER, other)):
        write(one, "now", NOW_S + 1)
        one.merge(states, member)
        assert "important" in texts(one)
    entry = write(log, "right again", NOW_S + 2)
    assert entry.time_s == NOW_S + 2
    other.receive(entry.encode(), NOW_S + 2)
    assert "right again" in texts(other)
    write(third, "start")
    third.merge({OTHER: other.state(), THIRD: third.state()}, THIRD)
    assert {"important", "right again"} <= set(texts(third))


def test_long_absent_node_receives_entries_logged_meanwhile():
    log, other = ClusterLog(b"node1"), ClusterLog(b"node2")
    for turn in range(200):
        log.receive(write(other, f"{turn:03}" + "x" * 900, NOW_S).encode(), NOW_S)
    later_s = NOW_S + 3 * AHEAD_S_MAX
    news = [f"news {number}" for number in range(20)]
    for text in news:
        write(other, text, later_s)
    log.note_time(later_s)
    log.merge({ME: log.state(), OTHER: other.state()}, ME)
    assert set(news) <= set(texts(log))


def test_entries_of_a_node_booted_with_an_unset_clock_are_accepted():
    log, other = ClusterLog(b"node1"), ClusterLog(b"node2")
    write(other, "theirs")
    other.receive(write(log, "before the boot").encode(), NOW_S)
    booted = ClusterLog(b"node1")
    write(booted, "start", 5)
    states = {ME: booted.state(), OTHER: other.state()}
    for member, one in ((ME, booted), (OTHER, other)):
        one.merge(states, member)
    other.receive(write(booted, "news", 6).encode(), NOW_S + 9)
    assert texts(other)[0] == "news"
