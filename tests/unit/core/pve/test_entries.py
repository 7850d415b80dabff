"""Single entries of a file are read and replaced, and all other bytes stay."""

import json

import pytest

from pmxcfs.core.pve.entries import (
    entries_of,
    guests_of,
    login_of,
    meaning_of,
    unreadable_in,
    with_entries,
)

STORAGES = b"# mine\ndir: a\n\tpath /a\n\n\ndir:b\n  path  /b\n\nlvm: c\n\tvgname c"
USERS = b"""user:ann@pve:1:0::::::
token:ann@pve!ci:0:1::
# a note
user:bob@pam:1:0::::::

group:ops:ann@pve,bob@pam:Operators:

pool:web::100,101:a:

acl:1:/vms/100:@ops,ann@pve:PVEAuditor,PVEVMUser:
"""
FILES = {
    b"storage.cfg": STORAGES,
    b"user.cfg": USERS,
    b"priv/shadow.cfg": b"ann:$5$a:\nbob:$5$b:",
    b"priv/token.cfg": b"ann@pve!ci 1\nbob@pam!x 2\n",
    b"priv/tfa.cfg": b'{"users": {"ann@pve": {"totp": [1]}, "bob@pam": {}}, "u2f": 1}',
    b"vzdump.cron": b"# jobs\n0 1 * * * root vzdump 100 101 --storage a\n",
}


@pytest.mark.parametrize("path", FILES)
def test_entries_that_were_removed_return_with_their_meaning(path):
    def meanings(content):
        return {name: meaning_of(path, text) for name, text in entries_of(path, content).items()}

    entries = entries_of(path, FILES[path])
    assert entries
    assert not unreadable_in(path, FILES[path])
    for name in entries:
        rest = with_entries(path, FILES[path], {name: None})
        assert name not in entries_of(path, rest)
        lost = {each: entries[each] for each in entries.keys() - entries_of(path, rest).keys()}
        assert meanings(with_entries(path, rest, lost)) == meanings(FILES[path])
    assert meanings(with_entries(path, b"", entries)) == meanings(FILES[path])


def test_other_sections_keep_their_bytes():
    changed = with_entries(b"storage.cfg", STORAGES, {b"b": b"dir: b\n\tpath /x"})
    assert changed == STORAGES.replace(b"\ndir:b\n  path  /b", b"dir: b\n\tpath /x")


def test_a_section_without_an_empty_line_before_it_is_unreadable_until_it_is_written():
    damaged = b"dir: a\n\tpath /a\ndir: b\n\tpath /b\n"
    assert [*entries_of(b"storage.cfg", damaged)] == [b"a"]
    [text] = unreadable_in(b"storage.cfg", damaged)
    assert [*entries_of(b"storage.cfg", with_entries(b"storage.cfg", damaged, {b"b": text}))] == [
        b"a",
        b"b",
    ]


def test_only_the_line_of_a_changed_membership_is_rewritten():
    changed = with_entries(b"user.cfg", USERS, {b"group:ops:bob@pam": None, b"pool-of:101": None})
    assert changed == USERS.replace(b",bob@pam:Op", b":Op").replace(b"100,101", b"100")


def test_a_guest_leaves_its_pool_when_it_joins_another():
    old = entries_of(b"user.cfg", b"pool:db::101::\n")
    changed = with_entries(b"user.cfg", USERS, old)
    assert b"pool:web::100:a:\npool:db::101::\n" in changed


def test_a_returning_user_precedes_the_lines_that_refer_to_it():
    changed = with_entries(b"user.cfg", USERS, {b"eve@pve": b"user:eve@pve:1:0::::::"})
    assert changed.index(b"user:eve") < changed.index(b"group:")


def test_second_factors_keep_the_settings_of_their_file():
    changed = with_entries(b"priv/tfa.cfg", FILES[b"priv/tfa.cfg"], {b"bob@pam": None})
    assert json.loads(changed) == {"users": {"ann@pve": {"totp": [1]}}, "u2f": 1}


def test_entries_name_their_user_and_their_guests():
    entries = [(path, *each) for path in FILES for each in entries_of(path, FILES[path]).items()]
    assert [(x[0], x[1]) for x in entries if login_of(*x) == b"ann@pve"] == [
        (b"user.cfg", b"ann@pve"),
        (b"user.cfg", b"ann@pve!ci"),
        (b"user.cfg", b"group:ops:ann@pve"),
        (b"priv/shadow.cfg", b"ann@pve"),
        (b"priv/token.cfg", b"ann@pve!ci"),
        (b"priv/tfa.cfg", b"ann@pve"),
    ]
    assert [x[0] for x in entries if 101 in guests_of(*x)] == [b"user.cfg", b"vzdump.cron"]
