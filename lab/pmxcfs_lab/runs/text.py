"""Generates file contents that identify the writing client and call, and reveal truncation.

A short token describes each content. For example, "updates-node2.17.40" is call 17 of the client
updates-node2, and stands for a file of 40 lines, each of which is that token.
"""

FILES = "lab"
"""The folder in /etc/pve that contains one subfolder per client."""

LOCKS = "priv/lock"

ABSENT = "absent"
TORN = "torn"


def token(client: str, number: int, lines: int) -> str:
    """Return the identifier of a test file's content, such as "updates-node2.17.40".

    Its parts are the writing client, the number of the write call, and the file's line count.
    """
    return f"{client}.{number}.{lines}"


def content(text: str) -> bytes:
    """Return the content of a test file: the identifier `text`, repeated once per line.

    The identifier ends with the number of lines. For example, "updates-node2.17.40" gives 40 lines.
    """
    return f"{text}\n".encode() * int(text.rpartition(".")[2])


def number(text: str) -> int:
    """Return the call number from a content identifier: 17 for "updates-node2.17.40"."""
    return int(text.rsplit(".", 2)[1])


def recognised(found: bytes) -> str:
    """Return the identifier that a test file repeats on each line. `found` is the file's content.

    If the file is truncated or corrupt, return "torn LINE" instead. LINE is the file's first line,
    cut to 60 characters.
    """
    first = found.partition(b"\n")[0].decode(errors="replace")
    try:
        return first if content(first) == found else f"{TORN} {first[:60]}"
    except ValueError:
        return f"{TORN} {first[:60]}"
