"""An operator who does anything between a crash and the next start: ``--seed 1 --rounds 50``.

Each round is a random list of steps with real daemons of several releases, and of the C daemon if
``PMXCFS_REFERENCE`` names it. A failing round is shrunk to a few steps, which ``--steps`` repeats.
After each start of the release under test, the model checks:

1. Each acknowledged change is served, unless a step has destroyed its last copy. If the database
   was replaced, or another release has run, it may instead be in a log that ``status`` names.
2. A backup that was put back is served exactly.
3. The daemon, ``settle``, ``snapshot`` and ``extract`` give the same tree.
4. A call that has failed has changed nothing.

Their exceptions are in docs/guarantees.md. A third of the rounds are those of
``operator_repairs``, and a third those of ``operator_disks``.
"""

import argparse
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from textwrap import indent

from pmxcfs.core.options import MOUNTPOINT, RUN_DIR, STATE_DIR
from pmxcfs.core.storage.database import read_database
from pmxcfs.core.storage.logs import read_logs
from pmxcfs.core.storage.spool import fingerprint_in, fingerprint_of
from pmxcfs.core.storage.wal import content_of, marks_in
from pmxcfs.daemon.storage.schedule import QUIET_S
from tests.fuse.storage import operator_disks, operator_repairs
from tests.fuse.storage.operator_host import (
    DATABASE,
    NAMES,
    NAMESPACES,
    WITHIN_S,
    ViolationError,
    brief,
    compare,
    files_in,
    private_host,
    read_with_sqlite,
    run_sql,
    shell,
)
from tests.support.polling import until
from tests.support.releases import RELEASES, source_of

KINDS = ("disks", "crashes", "repairs")
TEMPORARY = ".new"
WAL = Path(f"{DATABASE}-wal")
SPOOLING = ("this", "0.5.0", "92b55ec8", "0.4.0", "0.3.0")
"""The releases that have a spool, and so go on working while the disk is stalled or full."""

STORIES = {
    "settle on a backup": "start this, write a, copy backup, delete a, write b, burst, write c, "
    "kill, put-back cp, settle",
    "reboot on a full disk": "start this, fill, write a, stop, reboot, free",
    "upgrade after a crash": "start 0.4.0, write a, fsync, stall, write b, kill",
    "the last journal": "start 92b55ec8, write a, fsync, stall, write b, kill",
    "a repair after a stall": "start this, write a, fsync, stall, write b, kill, sql update a",
    "an earlier release in between": "start 0.3.0, write c, fsync, stall, idle, write a, kill, "
    "start 0.2.0, write b, fsync, kill",
    "a look at a copy": "start this, stall, write a, kill, look-at-copy stop",
    "run directory removed": "start this, remove-run, stall, write a, kill",
    "upgrade after a stall": "start 0.3.0, stall, write a, kill",
    "restore after an upgrade": "start 0.3.0, write a, copy cp, write b, kill, put-back restore",
}


@dataclass
class Change:
    """A new content of a file, or None for its removal.

    Attributes:
        places: where it is promised to be: ``database``, ``journal``, or a release's spool. If
            there is none, it may be lost.
    """

    content: bytes | None
    places: set[str]


class Operator:
    """Performs steps, and remembers what must survive them. A step that cannot apply is skipped."""

    def __init__(self, host):
        self._host = host
        self._changes = {name: [Change(None, {"database"})] for name in NAMES}
        self._serial = 0
        self._backup = self._put_back = self._stale_wal = None
        self._old_databases = []
        self._crash_marks = set()
        self._may_leave_out = self._was_c_killed = self._has_lost_journal = False
        self._writes_to_no_spool = False

    def run(self, steps):
        self._host.reset()
        for step in [*steps, "stop", "start this"]:
            verb, *words = step.split()
            needs_daemon = verb in WHILE_RUNNING
            if verb in ANY_TIME or needs_daemon == (self._host.release is not None):
                getattr(self, verb.replace("-", "_"))(*words)

    # Programs.

    def write(self, name):
        self._change(name, self._new_content(), (MOUNTPOINT / name).write_bytes, [b""])

    def replace(self, name):
        def save(content):
            (MOUNTPOINT / TEMPORARY).write_bytes(content)
            (MOUNTPOINT / TEMPORARY).rename(MOUNTPOINT / name)

        self._change(name, self._new_content(), save)

    def delete(self, name):
        self._change(name, None, lambda _: (MOUNTPOINT / name).unlink())

    def fsync(self):
        if self._host.is_stalled:
            return
        # The journal's removal is noticed within a second, but not at once.
        if not self._has_lost_journal:
            with suppress(OSError), (MOUNTPOINT / ".synced").open("wb") as file:
                os.fsync(file.fileno())
                for change in self._all_changes():
                    if self._host.release in change.places:
                        has_journal = self._host.release not in ("this", "0.5.0")
                        change.places.add("journal" if has_journal else "database")

    def burst(self):
        """Write so much that the daemon updates the database."""
        host = self._host
        if host.release in ("C", "0.2.0") and (host.is_stalled or host.is_full):
            return
        before = DATABASE.stat().st_mtime_ns
        with suppress(OSError):
            for _ in range(5):
                time.sleep(0.1)
                (MOUNTPOINT / ".large").write_bytes(bytes(2**20))
            (MOUNTPOINT / ".large").unlink()
        if not (host.is_stalled or host.is_full or host.release == "C"):
            until(lambda: DATABASE.stat().st_mtime_ns != before, within_s=WITHIN_S)
            time.sleep(0.5)

    def idle(self):
        time.sleep(QUIET_S + 1)

    def _new_content(self):
        self._serial += 1
        return b"<content %d>" % self._serial * 20

    def _change(self, name, content, call, meanwhile=()):
        host = self._host
        if host.release not in SPOOLING and (host.is_stalled or host.is_full):
            return
        changes = self._changes[name]
        changes += [Change(each, set()) for each in (*meanwhile, content)]
        before = files_in(MOUNTPOINT).get(name)
        try:
            call(content)
        except OSError:
            if host.release == "this":
                changes.pop()
                if files_in(MOUNTPOINT).get(name) not in (before, *meanwhile):
                    raise ViolationError("failed call took effect", name) from None
        else:
            place = {"C": "database", "0.2.0": "journal"}.get(host.release, host.release)
            if not (self._has_lost_journal if place == "journal" else self._writes_to_no_spool):
                changes[-1].places.add(place)

    # Faults.

    def stall(self):
        self._host.stall()

    def thaw(self):
        self._host.thaw()

    def fill(self):
        if self._host.release != "C" and DATABASE.exists():
            self._host.fill()

    def free(self):
        self._host.free()

    def fill_run(self):
        self._host.fill_run()

    def remove_run(self):
        shutil.rmtree(RUN_DIR, ignore_errors=True)
        self.remove_spool()

    def remove_spool(self):
        for path in RUN_DIR.glob("config.db-spool*"):
            path.unlink(missing_ok=True)
        self._destroy(*SPOOLING)
        # 0.3.0 does not notice that, which only counts if it is the release under test.
        self._writes_to_no_spool = self._host.release == "0.3.0" != self._host.subject

    def remove(self, name):
        """Delete a file beside the database, as someone does who needs space."""
        self._host.thaw()
        if name == "config.db-wal":
            remaining = read_with_sqlite(DATABASE, with_wal=False)[0]
            if self._host.release is not None or not remaining:  # even its table may be in there
                return
            self._forget_database(remaining)
            self._may_leave_out = True
        if name == "config.db-redo":
            self._has_lost_journal = True
            self._destroy("journal")
        if self._host.release is None or name == "config.db-redo":
            (STATE_DIR / name).unlink(missing_ok=True)
        if self._host.is_full:
            self._host.fill()

    def _destroy(self, *places):
        for change in self._all_changes():
            change.places -= {*places}

    def _all_changes(self):
        return (change for changes in self._changes.values() for change in changes)

    # Daemons.

    def stop(self):
        self._was_c_killed = not self._host.stop()
        self._note_end()

    def kill(self):
        self._was_c_killed = self._host.release == "C"
        self._host.kill()
        self._note_end()

    def reboot(self):
        if self._host.release is not None:
            self.kill()
        self._host.reboot()
        self._destroy(*SPOOLING)

    def _note_end(self):
        self._host.free_run()
        self._has_lost_journal = self._writes_to_no_spool = False
        self._crash_marks |= {read_with_sqlite(DATABASE, with_wal=wal)[1] for wal in (False, True)}
        self._crash_marks |= {*marks_in(content_of(DATABASE))}
        self._crash_marks |= {mark for log in read_logs(DATABASE) for mark in log.replays}

    def start(self, release):
        host = self._host
        release = host.subject if release == "this" else release
        if release not in SPOOLING or not DATABASE.exists():
            host.free()
        if release == "C" and content_of(DATABASE) == self._stale_wal:
            WAL.unlink(missing_ok=True)  # the C daemon would apply it to the backup
        extracted = host.extract(DATABASE) if release == host.subject else None
        if not host.start(release):
            raise ViolationError("start", f"{release} does not start")
        served, self._was_c_killed = files_in(MOUNTPOINT), False
        if release == host.subject:
            self._check(served, extracted)
            return
        # Another release is not judged. It may lose what it does not serve, except for our spool.
        self._may_leave_out, self._put_back = True, None
        for name, changes in self._changes.items():
            contents = [change.content for change in changes]
            if served.get(name) not in contents:
                changes.insert(0, Change(served.get(name), set()))
                contents.insert(0, served.get(name))
            last = len(contents) - contents[::-1].index(served.get(name))
            if release != "C":
                for change in changes[last:]:
                    change.places &= {host.subject}

    def look_at_copy(self, end):
        """Start a second daemon on a copy of the state directory, and change that."""
        host = self._host
        copy = shutil.copytree(STATE_DIR, host.new_path())
        if not host.start(host.subject, f"--state-dir={copy}"):
            raise ViolationError("start", "the daemon does not start on a copy")
        (MOUNTPOINT / "only-in-the-copy").touch()
        getattr(host, end)()

    # Backups.

    def copy(self, how):
        host, path = self._host, self._host.new_path()
        host.thaw()
        if not DATABASE.exists():
            return
        if how == "snapshot":
            if host.tool("db", "snapshot", DATABASE, path).returncode not in (0, 1):
                raise ViolationError("tools", "snapshot fails")
            if host.release == host.subject:
                compare("tools", "a snapshot", read_with_sqlite(path)[0], files_in(MOUNTPOINT))
        elif content_of(DATABASE) and (how == "cp" or host.is_full or host.release != "this"):
            return  # a plain copy would be damaged, and sqlite3 would checkpoint
        elif how == "cp" or host.is_full:
            shutil.copyfile(DATABASE, path)
        else:
            with closing(sqlite3.connect(DATABASE)) as live, closing(sqlite3.connect(path)) as new:
                live.backup(new)
        self._backup = path

    def put_back(self, how):
        host = self._host
        if self._backup is None:
            return
        host.free()
        files, mark = read_with_sqlite(self._backup)
        before = set(STATE_DIR.glob("config.db.*Z"))
        self._forget_database({})
        if how == "restore":
            until(lambda: not any(time.strftime("%H%M%S", time.gmtime()) in p.name for p in before))
            if host.tool("db", "restore", self._backup, DATABASE).returncode:
                return  # it refuses a database without files
            self._old_databases += set(STATE_DIR.glob("config.db.*Z")) - before
        else:
            if self._was_c_killed:  # its WAL names no database
                WAL.unlink(missing_ok=True)
            shell(f'cp "$1" "$1.copy" && {how} "$1.copy" "$2"', self._backup, DATABASE)
            self._stale_wal = content_of(DATABASE)
        # A copy from the moment of a crash cannot be told from the crashed database.
        is_exact = how == "restore" or not mark or mark not in self._crash_marks
        if how != "restore":
            is_exact &= not _is_continued_by_a_spool(self._backup)
        self._may_leave_out, self._put_back = True, files if is_exact else None
        for name, changes in self._changes.items():
            changes.insert(0, Change(files.get(name), set()))

    def _forget_database(self, remaining):
        """Give up the changes that have reached the database: no log needs to have them."""
        stored = read_with_sqlite(DATABASE)[0]
        for name, changes in self._changes.items():
            contents = [change.content for change in changes]
            # If a transaction came between writing and renaming, the logs only have the rename.
            for content in {stored.get(name), stored.get(TEMPORARY) or stored.get(name)}:
                if content in contents:
                    for change in changes[: len(contents) - contents[::-1].index(content)]:
                        change.places.clear()
            changes.insert(0, Change(remaining.get(name), set()))

    def sql(self, verb, name):
        """Repair a file with sqlite3. Only this release notices that, so no other may have run."""
        self._host.free()
        if not self._may_leave_out and name in read_with_sqlite(DATABASE)[0]:
            self._forget_database({})
            run_sql(verb, name, self._new_content().decode())
            self._may_leave_out, self._put_back = True, read_with_sqlite(DATABASE)[0]
            for each, changes in self._changes.items():
                changes.insert(0, Change(self._put_back.get(each), set()))

    def settle(self):
        host = self._host
        extracted = host.extract(DATABASE)
        if extracted is None:
            return
        status = host.tool("db", "settle", DATABASE).returncode
        if status and self._may_leave_out:  # it says so once
            status = host.tool("db", "settle", DATABASE).returncode
        if status == 0:
            alone = read_with_sqlite(DATABASE, with_wal=False)[0]
            compare("tools", "config.db after settle", alone, extracted)
        elif not host.is_full and host.subject == "this":
            raise ViolationError("tools", "settle fails on a healthy disk")

    # The promises.

    def _check(self, served, extracted):
        host = self._host
        logs, is_failing = host.status()
        if logs and not self._may_leave_out:
            raise ViolationError("false alarm", f"status names {logs}")
        if logs and not is_failing:
            raise ViolationError("unreported", f"status does not fail because of {logs}")
        if self._put_back is not None:
            compare("backup", "the backup", self._put_back, served)
        if extracted is not None:
            compare("tools", "extract", extracted, served)
        if others := served.keys() - {*NAMES}:
            raise ViolationError("wrong tree", f"{others} were never written to this database")
        for name, changes in self._changes.items():
            self._check_file(name, served.get(name), changes, logs)
        for path in logs:
            path.unlink()
        self._old_databases, self._put_back = [], None
        if not host.is_full:  # otherwise the daemon has yet to replace the logs
            self._may_leave_out = False

    def _check_file(self, name, content, changes, logs):
        contents = [change.content for change in changes]
        if content not in contents:
            raise ViolationError("wrong tree", f"{name} has {brief(content)}")
        last = len(contents) - contents[::-1].index(content)
        promised = [at for at, change in enumerate(changes) if change.places and at >= last]
        if promised and not self._is_kept(name, contents[promised[-1] :], logs):
            lost = changes[promised[-1]]
            raise ViolationError(
                "lost", f"{name} lacks {brief(lost.content)}, which was in {sorted(lost.places)}"
            )
        places = changes[last - 1].places if self._host.is_full else {"database"}
        changes[:] = [*(changes[: last - 1] if self._host.is_full else ()), Change(content, places)]

    def _is_kept(self, name, contents, logs):
        """Whether the documented command gets one of these contents back."""
        for path in [*logs, *self._old_databases]:
            if self._host.subject != "this" and path in logs:  # it has no such command
                if any(each is None or (each and each in path.read_bytes()) for each in contents):
                    return True
            elif (files := self._host.extract(path)) is not None and files.get(name) in contents:
                return True
        return False


WHILE_RUNNING = {"write", "replace", "delete", "fsync", "burst", "idle", "stall", "fill-run"}
WHILE_RUNNING |= {"stop", "kill"}
ANY_TIME = {"thaw", "fill", "free", "remove-run", "remove-spool", "remove", "reboot", "copy"}


def _is_continued_by_a_spool(backup):
    starts = {fingerprint_in(each) for log in read_logs(DATABASE) for each in log.replays.values()}
    return fingerprint_of(read_database(backup)) in starts


def random_steps(rng, releases):
    """Return a few lives of a daemon, each followed by an operator's actions."""

    def some(most, *choices):
        return [rng.choice(choices) for _ in range(rng.randint(0, most))]

    def edits():
        verbs = ("write", "replace", "replace", "delete")
        steps = [f"{rng.choice(verbs)} {rng.choice(NAMES)}" for _ in range(rng.randint(1, 3))]
        if rng.random() < 0.5:
            steps.append("fsync")
        return steps

    copies = ("copy cp", "copy backup", "copy snapshot")
    faults = ("stall",) * 5 + ("fill", "fill", "fill-run", "remove-run", "remove-spool")
    removals = [f"remove config.db-{end}" for end in ("redo", "redo", "redo", "wal", "shm")]
    removals += ["remove .pmxcfs.lockfile"]
    put_backs = ("put-back cp", "put-back mv", "put-back restore")
    actions = ("settle", "look-at-copy stop", "look-at-copy kill", "remove-run", "fill", "free")
    actions += (*actions[:3], *put_backs, *copies[:2], *removals)
    actions += tuple(f"sql {verb} {name}" for verb in ("update", "delete") for name in NAMES)
    steps = []
    for life in range(rng.randint(1, 3)):
        release = rng.choice(("this", *releases)) if life or rng.random() < 0.3 else "this"
        steps += [f"start {release}", *edits()]
        has_backup = rng.random() < 0.4
        if has_backup:
            steps += [rng.choice(copies), *edits(), *some(1, "burst"), *some(1, "burst")]
        for _ in range(rng.randint(0, 2)):
            steps += [*some(3, *faults, "remove config.db-redo"), *edits()]
            steps += some(1, "thaw", "free", "burst", "idle", "remove config.db-redo", *edits())
        steps += [rng.choice(("kill", "kill", "kill", "kill", "stop", "reboot"))]
        if has_backup and rng.random() < 0.7:
            steps += [rng.choice(put_backs), *some(1, "settle")]
        steps += some(2, *actions)
    return steps


def violation_of(host, steps, release=None):
    """Run steps; return the violation, or None."""
    try:
        if _kind_of(steps) == "repairs":
            operator_repairs.run(host, steps[1:])
        elif _kind_of(steps) == "disks":
            operator_disks.run(host, steps, release or host.subject)
        else:
            Operator(host).run(steps)
    except ViolationError as violation:
        return violation
    return None


def _kind_of(steps):
    word = steps[0].split()[0] if steps else ""
    return word if word in KINDS else "crashes"


def shrink(host, steps, violation):
    """Remove steps as long as the same promise is broken."""
    size = len(steps) // 2
    while size:
        for at in reversed(range(_kind_of(steps) != "crashes", len(steps), size)):
            fewer = steps[:at] + steps[at + size :]
            found = violation_of(host, fewer)
            if found is not None and found.args[0] == violation.args[0]:
                steps, violation = fewer, found
        size //= 2
    return steps, violation


def _options(arguments):
    parser = argparse.ArgumentParser(prog="tests.fuse.storage.operator_model", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=random.randrange(10**6), help="of the first round")
    add("--rounds", type=int, default=50)
    add("--steps", action="append", help="run these steps, separated by commas; can be repeated")
    add("--stories", action="store_true", help="begin with the known emergencies")
    add("--subject", choices=("this", "0.5.0", "0.3.0"), default="this", help="the release to test")
    add("--kind", choices=KINDS, help="draw only rounds of this kind")
    add("--alone", action="store_true", help="start no other release")
    add("--keep-going", action="store_true", help="list all failing rounds, and shrink none")
    add("--directory", type=Path, help="an empty directory on a small disk, which will be filled")
    add("--stall", metavar="COMMAND", help="stalls that disk")
    add("--thaw", metavar="COMMAND", help="ends the stall")
    add("--inside", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args(arguments)


def main(arguments):
    """Run the rounds in new namespaces; return the exit status."""
    options = _options(arguments)
    releases = [] if options.alone else [*RELEASES]
    if releases and "PMXCFS_REFERENCE" in os.environ:
        releases.append("C")
    if not options.inside:
        for release in (*releases, options.subject):
            source_of(release)
        module = [sys.executable, "-m", "tests.fuse.storage.operator_model", "--inside"]
        return subprocess.call([*NAMESPACES, *module, f"--seed={options.seed}", *arguments])
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # a frozen disk must be thawed
    seeds = range(options.seed, options.seed + options.rounds)
    draw = {
        "disks": operator_disks.random_steps,
        "crashes": lambda rng: random_steps(rng, releases),
        "repairs": operator_repairs.random_steps,
    }
    rounds = {
        f"seed {seed}": draw[options.kind or KINDS[seed % len(KINDS)]](random.Random(seed))
        for seed in seeds
    }
    if options.stories:
        stories = STORIES | operator_repairs.STORIES | operator_disks.STORIES
        rounds = {name: text.split(", ") for name, text in stories.items()} | rounds
    if options.steps:
        rounds = {f"steps {at}": text.split(", ") for at, text in enumerate(options.steps, 1)}
    status = 0
    with private_host(options.subject, options.directory, options.stall, options.thaw) as host:
        for name, steps in rounds.items():
            violation = violation_of(host, steps)
            print(f"{name}: {': '.join(violation.args) if violation else 'ok'}", flush=True)
            if violation is not None:
                status = 1
                print(f"  --steps '{', '.join(steps)}'", indent(host.log, "    "), sep="\n")
                if _kind_of(steps) == "disks" and "PMXCFS_REFERENCE" in os.environ:
                    print(f"  the C daemon: {violation_of(host, steps, 'C') or 'ok'}", flush=True)
                if not options.keep_going:
                    print("Shrinking.", flush=True)
                    fewest, violation = shrink(host, steps, violation)
                    print(f"{': '.join(violation.args)}\n  --steps '{', '.join(fewest)}'")
                    break
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
