#!/usr/bin/env bash
# prepare.sh FILE IMAGE QDEVICE PLACE: install what a lab needs beyond `dependencies/setup.sh lab`. The first three may be empty.
set -euo pipefail
cd "$(dirname "$0")/.."
provider='' image='' qdevice=''

# `up` reports the mistakes of a file.
[ ! -f "$1" ] || IFS='|' read -r provider qdevice image < <(.venv/bin/python -P - "$1" 2>/dev/null <<'PYTHON'
import sys
from pmxcfs_lab.labfile.loading import LabFile
spec = LabFile.read(sys.argv[1]).spec
print(spec.provider or "", spec.corosync.qdevice or "", spec.image or "", sep="|")
PYTHON
) || true

[ -z "$3$qdevice" ] || dependencies/setup.sh
[ "$4" = host ] || exit 0  # a nested kernel only has light nodes
[ "${2:-$image}" != debian ] || .venv/bin/pmxcfs-lab images | grep '^debian:' >/dev/null || make lab-image
[ "${PROVIDER:-$provider}" != docker ] || lab/docker-engine.sh start
