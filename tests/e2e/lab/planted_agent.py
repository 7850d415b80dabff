"""Ten typical bugs, to plant one at a time in the agent of examples/address-agent."""

import shutil
from dataclasses import dataclass
from pathlib import Path

EXAMPLE = Path(__file__).parents[3] / "examples/address-agent"


@dataclass(frozen=True)
class Bug:
    """The example's test that must find a bug, and the edits that plant it."""

    test: str
    edits: dict[str, str]


BUGS = {
    "lost-update": Bug(
        "test_a_lease_is_not_lost_if_another_node_is_faster",
        {
            "    with opened_folder() as folder, locked():\n        leases = load(folder)\n": (
                "    with opened_folder() as folder:\n        leases = load(folder)\n"
                "    with opened_folder() as folder, locked():\n"
            )
        },
    ),
    "lock-left-by-a-crash": Bug(
        "test_the_lock_of_a_crashed_agent_expires", {"os.utime(LOCK, (0, 0))": "pass"}
    ),
    "retry-applies-twice": Bug(
        "test_a_retry_after_eio_leases_only_once",
        {
            "        if address := address_of(name, leases):\n            return address\n": "",
            "        for _ in range(ATTEMPTS - 1):\n": (
                "        with opened_folder() as folder:\n"
                "            if address := address_of(name, load(folder)):\n"
                "                return address\n"
                "        for _ in range(ATTEMPTS - 1):\n"
            ),
        },
    ),
    "ignored-loss-of-quorum": Bug(
        "test_a_node_without_quorum_hands_out_nothing",
        {
            "                return try_lease(name)\n": (
                "                return try_lease(name)\n"
                "            except PermissionError:\n"
                "                return free_address(self.known)\n"
            )
        },
    ),
    "cache-survives-a-rejoin": Bug(
        "test_a_node_sees_what_it_has_missed",
        {
            "        if is_online():\n": (
                "        self.is_away = getattr(self, 'is_away', False) or not is_online()\n"
                "        if not self.is_away:\n"
            )
        },
    ),
    "write-while-unmounted": Bug(
        "test_nothing_is_written_while_pmxcfs_is_stopped",
        {"folder = os.open(": "FOLDER.mkdir(exist_ok=True)\n    folder = os.open("},
    ),
    "chmod": Bug(
        "test_each_node_can_lease_at_the_same_time",
        {"    os.rename(": "    os.chmod(temporary, 0o644, dir_fd=folder)\n    os.rename("},
    ),
    "save-in-place": Bug(
        "test_a_crash_during_a_save_keeps_the_leases",
        {'f"leases.tmp.{socket.gethostname()}"': '"leases"', "    os.rename(": "    # ("},
    ),
    "lock-kept-after-an-error": Bug(
        "test_a_failed_save_releases_the_lock",
        {"yield\n    finally:": "yield\n    except OSError:\n        raise\n    else:"},
    ),
    "unreadable-means-empty": Bug(
        "test_an_unreadable_file_is_not_taken_for_empty",
        {"except FileNotFoundError:": "except OSError:"},
    ),
}


def copy_example(folder, bug=None):
    """Copy the example to a folder, with one of the bugs in its agent."""
    shutil.copytree(
        EXAMPLE, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__")
    )
    source = (EXAMPLE / "agent.py").read_text()
    for old, new in BUGS[bug].edits.items() if bug else ():
        assert source.count(old) == 1, f"{bug} no longer fits the agent: {old!r}"
        source = source.replace(old, new)
    (folder / "agent.py").write_text(source)
