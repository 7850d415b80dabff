"""Write all pages of docs/reference."""

from reference import FOLDER, PAGES, render

for name in PAGES:
    (FOLDER / name).write_text(render(name))
