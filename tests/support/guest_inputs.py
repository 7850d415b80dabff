"""Random databases and copies of /etc/pve whose guests are in awkward places, and their judge."""

import re
import sqlite3
from contextlib import closing

from pmxcfs.core.storage.schema import CREATE_TABLE

PLACES = (
    *(f"nodes/{node}/{kind}" for node in ("alpha", "beta") for kind in ("qemu-server", "lxc")),
    *("qemu-server", "lxc", "local/qemu-server", "nodes/not_a_node/lxc", "old"),
)
NAMES = ("alpha", "beta", "nodes", "lxc", "qemu-server", "local", "100.conf", "", "a/b")


def random_files(random):
    """Return the contents of some guests by path. A VMID may be in several places."""
    places = random.sample(PLACES, random.randint(1, 4))
    vmids = [random.randint(100, 130) for _ in range(random.randint(1, 8))]
    return {
        f"{random.choice(places)}/{vmid}.conf": f"name: {vmid}-{random.randint(1, 2)}\n"
        for vmid in vmids
    }


def write_directory(random, top):
    """Write a random copy of /etc/pve, and return its VMIDs."""
    files = random_files(random)
    for path, content in files.items():
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        (top / path).write_text(content)
    (top / "storage.cfg").write_text("dir: local\n")
    if random.random() < 0.5:
        (top / ".members").write_text('{"nodename": "beta"}')
    return {int(path.rpartition("/")[2].removesuffix(".conf")) for path in files}


def write_database(random, path):
    """Write a random database, edit it as people do with SQL, and return its VMIDs."""
    inodes, rows = {"": 0}, [(0, 0, 1000, 8, "__version__", None)]
    for file, content in random_files(random).items():
        names = file.split("/")
        for depth, name in enumerate(names, 1):
            if "/".join(names[:depth]) not in inodes:
                inode = inodes["/".join(names[:depth])] = len(inodes) + 1
                kind, data = (8, content.encode()) if depth == len(names) else (4, None)
                parent = inodes["/".join(names[: depth - 1])]
                rows.append((inode, parent, random.randint(1, 999), kind, name, data))
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(CREATE_TABLE)
        connection.executemany("INSERT INTO tree VALUES (?, ?, ?, 1, 1, ?, ?, ?)", rows)
        for _ in range(random.randint(0, 3)):
            inode, other = random.choice(rows[1:])[0], random.choice(rows)[0]
            edits = (
                "UPDATE tree SET name = 'beta' WHERE name = 'alpha'",
                f"UPDATE tree SET name = '{random.choice(NAMES)}' WHERE inode = {inode}",
                f"UPDATE tree SET parent = {other} WHERE inode = {inode}",
                f"DELETE FROM tree WHERE inode = {inode}",
            )
            connection.execute(random.choice(edits))
        names = connection.execute("SELECT name FROM tree WHERE type = 8").fetchall()
    return {int(name[:3]) for (name,) in names if re.fullmatch(r"\d+\.conf", name)}


def convert(run, random, directory, target):
    """Repair or import a random input; return its VMIDs, and the output of the command."""
    source = directory / "source"
    if random.random() < 0.5:
        vmids, commands = write_database(random, source), [("repair", "--yes")]
    else:
        vmids, commands = write_directory(random, source), [("import",), ("repair", "--yes")]
    for command in commands:
        result = run(*command, source, target)
        if result.status and "--node NAME" in result.err:
            result = run(*command, "--node", "alpha", source, target)
        if result.status == 0:
            return vmids, result.out
        assert not target.exists()
    raise AssertionError(result.err)


def assert_accounted_for(vmids, visible, output):
    """Assert that each guest is visible or named as left out, and that the count is right."""
    named = {int(vmid) for vmid in re.findall(r"^left out guest (\d+)", output, re.MULTILINE)}
    assert vmids - visible == named, output
    assert re.search(rf"^(keep|it has) +{len(visible)} guests?\b", output, re.MULTILINE), output
