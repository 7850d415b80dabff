"""The daemon refuses only configurations that fail with corosync; the dry run finds the rest.

``COROSYNCS=/path/one:/path/two`` selects other corosync builds than the installed one,
``TEXTS=500`` sets how many configurations are generated, and ``SEED`` which ones.
"""

import os
import random
import subprocess
import sys
from itertools import islice

import pytest

from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.corosync_conf.rules import problems
from tests.cluster.corosync_trials import NAMES, outcomes
from tests.support.editing_mistakes import GOOD, slips

pytestmark = pytest.mark.needs("root", "corosync")

COROSYNCS = os.environ.get("COROSYNCS", "corosync").split(":")
TEXTS, SEED = int(os.environ.get("TEXTS", "16")), int(os.environ.get("SEED", "1"))

LINES = {
    "totem {": (
        "token: 0|100|130|200|3s|1e4|+4000|-1; token_coefficient: 0|x; join: 29|30|5000; "
        "consensus: 40|9000; hold: 13|14; merge: 29|30; token_retransmit: 29|30; token_warning: "
        "100|101; token_retransmits_before_loss_const: 0|10|200; netmtu: 0|70|100|1500|2000000; "
        "window_size: 300|17000; knet_compression_model: zlib|none|gzip; crypto_model: "
        "nss|openssl|gcrypt|none; ip_dscp: af41|AF41|184; rrp_mode: active; nodeid: 5|x; "
        "rrp_problem_count_timeout: x; secauth: on|yes; key: short; keyfile: /nowhere; tokne: 1"
    ),
    "  interface {": (
        "mcastport: 0|5415|65536; ttl: 1|2; knet_transport: udp|sctp|tcp; knet_link_priority: "
        "5|256; knet_pong_count: 255|256; bindnetaddr: 10.97.0.0; mcastaddr: 239.1.1.1"
    ),
    "quorum {": (
        "two_node: 1|yes; wait_for_all: 0|1; expected_votes: 1|3|5|6|7; auto_tie_breaker: 1; "
        "last_man_standing: 1; allow_downscale: 1; device {\nmodel: net\n}; "
        "device {\nmodel: net\nvotes: 1\n}"
    ),
    "system {": "priority: max|high|-5|; state_dir: /nowhere|/run; sched_rr: no|off",
    "logging {": "syslog_facility: local3|LOCAL3|x; syslog_priority: INFO|loud; fileline: on|yes",
}
"""The keys that can be inserted after a section's first line, each with its values."""

REPLACED = {
    "10.97.0.2": "coro2|10g-node2|node2.example.org|10.97.2|10.97.0.256|10.97.0.2/24|10.97.0.2 # b"
    "|fd00::2|::ffff:10.97.0.2|127.0.0.1|0.0.0.0|10.97.0.1|nowhere|",
    "10.97.0.": "node|10g-node|fd00::",
    "transport: knet": "transport: udpu|transport: udp|transport: Knet",
    "ip_version: ipv4": "ip_version: ipv6|ip_version: ipv4-6|ip_version: 4|",
    "linknumber: 0": "linknumber: 1|linknumber: 8|ringnumber: 0",
    "nodeid: 2": "nodeid: 0|nodeid: 02|nodeid: 65535|nodeid: 65536|",
    "crypto_hash: none": "crypto_hash: sha256|",
    "crypto_cipher: none": "crypto_cipher: aes256|",
    "quorum_votes: 1": "quorum_votes: 0|quorum_votes: 2",
    "name: node2": "name: node2\nring1_addr: 10.98.0.2|name: node2.example.org|",
    "logging {": "uidgid {\nuid: nobody\n}\nlogging {|uidgid {\nuid: no-such\n}\nlogging {",
}


def generated(seed):
    """Yield configurations with up to three unusual settings; every fourth has a mistake."""
    rng, slipped = random.Random(seed), slips(GOOD, seed)
    changes = [(old, new) for old, every in REPLACED.items() for new in every.split("|")]
    for opening, lines in LINES.items():
        for line in lines.split("; "):
            key, colon, values = line.rpartition(": ")
            changes += [(opening, f"{opening}\n{key}{colon}{each}") for each in values.split("|")]
    while True:
        for count in (1, 2, 3):
            text, chosen = GOOD, rng.sample(changes, count)
            for old, new in chosen:
                text = text.replace(old, new)
            yield str([new for _, new in chosen]), text
        yield next(slipped)


@pytest.mark.parametrize("program", COROSYNCS)
def test_rejected_configurations_fail_with_real_corosync(program):
    refused = dict(islice((each for each in generated(SEED) if problems(each[1].encode())), TEXTS))
    starts = outcomes(program, [(text, [1]) for text in refused.values()])
    # The first host may start even if the configuration fails on another, or gives no quorum.
    started = [change for change, does in zip(refused, starts, strict=True) if does]
    counts = [min(3, len(settings_of(refused[each].encode()).hosts)) for each in started]
    asked = [(refused[c], [1, 2, 3][: max(2, n)]) for c, n in zip(started, counts, strict=True)]
    *together, is_good_one_formed = outcomes(program, [*asked, (GOOD, [1, 2, 3])])
    assert is_good_one_formed, "the judge can say yes"
    assert [change for change, works in zip(started, together, strict=True) if works] == []


TRYING = """\
import sys
from pmxcfs.tools.cluster.dry_run import dry_run
for path in sys.argv[2:]:
    trial = dry_run(open(path).read(), program=sys.argv[1])
    assert trial.obstacle is None, trial
    print(trial.failure is None and trial.danger is None)
"""
AS_NODE1 = """\
hostname node1; ip link set lo up; mount --bind "$0/hosts" /etc/hosts
mount -t tmpfs own /etc/corosync; head -c 256 /dev/urandom >/etc/corosync/authkey
exec "$@"
"""


@pytest.mark.parametrize("program", COROSYNCS)
def test_trial_predicts_whether_corosync_starts(program, tmp_path):
    accepted = (each for each in generated(SEED) if not problems(each[1].encode()))
    texts = {"as it is": GOOD, **dict(islice(accepted, TEXTS // 4))}
    texts["gcrypt"] = GOOD.replace("secauth: off", "crypto_model: gcrypt")
    (tmp_path / "hosts").write_text(NAMES)
    files = [tmp_path / str(number) for number in range(len(texts))]
    for file, text in zip(files, texts.values(), strict=True):
        file.write_text(text)
    apart = ["unshare", "--uts", "--net", "--mount", "sh", "-ec", AS_NODE1, tmp_path]
    command = [*apart, sys.executable, "-c", TRYING, program, *files]
    said = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    real = outcomes(program, [(text, [1]) for text in texts.values()])
    assert dict(zip(texts, said, strict=True)) == dict(zip(texts, map(str, real), strict=True))
    assert said[0] == "True"


def test_address_is_local_only_if_assigned_to_an_interface():
    """With ip_nonlocal_bind, which keepalived needs, a socket can be bound to any address."""
    script = (
        "echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind; ip link add own type veth peer name far; "
        "for own in 10.97.0.1/24 10.97.0.9/24 fd00::1/64; do ip address add $own dev own; done; "
        'exec "$@"'
    )
    asked = ["10.97.0.1", "10.97.0.9", "fd00::1", "10.97.0.2", "fd00::2"]
    code = "from pmxcfs.core.corosync_conf.this_host import has_address\n"
    code += f"print(*filter(has_address, {asked}))"
    command = ["unshare", "--net", "sh", "-ec", script, "sh", sys.executable, "-c", code]
    assert subprocess.check_output(command, text=True).split() == asked[:3]
