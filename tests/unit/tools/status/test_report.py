"""Line wrapping of the tools' terminal output."""

import os
import pty
import subprocess
import sys

PROGRAM = """
from pmxcfs.tools.status.report import show_advice
from pmxcfs.core.advice import Advice
words = " ".join(["synchronisation"] * 12)
show_advice(Advice("code", words, (words,), (f"cat {words}",)), "")
"""


def lines_on(columns):
    """Return the lines that are printed on a terminal of this width."""
    ours, theirs = pty.openpty()
    environment = {**os.environ, "COLUMNS": str(columns), "TERM": "dumb"}
    subprocess.run([sys.executable, "-c", PROGRAM], stdout=theirs, env=environment, check=True)
    os.close(theirs)
    with os.fdopen(ours, "rb") as terminal:
        return terminal.read1().decode().splitlines()


def test_prose_is_wrapped_at_words_and_commands_are_never_wrapped():
    empty, *sentences, _, command = lines_on(80)
    assert empty == ""
    assert len(sentences) == 6
    assert max(map(len, sentences)) <= 80
    assert set(" ".join(sentences).split()) == {"synchronisation"}
    assert command == "    cat " + " ".join(["synchronisation"] * 12)
