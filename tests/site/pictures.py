"""Remakes the manual's pictures of real runs: `make pictures`, or one with ARGS=explain."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from PIL import Image
from pmxcfs_lab import make_plan, open_lab, wait_until
from rich.console import Console
from rich.text import Text

from tests.support.browser import browser

PICTURES = Path(__file__).parents[2] / "docs/pictures"
FIREWALL = """
add table inet filter
add chain inet filter input { type filter hook input priority 0; }
add rule inet filter input udp dport 5405 counter drop
"""
COLUMNS = 116
SCREEN_PX = (1366, 900)
COLOURS = 192
"""The size of the palette: enough for plots, and it halves the size of the file."""


def explain():
    """Record the terminal of a node whose firewall drops corosync's packets."""
    screen = Console(record=True, width=COLUMNS)
    with open_lab(f"picture{os.getpid()}") as lab:
        lab.up(make_plan(lab.name, 3))
        lab.run("3", "nft", FIREWALL)
        lab.wait_for_quorum_loss("3")
        # At first, explain assumes that a corosync which has just started will find its peers.
        wait_until(lambda: b"no quorum" in lab.exec("3", "pmxcfs-ctl", "explain").stdout, every_s=5)
        for line in ("touch /etc/pve/greeting", "pmxcfs-ctl explain"):
            terminal = ("env", "TERM=xterm", f"COLUMNS={COLUMNS}", "script", "-qc")
            output = lab.run("3", *terminal, line, "/dev/null").decode().replace("\r\n", "\n")
            screen.print(Text.assemble(("root@node3:~# ", "bold green"), (line, "bold")))
            screen.print(Text.from_ansi(output.rstrip()))
    # rich would load its font from a CDN.
    picture = re.sub(r"\s*@font-face \{.*?\}", "", screen.export_svg(title="node3"), flags=re.S)
    (PICTURES / "explain.svg").write_text(picture)


def report():
    """Perform a run, and take a screenshot of its report."""
    picture = PICTURES / "report.png"
    with tempfile.TemporaryDirectory() as folder:
        run = ("run", "--scenario", "brisk", "--seed", "1", "--folder", f"{folder}/run")
        subprocess.run([sys.executable, "-m", "pmxcfs_lab", *run], check=True)
        with browser() as page, page.width(*SCREEN_PX):
            page.open(f"{folder}/run/report.html")
            page.picture(picture)
    Image.open(picture).convert("RGB").quantize(COLOURS).save(picture, optimize=True)


if __name__ == "__main__":
    makers = {"explain": explain, "report": report}
    for name in sys.argv[1:] or makers:
        makers[name]()
