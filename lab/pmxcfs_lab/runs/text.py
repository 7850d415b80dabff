"""File contents that clients write. Each identifies its writer and call, and reveals truncation.

The token "updates-node2.17.40" stands for a file of 40 lines, each of which is that token.
"""

FILES = "lab"
"""The folder in /etc/pve that contains one subfolder per client."""

LOCKS = "priv/lock"

ABSENT = "absent"
TORN = "torn"


def token(client: str, number: int, lines: int) -> str:
    """Return the token for a client's write with this call number and line count."""
    return f"{client}.{number}.{lines}"


def content(text: str) -> bytes:
    """Return the file content that a token stands for."""
    return f"{text}\n".encode() * int(text.rpartition(".")[2])


def number(text: str) -> int:
    """Return the call number in a token."""
    return int(text.rsplit(".", 2)[1])


def recognised(found: bytes) -> str:
    """Return the token of a file's content, or a "torn" marker if it matches no token."""
    first = found.partition(b"\n")[0].decode(errors="replace")
    try:
        return first if content(first) == found else f"{TORN} {first[:60]}"
    except ValueError:
        return f"{TORN} {first[:60]}"
