"""``--left-out=FILE`` lists the tests that need a privilege which this machine does not grant.

The run then ends with a line about them, and ``make test-nested`` passes the list to ``--only``.
That option insists on every listed test, so with a filter such as ``-k`` it uses ``--among``.
"""

from pathlib import Path

from tests.support.repetition import name_of

PRIVILEGES = {
    "root": "root",
    "host-root": "the host's root",
    "namespaces": "namespaces",
    "fuse": "FUSE mounts",
    "mlock": "locked memory",
    "realtime": "real-time priority",
    "pids": "control groups",
    **dict.fromkeys(("ext4", "xfs", "btrfs"), "loop devices"),
}
"""The capabilities that are privileges, in the words of that line."""

OF_NESTED_KERNEL = {"root", "host-root", "namespaces", "fuse", "mlock"}


def pytest_addoption(parser):
    parser.addoption("--left-out", type=Path, metavar="FILE", help="list what lacks a privilege")
    parser.addoption("--among", type=Path, metavar="FILE", help="run no test that FILE lacks")


def pytest_collection_modifyitems(config, items):
    if path := config.getoption("--among"):
        names = set(path.read_text().splitlines())
        config.hook.pytest_deselected(items=[each for each in items if name_of(each) not in names])
        items[:] = [each for each in items if name_of(each) in names]


def pytest_configure(config):
    if (path := config.getoption("--left-out")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Summary(path))


def note(item, lacking):
    """Record why a test is skipped. Only its report leaves a worker of pytest-xdist."""
    item.user_properties.append(("lacks", (name_of(item), sorted(lacking))))


class _Summary:
    def __init__(self, path):
        self._path = path
        self._lacking = {}

    def pytest_runtest_logreport(self, report):
        self._lacking.update(value for key, value in report.user_properties if key == "lacks")

    def pytest_unconfigure(self):
        tests = self._lacking_only(PRIVILEGES.keys())
        for_nested_kernel = self._lacking_only(OF_NESTED_KERNEL)
        self._path.write_text("".join(f"{test}\n" for test in for_nested_kernel))
        if not tests:
            return
        why = sorted({PRIVILEGES[name] for test in tests for name in self._lacking[test]})
        if any({"fuse", "namespaces"} & set(self._lacking[test]) for test in tests):
            print("NOTHING WAS MOUNTED, and no cluster was started.")
        print(
            f"{len(tests)} tests were left out for lack of privileges ({', '.join(why)}): "
            f"`make test-nested` runs {len(for_nested_kernel)} of them here, "
            "and `sudo make test` on a Debian host runs all."
        )

    def _lacking_only(self, capabilities):
        return sorted(test for test, names in self._lacking.items() if set(names) <= capabilities)
