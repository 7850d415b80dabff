"""The rounds of ``operator_model`` that copy and repair ``config.db``, as public scripts do.

Their first step is ``repairs``. The disk is healthy, so the model knows exactly what each copy must
have, and what each start must serve. The same steps can run on the C daemon, for a second opinion.
"""

import os
import shutil
import time
from contextlib import suppress

from pmxcfs.core.options import MOUNTPOINT, STATE_DIR
from tests.fuse.storage.operator_host import (
    DATABASE,
    NAMES,
    ViolationError,
    compare,
    files_in,
    read_with_sqlite,
    run_sql,
    shell,
)

MOMENT_S_MAX = 7
"""How long a saved file may take to reach the database on a loaded machine."""

STORIES = {
    "a directory deleted below unstored changes": "repairs, strand, sql rmdir a, start",
    "a repair after a kill": "repairs, append a, write b, ha, kill, sql update a, sql delete b",
    "copies under HA's load": "repairs, ha, write a, ha, copy backup, copy dump, copy files",
    "an archive under HA's load": "repairs, watch-files",
    "files put back while it runs": "repairs, write a, archive, write b, put-back cp",
    "a spare table": "repairs, sql spare a, write a",
    "a damaged side file": "repairs, stop, damage config.db-redo",
    "a directory that all can write": "repairs, stop, open-directory",
    "a repair while it runs": "repairs, ha, sql update a, sql unlock a, ha, write b, kill",
}

_WHILE_RUNNING = {"write", "append", "delete", "ha", "watch-files", "strand", "stop", "kill"}
_WHILE_DOWN = {"start", "reload", "clone", "damage", "open-directory"}


class Repairer:
    """Performs steps on one release. A step that cannot apply is skipped.

    Attributes:
        served: the files at each start, as long as both daemons are meant to agree.
    """

    def __init__(self, host, release):
        self.served = []
        self._host, self._release = host, release
        self._files, self._edited = {}, set()
        self._archive, self._serial = None, 0
        self._may_leave_out = self._may_differ = False

    def run(self, steps):
        self._host.reset()
        for step in ["start", "write a", "write b", "stop", "start", *steps, "stop", "start"]:
            verb, *words = step.split()
            if verb not in (_WHILE_RUNNING if self._host.release is None else _WHILE_DOWN):
                getattr(self, verb.replace("-", "_"))(*words)
            if self._may_differ and self._release == "C":
                break
        return self.served

    def start(self):
        if not self._host.start(self._release):
            raise ViolationError("start", f"{self._release} does not start")
        self._edited.clear()
        self.served.append(files_in(MOUNTPOINT))
        if len(self.served) == 1:
            for path in ("nodes/old", "nodes/node1", "priv/lock/ha_lock"):
                (MOUNTPOINT / path).mkdir(parents=True)
        if self._release != "C":
            compare("repair", "/etc/pve", self.served[-1], self._files)
            if not self._may_leave_out and (logs := list(STATE_DIR.glob("config.db-*.*"))):
                raise ViolationError("false alarm", f"{logs} are left out")

    def stop(self):
        self._host.stop()

    def kill(self):
        self._wait_a_moment()
        self._host.kill()

    # Programs. They leave alone what sqlite3 has changed behind the daemon's back.

    def write(self, name):
        if name not in self._edited:
            self._files[name] = self._new_content()
            (MOUNTPOINT / name).write_bytes(self._files[name])

    def append(self, name):
        if name not in self._edited:
            with (MOUNTPOINT / name).open("ab") as file:
                file.write(content := self._new_content())
            self._files[name] = self._files.get(name, b"") + content

    def delete(self, name):
        if name not in self._edited and self._files.pop(name, None):
            (MOUNTPOINT / name).unlink()

    def ha(self):
        (MOUNTPOINT / "priv/lock/ha_lock").mkdir(exist_ok=True)
        os.utime(MOUNTPOINT / "priv/lock/ha_lock")
        temporary = MOUNTPOINT / "nodes/node1/lrm_status.tmp.1"
        temporary.write_bytes(self._new_content())
        temporary.rename(temporary.with_name("lrm_status"))

    def strand(self):
        """Stop the daemon with a file in nodes/old that a full disk has not taken."""
        self._wait_a_moment()
        if self._release != "C" and not self._edited:
            self._may_leave_out = True
            self._host.fill()
            with suppress(OSError):
                (MOUNTPOINT / "nodes/old/late").write_bytes(os.urandom(2**20))
            self.stop()
            self._host.fill()
            self.start()
            self.served.pop()
        self.stop()
        self._host.free()

    # Repairs.

    def sql(self, verb, name):
        self._wait_a_moment()
        content, files = self._new_content(), self._files
        target = next((each for each in NAMES if each not in files), name)
        run_sql(verb, name, content.decode() if verb == "update" else target)
        self._edited |= {name, target}
        if name in files and verb in ("update", "delete", "rename"):
            old = files.pop(name)
            files |= {"update": {name: content}, "delete": {}, "rename": {target: old}}[verb]

    def reload(self):
        shell('set -e; sqlite3 "$1" .dump | sqlite3 "$1.new"; mv "$1.new" "$1"', DATABASE)

    def clone(self):
        """Copy in the database of a clone, which has the same version, but other content."""
        clone, content = self._host.new_path(), self._new_content()
        shell('sqlite3 "$1" ".backup $2"', DATABASE, clone)
        run_sql("update", "a", content.decode(), clone)
        shutil.copyfile(clone, DATABASE)
        self._files |= {"a": content} if "a" in self._files else {}

    def damage(self, name):
        """Make every access to a file fail, as with a damaged inode."""
        (STATE_DIR / name).unlink(missing_ok=True)
        (STATE_DIR / name).symlink_to(name)

    def open_directory(self):
        STATE_DIR.chmod(0o1777)

    # Backups.

    def copy(self, how):
        self._wait_a_moment()
        script = {
            "backup": 'sqlite3 "$1" ".backup $2"',
            "dump": 'sqlite3 "$1" .dump | sqlite3 "$2"',
            "files": 'cp "$1-wal" "$2-wal"; cp "$1" "$2"',
        }[how]
        shell(script, DATABASE, copy := self._host.new_path())
        compare("copy", f"a copy ({how})", read_with_sqlite(copy)[0], self._files)

    def watch_files(self):
        def stamps():
            own = {DATABASE.name + suffix for suffix in ("", "-wal", "-shm")}
            return {(p, p.lstat().st_ctime_ns) for p in STATE_DIR.iterdir() if p.name not in own}

        before = stamps()
        self.ha()
        time.sleep(0.5)
        if changed := stamps() - before:
            raise ViolationError("archive", f"HA's load changes {changed}")

    def archive(self):
        if self._host.release is not None:
            shell('sync "$1"', MOUNTPOINT)
            self._archive = self._host.new_path(), dict(self._files)
            shell('mkdir "$2" && cp -a "$1"* "$2"', DATABASE, self._archive[0])

    def put_back(self, how):
        """Overwrite the files (cp), or replace them (tar). Then stop the daemon."""
        if self._archive is not None:
            self._wait_a_moment()
            option = "--remove-destination" if how == "tar" else ""
            shell(f'cp -a {option} "$1"/* "$2"', self._archive[0], STATE_DIR)
            self._files, self._may_leave_out = dict(self._archive[1]), True
            if self._host.release is not None:
                self._may_differ |= how == "cp"  # the C daemon's stop may write into the files
                self.stop()

    def _wait_a_moment(self):
        end_s = time.monotonic() + MOMENT_S_MAX
        while self._host.release is not None and time.monotonic() < end_s:
            time.sleep(0.2)
            stored = read_with_sqlite(DATABASE)[0]
            if all(stored.get(name) == self._files.get(name) for name in NAMES):
                return

    def _new_content(self):
        self._serial += 1
        return b"<content %d>" % self._serial * 20


def run(host, steps):
    """Run steps on the release under test, and on the C daemon if it is at hand."""
    served = Repairer(host, host.subject).run(steps)
    if "PMXCFS_REFERENCE" in os.environ:
        for ours, theirs in zip(served, Repairer(host, "C").run(steps), strict=False):
            compare("second opinion", "the C daemon", theirs, ours)


def random_steps(rng):
    """Return a few lives of a daemon, with copies and repairs during and after each."""

    def some(most, *choices):
        chosen = rng.choices(choices, k=rng.randint(1, most))
        return [each.replace("?", rng.choice(NAMES)) for each in chosen]

    edits = ("write ?", "write ?", "append ?", "delete ?", "ha", "ha")
    always = [
        f"sql {verb} ?" for verb in ["update", "delete", "rename", "spare", "rmdir", "unlock"]
    ]
    always += ["copy backup", "copy dump", "copy files", "put-back cp", "put-back tar"]
    damages = [f"damage {name}" for name in ("config.db-redo", "config.db.past", ".pmxcfs.spool")]
    steps = ["repairs"]
    for _ in range(rng.randint(1, 3)):
        steps += ["start", *some(3, *edits, "archive", "archive")]
        steps += [*some(3, *always, "watch-files"), *some(3, *edits)]
        steps += some(1, "kill", "kill", "kill", "stop", "strand")
        steps += some(3, *always, *damages, "reload", "clone", "open-directory")
    return steps
