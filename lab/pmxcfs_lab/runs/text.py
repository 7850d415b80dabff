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
    """Return the token (short content identifier) for a client, call number and line count."""
    return f"{client}.{number}.{lines}"


def content(text: str) -> bytes:
    """Return the file content for a token (content identifier): the token on each line."""
    return f"{text}\n".encode() * int(text.rpartition(".")[2])


def number(text: str) -> int:
    """Return the number of the write call that a token (content identifier) names."""
    return int(text.rsplit(".", 2)[1])


def recognised(found: bytes) -> str:
    """Return the token (short content identifier) from which the bytes `found` were generated.

    If the bytes are truncated or corrupt, return "torn" followed by the start of their first line.
    """
    first = found.partition(b"\n")[0].decode(errors="replace")
    try:
        return first if content(first) == found else f"{TORN} {first[:60]}"
    except ValueError:
        return f"{TORN} {first[:60]}"
