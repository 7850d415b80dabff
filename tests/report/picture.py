"""Draw docs/report.png from a real run: python -m tests.report.picture FOLDER [FILE]."""

import sys
from pathlib import Path

from PIL import Image
from pmxcfs_lab.runs.report import write_report

from .browser import browser

TO = Path(__file__).parents[2] / "docs" / "report.png"
SCREEN_PX = (1366, 768)
COLOURS = 192
"""The size of the palette: enough for plots, and it halves the size of the file."""


def main():
    """Take a screenshot of the report of the run that is named on the command line."""
    if not sys.argv[1:]:
        sys.exit(__doc__)
    with browser() as page, page.width(*SCREEN_PX):
        report = write_report(Path(sys.argv[1]).resolve())
        page.open(report)
        to = Path(sys.argv[2]) if sys.argv[2:] else TO
        page.picture(to)
        Image.open(to).convert("RGB").quantize(COLOURS).save(to, optimize=True)


if __name__ == "__main__":
    main()
