"""The file that users copy to their hosts is the package itself, not a link to it."""

import os
import subprocess
from pathlib import Path

SCRIPT = Path(__file__).parents[3] / "packaging/tools/build-deb.sh"


def test_the_last_steps_of_the_build_replace_a_link_with_the_package(tmp_path):
    name, work = "pmxcfs-tools_1_amd64.deb", tmp_path / "work"
    work.mkdir()
    (work / name).write_text("new")
    (tmp_path / name).write_text("old")
    short = tmp_path / "pmxcfs-tools-bookworm.deb"
    short.symlink_to(name)
    _, *steps = SCRIPT.read_text().partition("\ndpkg-deb --root-owner-group")[2].splitlines()
    values = {"WORK": str(work), "OUT": str(tmp_path), "PACKAGE": name, "RELEASE": "bookworm"}
    script = "\n".join(["say() { :; }", *steps])
    printed = subprocess.check_output(["bash", "-euc", script], env=os.environ | values, text=True)
    assert (short.is_symlink(), short.read_text()) == (False, "new")
    assert Path(printed.strip()).read_text() == "new"
