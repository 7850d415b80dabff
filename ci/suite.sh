#!/usr/bin/env bash
# suite.sh TARGET [ARGUMENT...]: run the tests of a make target or of `make suite`, after its setup. The arguments go to pytest.
#
# `make help-all` describes each target with its variables, which come from the environment.
# tests/tiers.py says which tests have which tier.
# The setup installs the programs of all tests that `make test ARGS=...` can select. Other targets add theirs here.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly TARGET=${1:-} BIN=$PWD/.venv/bin LIMIT_S=${TEST_LIMIT_S:-2400}
readonly ARGUMENTS=("${@:2}") UP_TO_CI=('--tier=quick,ci' -m 'not machines')
readonly SLOWEST=(${CI:+--durations=25 --durations-min=1})
readonly WITHOUT_LAB=(tests/{unit,property,golden,sim,fuse,cluster,oracle})
needs=('--require=root,namespaces,fuse,corosync,rrdcached')
wrapper=()

has_arguments() { [ ${#ARGUMENTS[@]} != 0 ]; }

# pytest CAPABILITIES WORD...: a test fails instead of being skipped if it lacks one of these capabilities.
pytest() { "$BIN/pytest" --require="$1" "${SLOWEST[@]}" "${@:2}" "${ARGUMENTS[@]}"; }

# The same with a Docker engine. The tests use no registry.
pytest_with_engine() {
    lab/docker-engine.sh run sh -c 'lab/base-image.sh >/dev/null && exec "$@"' sh \
        "$BIN/pytest" --require="$1" "${SLOWEST[@]}" "${@:2}" "${ARGUMENTS[@]}"
}

# in_parallel WORKERS DISTRIBUTION COMMAND...: run a pytest within the time limit. With arguments it has a single worker.
in_parallel() {
    local workers=() status=0
    has_arguments || workers=(-n "$1" --dist "$2")
    # The hash seed fixes the order of sets, so that each run of a test is the same.
    PYTHONHASHSEED=0 timeout --foreground --kill-after=20 "$LIMIT_S" "${@:3}" "${workers[@]}" "${SLOWEST[@]}" \
        "${needs[@]}" "${ARGUMENTS[@]}" || status=$?
    [ $status != 124 ] || echo "make $TARGET: not finished within $LIMIT_S s"
    return $status
}

# `make test-all ARGS=...` has two parts, and the arguments may choose no test of one of them.
may_choose_none() { "$@" || { [ $? = 5 ] && has_arguments; }; }

want_machines() { dependencies/apt-install.sh --packages mmdebstrap debian-archive-keyring openssh-client; }
want_bare_machines() { dependencies/apt-install.sh --packages mmdebstrap debian-archive-keyring slirp4netns; }

# --- In CI -------------------------------------------------------------------------------------------

# One worker for the mounts and one for the clusters, which both wait much of the time, and one for the rest.
suite_test() {
    local tiers=(--tier=quick) folders=("${WITHOUT_LAB[@]}" tests/e2e)
    if [[ ${ARGUMENTS[0]:-} == tests/* ]]; then folders=(); fi
    if has_arguments; then tiers=("${UP_TO_CI[@]}"); fi
    in_parallel 3 loadgroup "${wrapper[@]}" "$BIN/pytest" "${tiers[@]}" "${folders[@]}"
}

# pytest's own folder contains the user's name, which can make the paths of sockets too long.
use_scratch() {
    scratch=$(mktemp -d /tmp/pmxcfs-XXXXXX)
    trap '"${wrapper[@]}" chmod -Rf u+rwX "$scratch" || true; "${wrapper[@]}" rm -rf --one-file-system "$scratch"' EXIT
    needs+=(-rfE --left-out=build/left-out.txt "--basetemp=$scratch/t")
}

# An ordinary user for whom the lab works is root in a user namespace, as on the lab's nodes.
suite_test-as-user() {
    wrapper=(unshare --map-root-user --map-auto --fork --kill-child --pid --mount-proc --uts --ipc --net sh -ec '
        mount -t tmpfs -o mode=755 tmpfs /run && mkdir -m 1777 /run/lock
        mount -t tmpfs tmpfs /dev/shm
        PATH=$PATH:/usr/sbin:/sbin
        ip link set lo up
        "$@" || exit  # the shell stays, to reap orphaned daemons
    ' sh)
    use_scratch
    # The default folders of labs, and of a pytest that a test runs, belong to the host's root.
    PMXCFS_LAB_STATE=$scratch/labs PYTEST_DEBUG_TEMPROOT=$scratch suite_test
}

suite_test-unprivileged() {
    needs=('--require=corosync,rrdcached')
    # In a user namespace, the tests that only give files to other users can run. Without SYS_ADMIN, no others try.
    local as_root=(unshare --map-root-user --map-auto setpriv '--bounding-set=-sys_admin')
    if [ "$(id -u)" != 0 ] && unshare --user true 2>/dev/null && "${as_root[@]}" true 2>/dev/null; then wrapper=("${as_root[@]}"); fi
    use_scratch
    suite_test
}

suite_test-slow() {
    may_choose_none in_parallel 3 loadgroup "$BIN/pytest" --tier=ci "${WITHOUT_LAB[@]}"
}

# The daemon is compiled, as it is in the packages. The tests of a file share their labs.
suite_e2e-compiled() {
    PYTHONSAFEPATH=1 may_choose_none in_parallel 2 loadfile build/compiled/bin/python -m pytest -o pythonpath= \
        --tier=ci -m 'not machines' tests/e2e
}

# Test the lab and an Ansible playbook on machines with systemd.
suite_e2e-machines() {
    want_machines
    env -C examples/ansible "$BIN/pytest" -p no:cacheprovider --pmxcfs-evidence="$PWD/build/evidence"
    pytest root,fuse,corosync --tier=ci -m machines tests/e2e
}

# The part of `make deb-test` that CI runs: the main recipes, and a power loss during a reinstallation.
suite_deb-test-quick() {
    want_machines
    pytest root,fuse -v --tier=ci tests/package --release "${RELEASE:-$(. /etc/os-release && echo "$VERSION_CODENAME")}"
}

# The part of `make bare-test` that CI runs: `make deb` on Debian 12. The package stays in build/deb.
suite_bare-test-quick() {
    want_bare_machines
    RELEASE=${RELEASE:-bookworm} pytest root,fuse -v --tier=ci tests/bare
}

# The parts of `make e2e PROVIDER=docker` and `make container-test` that CI runs.
suite_e2e-containers() {
    PROVIDER=docker pytest_with_engine root,fuse,corosync "${UP_TO_CI[@]}" \
        tests/e2e/replication/test_cluster.py::test_{appends_are_visible_on_all_nodes,isolated_node_is_read_only_and_rejoins} \
        tests/e2e/lab/test_{lab,provider_contract}.py tests/containers
}

# Check lab/Vagrantfile for 3, 4 and 5 nodes.
suite_vagrant-validate() {
    dependencies/apt-install.sh vagrant vagrant
    for nodes in 3 4 5; do
        env -C lab NODES=$nodes VAGRANT_CHECKPOINT_DISABLE=1 vagrant validate --ignore-provider
    done
}

# --- Long integration tests --------------------------------------------------------------------------

suite_e2e() {
    if [ "${PROVIDER:-}" = docker ]; then
        pytest_with_engine root,fuse,corosync tests/e2e
    else
        want_machines
        dependencies/apt-install.sh qemu-system-x86_64 qemu-system-x86
        pytest root,fuse,corosync tests/e2e
    fi
}

# One VM for each FUSE binding, in parallel. Bytecode is compiled on the host first, since emulation would take minutes.
suite_test-kernels() {
    local kernel bindings tests=(
        tests/e2e/consistency/test_turns.py
        tests/fuse/*/test_{bindings,conformance_*,directories,files,killed_callers,modes}.py
        tests/fuse/*/test_{other_nodes,page_cache,refusals,saves,soak,status_files,unmounting}.py
    )
    read -ra bindings <<<"${BINDINGS:-pyfuse3 lowlevel}"
    "$BIN/python" -m compileall -q pmxcfs lab/pmxcfs_lab
    "$BIN/pytest" -q --collect-only "${tests[@]}" >/dev/null
    for kernel in ${KERNELS:-uml-6.1 uml-6.12 uml-newest}; do
        printf '%s\n' "${bindings[@]/pyfuse3/not lowlevel}" | xargs -P 2 -I CHOICE \
            ci/kernels.sh "$kernel" env TURNS="${TURNS:-20}" "$BIN/pytest" -q --require=root,fuse,corosync \
            --tier=quick --both-bindings -k CHOICE "${SLOWEST[@]}" "${tests[@]}" "${ARGUMENTS[@]}"
    done
}

suite_test-pve() {
    want_machines
    pytest root,fuse,corosync -v tests/pve
}

suite_deb-test() {
    want_machines
    dependencies/apt-install.sh lintian lintian
    pytest root,fuse -s tests/package ${RELEASE:+--release "$RELEASE"}
}

suite_bare-test() {
    want_bare_machines
    pytest_with_engine root,fuse -v tests/bare
}

suite_container-test() {
    want_bare_machines
    dependencies/apt-install.sh npm npm
    pytest_with_engine root,fuse -v tests/containers
}

suite_readme-test() {
    want_bare_machines
    pytest_with_engine root,fuse -v tests/containers/test_readme.py
}

# What `make test` has left out for lack of privileges.
suite_test-nested() {
    local files kernel=uml-newest selection=--only
    if has_arguments; then selection=--among; fi
    [ -s build/left-out.txt ] || { echo 'make test-nested: run `make test` first. It has left out no tests so far.' >&2; exit 2; }
    ci/kernels.sh $kernel --prepare || kernel=uml-6.12
    mapfile -t files < <(cut -d: -f1 build/left-out.txt | sort -u)
    # The tests mount overlays, whose upper layers cannot be on the nested kernel's own overlay.
    KERNEL_MEMORY_MB=4096 ci/kernels.sh $kernel env PMXCFS_LAB_TOKEN_MS=3000 \
        sh -ec 'mount --mkdir -t tmpfs tmpfs /scratch; TMPDIR=/scratch exec "$@"' sh \
        "$BIN/pytest" "${needs[@]}" "$selection=build/left-out.txt" "${files[@]}" "${ARGUMENTS[@]}"
}

suite_vagrant-test() {
    ci/libvirt.sh "$BIN/pytest" -v --require=root,libvirt --pmxcfs-provider=vagrant tests/vagrant "${ARGUMENTS[@]}"
    has_arguments || PROVIDER=vagrant ci/libvirt.sh "$BIN/pytest" -v --require=root,fuse,corosync --timeout=0 \
        tests/e2e/lab/test_provider_contract.py
}

# Compare status, explain, metrics and alerts with real writes, under every fault and in the recovery recipes.
suite_diagnosis() {
    pytest root,fuse,corosync tests/e2e/{diagnosis/test_diagnosis,tools/test_recipes,tools/test_edit_confirmations}.py
}

# Check for stale reads, under a cluster lock and while all nodes write: TURNS=2000 SEED=1 READS=200000
suite_staleness() {
    TURNS=${TURNS:-2000} SEED=${SEED:-} STALENESS_READS=${READS:-200000} \
        pytest root,fuse,corosync -s tests/e2e/consistency/test_{turns,staleness}.py tests/fuse/ipc/test_ipc_versions.py
}

# --- Randomized tests --------------------------------------------------------------------------------

suite_races() { ROUNDS=${ROUNDS:-2000} pytest root,fuse,corosync --timeout=0 tests/{fuse,e2e}/consistency/test_races.py; }

# Combine faults of disks and daemons on one to three nodes, simulated and real, and look for lost saves: SEED=1 ROUNDS=20
suite_outages() {
    ROUNDS=${ROUNDS:-20} pytest root,fuse,corosync -s --timeout=0 -k outage \
        tests/sim/test_live.py tests/e2e/storage/test_acknowledged_saves.py
}

suite_sim() {
    "$BIN/python" -m tests.sim.runner ${SEED:+--seed "$SEED"} ${STEPS:+--steps "$STEPS"} ${NODES:+--nodes "$NODES"}
}

# Run random programs in the simulator, and shrink one that fails: SEED=1 EXAMPLES=1000
suite_sim-programs() {
    "$BIN/python" -m tests.sim.runner replication --world-steps 50 --steps $((50 * ${EXAMPLES:-200})) ${SEED:+--seed "$SEED"}
}

# The arguments name bugs. An inconclusive run (status 5) has not found its bug, and gets three attempts.
suite_run-selftest() {
    local bug bugs attempt status results=() worst=0
    bugs=${ARGUMENTS[*]:-$("$BIN/python" -m pmxcfs.daemon.planted)}
    for bug in $bugs; do
        for attempt in 1 2 3; do
            status=0
            "$BIN/pmxcfs-lab" run --seed 1 --plant "$bug" || status=$?
            [ "$status" = 5 ] || break
        done
        case $status in
            0) results+=("found: $bug (attempt $attempt, load $(cut -d' ' -f1 /proc/loadavg))") ;;
            5) results+=("inconclusive, since the host stalled: $bug"); [ "$worst" = 1 ] || worst=5 ;;
            130) exit 130 ;;
            *) results+=("not found: $bug"); worst=1 ;;
        esac
    done
    printf '%s\n' "${results[@]}"
    return "$worst"
}

if ! declare -F "suite_$TARGET" >/dev/null; then
    echo "usage: ci/suite.sh $(compgen -A function suite_ | sed 's/^suite_//' | paste -sd '|') [ARGUMENT...]" >&2
    exit 2
fi
"suite_$TARGET"
