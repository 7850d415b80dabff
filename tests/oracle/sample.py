"""The recorded histories that CI replays: files that Proxmox wrote, and none of its code.

`python -m tests.oracle.sample RECORDING...` replaces the sample.
"""

import json
import lzma
import sys
from pathlib import Path

SAMPLE = Path(__file__).with_name("sample.json.xz")


def recordings():
    return json.loads(lzma.decompress(SAMPLE.read_bytes()))


def _without_keys(recording):
    """Leave out the host's keys and certificates, which do not belong in a repository."""
    for step in recording["steps"]:
        step["changes"] = [each for each in step["changes"] if "-----BEGIN" not in (each[1] or "")]
    return recording


if __name__ == "__main__":
    chosen = [_without_keys(json.loads(Path(name).read_text())) for name in sys.argv[1:]]
    SAMPLE.write_bytes(lzma.compress(json.dumps(chosen).encode()))
