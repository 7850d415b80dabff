"""Who makes a change is named, and never a secret of theirs."""

import os

import pytest
import trio

from pmxcfs.history.authors import Authors
from pmxcfs.history.commits import Commits
from pmxcfs.history.programs import NO_LOGIN, program_of
from pmxcfs.replication.events import Ticket

UPID = "task UPID:pve1:000A1B2C:00D4E5F6:66A7B8C9"


@pytest.mark.parametrize(
    ("line", "program"),
    [
        ("/usr/bin/perl -T /usr/sbin/qm set 100 --cipassword pw", "qm set 100"),
        ("/usr/bin/perl -T /usr/sbin/pvesm add cifs --password pw", "pvesm add cifs"),
        ("/usr/bin/perl /usr/bin/pvesh set /nodes/pve1/config", "pvesh set /nodes/pve1/config"),
        ("sh -c pw", "sh"),
        ("/bin/bash -ec pw", "bash"),
        ("perl -e pw", "perl"),
        ("perl -we pw", "perl"),
        ("python3.11 -c pw", "python3.11"),
        ("bash -x /root/rotate.sh pw", "rotate.sh"),
        ("/usr/bin/vim pw", "vim"),
        ("-bash", "bash"),
        ("/usr/bin/python3 /root/.ansible/tmp/a-1/AnsiballZ_copy.py", "ansible copy"),
        ("", "name"),
    ],
)
def test_the_program_is_named_without_what_may_be_a_secret(line, program):
    raw = line.replace(" ", "\0").encode() + b"\0"
    assert program_of(raw, "name") == (program, None)


@pytest.mark.parametrize(
    ("title", "program", "user"),
    [
        (f"{UPID}:qmconfig:100:root@pam:", "task qmconfig 100", "root@pam"),
        (f"{UPID}:vzstart:101:ann@pve!token:", "task vzstart 101", "ann@pve!token"),
        ("pvedaemon worker", "pvedaemon worker", None),
        ("backup of pw", "name", None),
    ],
)
def test_a_process_with_a_title_is_named_by_what_is_known_of_it(title, program, user):
    assert program_of(title.encode() + b"\0\0\0", "name") == (program, user)


class Processes:
    """What the kernel says of processes that are not there."""

    def __init__(self, directory):
        self.directory = directory
        self.authors = Authors(Commits(lambda: 0), str(directory))

    def add(self, number, name, line, parent=1):
        """Add one; without a line, its memory is locked, and who reads the line waits."""
        place = self.directory / str(number)
        place.mkdir()
        place.joinpath("loginuid").write_text(f"{NO_LOGIN}")
        place.joinpath("stat").write_text(f"{number} ({name}) S {parent} 1 1{' 0' * 17}")
        if line is None:
            os.mkfifo(place / "cmdline")
        else:
            place.joinpath("cmdline").write_text(line.replace(" ", "\0") + "\0")

    async def author(self, number):
        author = self.authors.note(Ticket(number), number)
        with trio.fail_after(20):
            await author.wait()
        assert self.authors.take(Ticket(number)) is author
        assert self.authors.take(Ticket(number)) is None
        return author.author


@pytest.fixture
def processes(tmp_path):
    return Processes(tmp_path)


async def test_the_person_is_who_has_logged_in(processes):
    processes.add(7, "rm", "rm -r x")
    processes.directory.joinpath("7/loginuid").write_text("1000")
    author = await processes.author(7)
    assert (author.program, author.login, author.user) == ("rm", 1000, None)


async def test_where_logins_leave_no_number_the_session_has_a_name(processes):
    processes.add(5, "sshd", "sshd:")
    processes.directory.joinpath("5/cmdline").write_text("sshd: ann@pts/0")
    processes.add(6, "bash", "-bash", parent=5)
    processes.add(7, "rm", "rm -r x", parent=6)
    author = await processes.author(7)
    expected = ("rm", None, "ann") if os.getuid() == 0 else ("rm", os.getuid(), None)
    assert (author.program, author.login, author.user) == expected


async def test_a_process_that_is_gone_or_in_a_container_is_no_error(processes):
    assert (await processes.author(7)).program is None
    assert (await processes.author(0)).program == "a process in another container"


async def test_a_command_line_that_can_not_be_read_delays_nobody(processes):
    for number in (7, 8):
        processes.add(number, "cp", None)
        assert (await processes.author(number)).program == "cp"
    for number in (7, 8):  # the lock is free again
        processes.directory.joinpath(f"{number}/cmdline").write_text("late\0")
    processes.add(9, "cp", "cp x y")
    assert (await processes.author(9)).program == "cp"


async def test_a_process_is_looked_at_again_only_if_it_is_another(processes, monkeypatch):
    monkeypatch.setattr("pmxcfs.history.authors.KNOWN_S", 0)
    processes.add(7, "ha-lrm", "ha-lrm")
    stat = processes.directory / "7/stat"
    stat.write_text(f"7 (ha-lrm) S 1{' 0' * 17} 100 0")
    processes.directory.joinpath("7/sessionid").write_text("3")
    first = await processes.author(7)
    assert await processes.author(7) is first
    stat.write_text(f"7 (ha-lrm) S 1{' 0' * 17} 200 0")
    assert await processes.author(7) is not first
