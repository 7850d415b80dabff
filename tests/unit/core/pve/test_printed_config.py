"""The output of ``qm config`` gets what it leaves out, or that is named."""

import pytest

from pmxcfs.core.pve.printed_config import completed, is_printed

FILE = b"cipassword: hash\ncores: 1\nparent: one\nsmbios1: uuid=1\n\n[one]\nsnaptime: 1\n"
COPY = b"cipassword: **********\ncores: 1\nparent: one\nsmbios1: uuid=1\n"


def test_the_password_and_the_snapshots_come_from_the_guests_own_file():
    assert (is_printed(COPY), is_printed(FILE)) == (True, False)
    assert completed(COPY, FILE.replace(b"cores: 1", b"cores: 2")) == (FILE, [])


@pytest.mark.parametrize("newest", [b"", COPY, FILE.replace(b"uuid=1", b"uuid=2")])
def test_without_that_file_they_are_named(newest):
    assert completed(COPY, newest) == (
        b"cores: 1\nsmbios1: uuid=1\n",
        ["cipassword", "snapshot one"],
    )
