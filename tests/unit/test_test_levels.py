"""The test levels share code only through ``tests/support``."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
FOLDERS = sorted({path.relative_to(TESTS).parts[0] for path in TESTS.glob("*/**/*.py")})


@pytest.mark.parametrize("folder", FOLDERS)
def test_a_folder_uses_only_its_own_modules_and_the_shared_ones(folder):
    """This searches the text, to find ``python -m`` as well as imports."""
    others = "|".join({*FOLDERS} - {folder, "support"})
    use = re.compile(
        rf"""(?:(?:from |import |")tests\.|from tests import |from \.\.+)(?:{others})\b"""
    )
    sources = (TESTS / folder).rglob("*.py")
    assert [(path, found) for path in sources for found in use.findall(path.read_text())] == []


def test_one_script_builds_debian_systems():
    folders = [
        TESTS.with_name(name)
        for name in ("bench", "ci", "dependencies", "lab", "packaging", "tests")
    ]
    files = [path for folder in folders for kind in ("*.py", "*.sh") for path in folder.rglob(kind)]
    call = re.compile(r"""mmdebstrap(?: --| "\$|", ["*])""")
    assert [path.name for path in files if call.search(path.read_text())] == ["debian-root.sh"]
