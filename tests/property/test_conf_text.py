"""Any corosync.conf is parsed or refused with a line of the file, and the checks never fail."""

from hypothesis import example, given, settings
from hypothesis import strategies as st

from pmxcfs.core.corosync_conf import identity, likely_mistakes, parser, rules, timeouts
from tests.support.mutations import mutated, mutations

TEXT = b"""\
totem {
  version: 2
  cluster_name: demo
  config_version: 3
  token: 3000
  secauth: on
  ip_version: ipv4-6
  interface {
    linknumber: 0
    knet_link_priority: 5
  }
}
nodelist {
  node {
    name: a
    nodeid: 1
    quorum_votes: 1
    ring0_addr: 10.0.0.1
  }
  node {
    name: b
    nodeid: 2
    ring0_addr: 10.0.0.2
  }
}
quorum {
  provider: corosync_votequorum
  device {
    model: net
    votes: 1
  }
}
logging {
  logger_subsys {
    subsys: QUORUM
    debug: off
  }
}
"""
LINES = TEXT.splitlines()
WORDS = [b"{", b"}", b":", b"#", b"\n", b"\r\n", b"\xa0", b"\xef\xbb\xbf", b"-", b"9" * 400]
VALUES = [
    b"",
    b"0",
    b"-1",
    b"+2",
    b"9" * 400,
    b"\xff",
    b"1.5",
    b"::1",
    b"fe80::1%x",
    b"0x",
    b"\xc2\xb2",
]


def with_values(values):
    return b"\n".join(
        line.partition(b":")[0] + b": " + values[number]
        if b":" in line and number in values
        else line
        for number, line in enumerate(LINES)
    )


texts = st.one_of(
    mutations(WORDS).map(lambda changes: mutated(TEXT, changes)),
    st.dictionaries(st.integers(0, len(LINES)), st.sampled_from(VALUES)).map(with_values),
    st.lists(st.sampled_from(LINES), max_size=30).map(
        lambda lines: b"\n".join(lines) + b"\n}" * b"".join(lines).count(b"{")
    ),
)


@settings(max_examples=400)
@given(text=texts)
@example(b"a {\n" * 2000 + b"}\n" * 2000)
@example(b"config_version: " + b"9" * 5000)
def test_any_text_is_parsed_or_refused(text):
    parsed = parser.read(text)
    problems = [
        *rules.problems(text, TEXT),
        *rules.problems(TEXT, text),
        *likely_mistakes.likely_mistakes(text),
        *likely_mistakes.ignored_lines(text),
        *timeouts.risky_timeouts(text),
    ]
    assert problems or isinstance(parsed, parser.Configuration)
    assert all(each.line is None or 0 < each.line <= text.count(b"\n") + 1 for each in problems)
    assert isinstance(parser.version_of(text), int)
    identity.cluster_of(text)
