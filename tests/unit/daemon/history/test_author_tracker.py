"""The author of a change is identified, without recording secrets from command lines."""

import os
import subprocess
import sys

import pytest

from pmxcfs.core.history.author_lookup import program_of
from pmxcfs.core.host.procfs import NO_LOGIN
from pmxcfs.core.storage.effects import Ticket
from pmxcfs.daemon.history.author_tracker import AuthorTracker

UPID = "task UPID:pve1:000A1B2C:00D4E5F6:66A7B8C9"


@pytest.mark.parametrize(
    ("line", "program"),
    [
        ("/usr/bin/perl -T /usr/sbin/qm set 100 --cipassword pw", "qm set 100"),
        ("/usr/bin/perl -T /usr/sbin/pvesm add cifs --password pw", "pvesm add cifs"),
        ("/usr/bin/perl /usr/bin/pvesh set /nodes/pve1/config", "pvesh set /nodes/pve1/config"),
        ("/usr/bin/perl -I/opt/perl /opt/qm unlock 100", "qm unlock 100"),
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
def test_program_name_excludes_arguments_that_may_be_secret(line, program):
    raw = line.replace(" ", "\0").encode() + b"\0"
    assert program_of(raw, "name") == (program, None)


@pytest.mark.parametrize(
    ("title", "program", "user"),
    [
        (f"{UPID}:qmconfig:100:root@pam:", "task qmconfig 100", "root@pam"),
        (f"{UPID}:vzstart:101:ann@pve!token:", "task vzstart 101", "ann@pve!token"),
        (
            f"{UPID}:qmmove:310-scsi0>360-scsi1:ann@pve:",
            "task qmmove 310-scsi0>360-scsi1",
            "ann@pve",
        ),
        (f"{UPID}:imgdel:100@local:ann@pve:", "task imgdel 100@local", "ann@pve"),
        ("pvedaemon worker", "pvedaemon worker", None),
        ("backup of pw", "name", None),
    ],
)
def test_tasks_and_workers_are_identified_by_their_process_title(title, program, user):
    assert program_of(title.encode() + b"\0\0\0", "name") == (program, user)


class Processes:
    """Fake /proc entries for processes that do not exist."""

    def __init__(self, directory):
        self.directory = directory
        self.authors = AuthorTracker(str(directory))

    def add(self, number, name, line, parent=1, owner=0):
        """Add a process. Without a command line, reading its cmdline blocks as on locked memory."""
        place = self.directory / str(number)
        place.mkdir()
        place.joinpath("loginuid").write_text(f"{NO_LOGIN}")
        place.joinpath("stat").write_text(f"{number} ({name}) S {parent} 1 1{' 0' * 17}")
        status = f"Name:\t{name}\nPid:\t{number}\nPPid:\t{parent}\nUid:\t{owner}\t0\n"
        place.joinpath("status").write_text(status)
        if line is None:
            os.mkfifo(place / "cmdline")
        else:
            place.joinpath("cmdline").write_text(line.replace(" ", "\0") + "\0")

    def caller(self, number):
        self.authors.note(Ticket(number), number)
        caller = self.authors.take(Ticket(number))
        assert self.authors.take(Ticket(number)) is None
        return caller

    async def author(self, number):
        caller = self.caller(number)
        await caller.wait()
        return caller.author


@pytest.fixture
def processes(tmp_path):
    return Processes(tmp_path)


async def test_the_person_is_the_login_user(processes):
    processes.add(7, "rm", "rm -r x")
    processes.directory.joinpath("7/loginuid").write_text("1000")
    author = await processes.author(7)
    assert (author.program, author.login, author.user) == ("rm", 1000, None)


@pytest.mark.parametrize(("owner", "person"), [(1, "daemon"), (0, "root")])
async def test_without_a_login_uid_the_person_is_taken_from_the_ancestors(processes, owner, person):
    processes.add(5, "sshd", "sshd:")
    processes.add(6, "bash", "-bash", parent=5, owner=owner)
    processes.add(7, "rm", "rm -r x", parent=6)
    author = await processes.author(7)
    assert (author.program, author.person) == ("rm", person)


async def test_a_process_that_is_gone_or_in_a_container_is_no_error(processes):
    assert (await processes.author(7)).program is None
    assert (await processes.author(0)).program == "a process in another container"


@pytest.mark.parametrize(
    ("name", "program", "session"),
    [
        ("cp", "cp", "1000 1"),
        ("task UPID:pve1:", "task UPID:pve1:", "task 7 0"),
        ("pvedaemon worke", "pvedaemon worker", "worker 7 0"),
    ],
)
def test_program_and_action_are_known_without_the_command_line(processes, name, program, session):
    processes.add(7, name, None)
    processes.directory.joinpath("7/loginuid").write_text("1000")
    author = processes.caller(7).author
    processes.directory.joinpath("7/cmdline").write_text("late\0")  # unblocks the reader
    assert (author.program, author.session) == (program, session)


async def test_the_command_line_of_a_later_program_is_not_taken(processes):
    processes.add(7, "sh", None)
    caller = processes.caller(7)
    processes.directory.joinpath("7/stat").write_text(f"7 (rm) S 1 1 1{' 0' * 17}")
    processes.directory.joinpath("7/cmdline").write_text("rm\0")
    await caller.wait()
    assert caller.author.program == "sh"


async def test_a_process_is_looked_up_again_only_if_its_pid_was_reused(processes):
    processes.add(7, "ha-lrm", "ha-lrm")
    stat = processes.directory / "7/stat"
    stat.write_text(f"7 (ha-lrm) S 1{' 0' * 17} 100 0")
    processes.directory.joinpath("7/sessionid").write_text("3")
    first = await processes.author(7)
    assert await processes.author(7) is first
    stat.write_text(f"7 (ha-lrm) S 1{' 0' * 17} 200 0")
    assert await processes.author(7) is not first


STEPS = """
import os, sys
for step in (os.setsid, lambda: os.execvp("sh", ["sh", "-c", "echo; read line"])):
    print(flush=True)
    os.read(0, 1)
    step()
"""


def test_a_process_is_another_caller_after_setsid_exec_or_its_end():
    authors, seen = AuthorTracker(), []

    def note(pid):
        for _ in range(3):
            authors.note(Ticket(1), pid)
            seen.append(authors.take(Ticket(1)))

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen([sys.executable, "-c", STEPS], **pipes) as process:
        while process.stdout.readline():
            note(process.pid)
            process.stdin.write(b"\n")
    note(process.pid)
    assert [seen.index(caller) for caller in seen] == [0, 0, 0, 3, 3, 3, 6, 6, 6, 9, 9, 9]
    assert [seen[index].author.program for index in (6, 9)] == ["sh", None]
