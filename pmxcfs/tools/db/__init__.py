"""The program ``pmxcfs-db``: its list of subcommands, its help and its exit statuses."""

import signal
import sys

from pmxcfs.core.errors import StorageError
from pmxcfs.core.terminal.output import (
    new_program,
    notes,
)
from pmxcfs.tools.db import read_commands, write_commands

EXIT_FAILURE = 2
EXIT_USAGE = 255
EXIT_SIGNAL = 128  # the signal number is added to this

ABOUT = """Check, compare, copy and repair pmxcfs databases (config.db) without mounting them.

DB can be any config.db: that of a running or crashed daemon, or one copied from another host
together with its config.db-wal. Only the commands restore and settle change a database. All other
commands read a private copy below $TMPDIR; not even SQLite's -wal and -shm files are touched.

DB can also be a backup: a database or an SQL dump, a copy of the files of /etc/pve, or a directory,
tar or zip archive that contains one of these. It may be compressed (gzip, xz, zstd, bzip2, lz4,
lzop), and - reads standard input. If an archive contains several backups, append the path inside
the archive, as in host.tar.gz/etc/pve. The size limit for a database, log, dump or pipe is 512 MiB.

The commands dump, diff and extract also read damaged databases: they use the files that a repair
would recover.


Exit status:
    0  success; the database is sound (undamaged); no difference
    1  check found a problem; diff found a difference; snapshot copied a damaged
       database; repair was not confirmed
    2  failed: nothing can be read, the target exists, the daemon is running
  255  usage error
  128 + N  terminated by signal N


Examples:
  pmxcfs-db check /var/lib/pve-cluster/config.db
  pmxcfs-db snapshot /var/lib/pve-cluster/config.db /root/backup/
  pmxcfs-db extract /root/backup/config.db.20260105T020000Z /tmp/pve
  pmxcfs-db dump /var/lib/pve-cluster/backup/config-1795380122.sql.gz
"""


app = new_program("pmxcfs-db", ABOUT)
app.command()(read_commands.check)
app.command()(read_commands.dump)
app.command()(read_commands.extract)
app.command()(read_commands.diff)
app.command()(write_commands.snapshot)
app.command()(write_commands.restore)
app.command()(write_commands.settle)
app.command()(write_commands.repair)
app.command("import")(write_commands.import_directory)
app.command()(write_commands.files)


def main() -> None:
    """Run the command line and exit with its status."""
    # Exit normally on a signal, so that no temporary copy of private keys is left behind.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _frame: sys.exit(EXIT_SIGNAL + number))
    try:
        app()
    except SystemExit as end:
        # Typer only exits with 2 for a usage error. Our own failures raise other exceptions.
        sys.exit(EXIT_USAGE if end.code == EXIT_FAILURE else end.code)
    except (StorageError, OSError) as error:
        notes.print(f"pmxcfs-db: {error}")
        sys.exit(EXIT_FAILURE)
    except MemoryError as error:
        error.__traceback__ = None  # releases what was read
        notes.print(
            "pmxcfs-db: out of memory. Reading a database takes two or three times its size, and "
            "over 1 KiB for each file; check ulimit -v"
        )
        sys.exit(EXIT_FAILURE)
