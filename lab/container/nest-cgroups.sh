#!/usr/bin/env bash
# In a container with cgroup v2, make the controllers available to nested containers and machines. Elsewhere, do nothing.
#
# A container's top cgroup is not the real root, so it can only pass on controllers while it has no processes of its own.
set -uo pipefail
readonly TOP=/sys/fs/cgroup
[ -e $TOP/cgroup.type ] && [ ! -d /run/systemd/system ] || exit 0  # the real root has no type; systemd does this itself
mkdir -p $TOP/init || exit
read -ra controllers <$TOP/cgroup.controllers
for _ in {1..20}; do  # processes may start and exit meanwhile
    mapfile -t pids <$TOP/cgroup.procs
    for pid in "${pids[@]}"; do echo "$pid" >$TOP/init/cgroup.procs; done
    echo "${controllers[@]/#/+}" >$TOP/cgroup.subtree_control && exit
    sleep 0.1
done 2>/dev/null
echo "nest-cgroups: cannot enable the controllers in $TOP/cgroup.subtree_control" >&2
exit 1
