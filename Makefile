# `make` lists all targets. Each one first installs what it needs.

SHELL := /bin/bash
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

PYTHON ?=
LAB ?= lab
NODES ?= 3
NODE ?= 1
CMD ?= exec bash
PROVIDER ?=
CRYPTO ?=
TOKEN ?=
LINKS ?=
QDEVICE ?=
SWITCH ?=
DISK ?=
# These are common names, so they count on the command line only, and not in the environment.
IMAGE =
FOLDERS =
PACKAGES =
SOURCES =
DEB =
TEST_LIMIT_S ?= 2400
TEST_LEVELS := $(wildcard $(addprefix tests/,unit property golden sim fuse cluster e2e))
KERNELS ?= 6.1 6.12 newest
MOUNT_TESTS := tests/e2e/test_turns.py $(wildcard $(patsubst %,tests/fuse/test_%.py, \
    bindings conformance_* directories files killed_callers modes other_nodes page_cache refusals soak status_files unmounting))
# The hash seed fixes the order of sets, so that each run of a test is the same.
TESTS_BY = PYTHONHASHSEED=0 timeout --foreground --kill-after=20 $(TEST_LIMIT_S) $(1) $(if $(ARGS),,-n 2 --dist loadgroup) \
    --require=root,fuse,corosync,rrdcached
PYTEST = $(call TESTS_BY,$(BIN)/pytest)
NONE_CHOSEN = $(if $(ARGS),|| [ $$? = 5 ])
# With the compiled daemon, which packages have.
PYTEST_COMPILED = PYTHONSAFEPATH=1 $(call TESTS_BY,$(COMPILED)/python -m pytest -o pythonpath=)
OVERDUE = { status=$$?; [ $$status != 124 ] || echo 'make $@: not finished within $(TEST_LIMIT_S) s'; exit $$status; }

BIN := .venv/bin
# An environment whose pmxcfs is compiled, for what measures it and for the tests of the lab.
COMPILED := build/compiled/bin
PMXCFS_LAB := $(BIN)/pmxcfs-lab --lab $(LAB)
LAB_OPTIONS = $(if $(filter on,$(CRYPTO)),--crypto) $(if $(TOKEN),--token $(TOKEN)) $(if $(LINKS),--links $(LINKS)) \
    $(if $(filter 1 on,$(QDEVICE)),--qdevice) $(if $(filter 1 on,$(SWITCH)),--switch) $(if $(filter 1 on,$(DISK)),--disk) \
    $(if $(filter 1 on,$(FOLDERS)),--folders) $(if $(IMAGE),--image '$(IMAGE)')
SIM_OPTIONS = $(if $(SEED),--seed $(SEED)) $(if $(STEPS),--steps $(STEPS)) \
    $(if $(filter command environment,$(word 1,$(origin NODES))),--nodes $(NODES))
export PYTHON PROVIDER
# Without bytecode a daemon takes twice as long to start.
unexport PYTHONDONTWRITEBYTECODE
# What makes sure of a container engine, if the provider needs one.
ENGINE := $(if $(filter docker,$(PROVIDER)),ci/docker.sh)

# What a lab on this machine needs is less, and there sooner.
LAB_SETUP := $(if $(PROVIDER)$(filter 1 on,$(QDEVICE)),setup,lab-setup)

# Every target here is one of those that `make help` lists.
.PHONY: lab-setup $(shell sed -n 's/^\([a-z0-9-]*\):.*\#\#.*/\1/p' $(firstword $(MAKEFILE_LIST)))

### Everyday

lab-up: $(LAB_SETUP) ## start a cluster: NODES=3 (1 to 32), LAB=name for another one, CRYPTO=on TOKEN=1000 LINKS=2 QDEVICE=1 SWITCH=1 DISK=1 FOLDERS=1, IMAGE=debian or a root directory for whole machines, PROVIDER=docker or vagrant
	@$(if $(filter debian,$(IMAGE)),$(BIN)/pmxcfs-lab images | grep '^debian:' >/dev/null || $(MAKE) lab-image)
	@$(if $(ENGINE),$(ENGINE) start)
	@$(PMXCFS_LAB) up --nodes $(NODES) $(LAB_OPTIONS)

lab-exec: $(LAB_SETUP) ## run a command on a node: NODE=2 CMD='ls /etc/pve >/tmp/list'
	@$(PMXCFS_LAB) exec $(NODE) -- sh -c '$(subst ','\'',$(value CMD))'

lab-status: $(LAB_SETUP) ## a table of the nodes: corosync, quorum, sync state, tree version
	@$(PMXCFS_LAB) status

lab-down: $(LAB_SETUP) ## stop the cluster and delete its data
	@$(PMXCFS_LAB) down
	@ci/docker.sh stop

test: setup ## a selection of all tests, with a mount and a cluster, in four to five minutes; ARGS='-k lock' narrows it
	@$(PYTEST) $(if $(ARGS),,-m everyday) $(TEST_LEVELS) $(ARGS) || $(OVERDUE)

check: setup ## ruff, mypy --strict and the import layers, in about a minute
	@ci/check.sh

format: setup ## format the code
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .

deb: ## build a Debian package of the last commit in build/deb, in five minutes: RELEASE=bookworm or trixie (default: this machine's)
	@packaging/build-deb.sh $(RELEASE)

help: ## show this text
	@echo 'pmxcfs: the cluster file system of Proxmox VE in Python, with a lab to try it.'
	@awk -F ':.*## ' '/^### / { print ""; print substr($$0, 5) } /^[a-z0-9-]+:.*## / { \
	    count = split($$2, words, " "); line = sprintf("  %-16s", $$1); \
	    for (i = 1; i <= count; i++) { \
	        if (length(line) + length(words[i]) >= 80) { print line; line = sprintf("%18s", "") } \
	        line = line " " words[i] } \
	    print line }' $(MAKEFILE_LIST)

### The lab

lab-watch: $(LAB_SETUP) ## the same live, with faults and calls of a run; Ctrl-C ends it
	@$(PMXCFS_LAB) watch

lab-image: lab-setup ## build an image for machines, with our package: IMAGE=debian RELEASE=trixie PACKAGES='a b' SOURCES='deb URL SUITE main; deb ...' DEB=file (or none)
	@$(BIN)/pmxcfs-lab images >/dev/null  # fails without root, before the long build
	@ci/want.sh mmdebstrap mmdebstrap && ci/want.sh ssh openssh-client
	@set -eo pipefail; deb='$(DEB)'; [ -n "$$deb" ] || deb=$$(packaging/build-deb.sh $(RELEASE) | tee >(cat >&2) | tail -n 1); \
	    words=(); [ "$$deb" = none ] || words+=(--package "$$deb"); \
	    while read -rd ';' source; do [ -z "$$source" ] || words+=(--source "$$source"); done <<<'$(SOURCES);'; \
	    $(BIN)/pmxcfs-lab image '$(or $(IMAGE),debian)' $(if $(RELEASE),--release $(RELEASE)) \
	    $(foreach package,$(PACKAGES),--package '$(package)') "$${words[@]}"

box: ## build a Vagrant box for libvirt with the last commit's package (or DEB=path) in build/box
	@lab/build-box.sh

engine: ## install and start Docker, for PROVIDER=docker
	@ci/docker.sh start

engine-stop: ## stop Docker, if it was started here and runs no container
	@ci/docker.sh stop

lab-setup:
	@ci/setup.sh lab

### Building and installing

setup: ## install Debian packages, and build .venv with the C extensions (all others call it; PYTHON=python3.12)
	@ci/setup.sh

compile: setup ## compile pmxcfs with mypyc, in an environment of its own: build/compiled/bin/pmxcfs
	@ci/compile.sh

install: ## install commands, manual pages and the service: PREFIX=/usr/local, DESTDIR=, PYTHON=python3 (docs/install.md)
	@packaging/install.sh install

uninstall: ## remove what make install has installed, but no data
	@packaging/install.sh uninstall

manual: setup ## build manual pages and completions of all commands in build/manual
	@PYTHONPATH=packaging $(BIN)/python -m manual build/manual pmxcfs pmxcfs-db pmxcfs-ctl pmxcfs-lab
	@ls build/manual/man

lock: ## pin all Python packages with hashes, as pyproject.toml demands; UPGRADE=1 takes the newest versions
	@ci/lock.sh

clean: ## remove .venv, build and all caches
	@rm -rf .venv build *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache .import_linter_cache
	@rm -f pmxcfs/_{corosync,libfuse}*.so pmxcfs/_{corosync,libfuse}.c pmxcfs/_{corosync,libfuse}*.o
	@find pmxcfs lab tests bench -name __pycache__ -type d -prune -exec rm -rf {} +

### Further tests that CI runs

test-all: compile ## the rest of the tests, in less than twenty minutes (the longest lab tests are in make e2e)
	@$(PYTEST) -m 'not everyday' $(filter-out tests/e2e,$(TEST_LEVELS)) $(ARGS) $(NONE_CHOSEN) || $(OVERDUE)
	@$(PYTEST_COMPILED) -m 'not everyday' $(filter tests/e2e,$(TEST_LEVELS)) $(ARGS) $(NONE_CHOSEN) || $(OVERDUE)

# A machine for each binding, both at once. The bytecode comes first, since an emulated processor would need minutes for it.
test-kernels: setup ## the tests of the mount under Debian's kernels in qemu, under ten minutes each: KERNELS='6.1 6.12 newest' TURNS=20
	@$(BIN)/python -m compileall -q pmxcfs lab/pmxcfs_lab && $(BIN)/pytest -q --collect-only $(MOUNT_TESTS) >/dev/null
	@for kernel in $(KERNELS); do printf '%s\n' 'not pyfuse3' pyfuse3 | xargs -P 2 -I CHOICE \
	    ci/kernels.sh $$kernel env TURNS=$(or $(TURNS),20) $(BIN)/pytest -q --require=root,fuse,corosync \
	    -m everyday -k CHOICE $(MOUNT_TESTS) $(ARGS) || exit; done

test-machines: setup ## on machines with systemd: the lab's own tests, an Ansible playbook, the manual's main recipes and an upgrade
	@ci/want.sh --packages mmdebstrap debian-archive-keyring openssh-client
	@cd examples/ansible && ../../$(BIN)/pytest -p no:cacheprovider --pmxcfs-evidence=$(CURDIR)/build/evidence
	@$(BIN)/pytest --require=root,fuse,corosync --thorough -m thorough tests/e2e/test_machines.py tests/e2e/test_host.py
	@$(BIN)/pytest -v --require=root,fuse -m essential tests/package \
	    --release $(or $(RELEASE),$$(. /etc/os-release && echo $$VERSION_CODENAME)) $(ARGS)

bare-test-quick: setup ## the part of it that CI runs: make lab-up and make deb on Debian 12. The package stays in build/deb
	@$(BARE_TOOLS) && RELEASE=$(or $(RELEASE),bookworm) $(BIN)/pytest -v --require=root,fuse tests/bare -k 'make_lab_up or make_deb'

e2e-containers: setup ## the part of make e2e PROVIDER=docker that CI runs
	@PROVIDER=docker ci/docker.sh run $(BIN)/pytest --require=root,fuse,corosync \
	    $(patsubst %,tests/e2e/test_%.py,cluster lab locks) $(ARGS)

example: setup ## install our wheel outside the checkout, and run examples/ and the README's test with its pytest plugin
	@ci/example.sh $(ARGS)

report-test: setup ## the lab's report in a headless Chromium (installs it on Debian)
	@ci/want.sh chromedriver chromium chromium-driver fonts-dejavu-core && $(BIN)/pytest --require=chromium tests/report $(ARGS)

alerts-test: ## test the alerts for Prometheus (downloads promtool on Debian)
	@ci/alerts.sh

vagrant-validate: ## check lab/Vagrantfile for 3, 4 and 5 nodes (installs vagrant on Debian)
	@ci/want.sh vagrant vagrant
	@cd lab && for nodes in 3 4 5; do NODES=$$nodes VAGRANT_CHECKPOINT_DISABLE=1 vagrant validate --ignore-provider || exit; done

### Long tests on real parts

e2e: setup ## all tests of the lab; PROVIDER=docker runs them in containers (ARGS='-k isolated')
	@$(if $(ENGINE),$(ENGINE) run) $(BIN)/pytest --require=root,fuse,corosync --thorough tests/e2e $(ARGS)

mixed: setup ## all scenarios in clusters with the C daemon: PMXCFS_REFERENCE=path (ARGS='-k isolated'), 40 minutes
	@ci/mixed.sh $(ARGS)

test-pve: setup ## Proxmox's own programs on clusters of this daemon, of the C daemon (PMXCFS_REFERENCE) and of both: PVE_PERL_LIB=path. API clients: PVE_IMAGE=image PVE_COLLECTION=path
	@ci/want.sh mmdebstrap mmdebstrap
	@$(BIN)/pytest -v --require=root,fuse,corosync tests/pve $(ARGS)

deb-test: setup ## build the packages, and test them on new machines with systemd (RELEASE=bookworm)
	@ci/want.sh mmdebstrap mmdebstrap && ci/want.sh lintian lintian
	@$(BIN)/pytest -s --require=root,fuse tests/package $(if $(RELEASE),--release $(RELEASE)) $(ARGS)

BARE_TOOLS := ci/want.sh --packages mmdebstrap debian-archive-keyring slirp4netns
bare-test: setup ## type the manual's commands on new minimal Debians, about two hours: RELEASE=bookworm, ARGS='-k make_install'
	@$(BARE_TOOLS) && ci/docker.sh run $(BIN)/pytest -v --require=root,fuse tests/bare $(ARGS)

vagrant-test: setup ## real Vagrant and libvirt, with KVM or emulated: quorum loss, rejoin and recovery on three machines
	@ci/libvirt.sh $(BIN)/pytest -v --require=root,libvirt --pmxcfs-provider=vagrant tests/vagrant $(ARGS)

vm-test: vagrant-test ## the same as vagrant-test

test-versions: setup ## a mount and a cluster with each Python, and with the lowest dependencies: VERSIONS='3.11 3.12 3.13 3.14 lowest'
	@VERSIONS='$(VERSIONS)' TEST_LIMIT_S=$(TEST_LIMIT_S) ci/versions.sh $(ARGS)

diagnosis: setup ## compare status, explain, metrics and alerts with real writes, under every fault and in the recovery recipes
	@$(BIN)/pytest --require=root,fuse,corosync --thorough $(patsubst %,tests/e2e/test_%.py,diagnosis recipes edit_confirmations) $(ARGS)

staleness: setup ## take turns under a lock, and read while all nodes write: nobody may read replaced content: TURNS=2000 SEED=1 READS=200000
	@TURNS=$(or $(TURNS),2000) SEED=$(SEED) STALENESS_READS=$(or $(READS),200000) \
	    $(BIN)/pytest -s --require=root,fuse,corosync tests/e2e/test_turns.py tests/e2e/test_staleness.py

### Random searches

test-random: setup ## the property-based tests with new examples, until one fails: MINUTES=30 SEED=1
	@MINUTES='$(MINUTES)' SEED='$(SEED)' ci/random.sh $(ARGS)

sim: setup ## long runs of the simulator, also with power failures and of the status: SEED=1 STEPS=100000 NODES=5
	@$(BIN)/python -m tests.sim.soak $(SIM_OPTIONS)
	@$(BIN)/python -m tests.sim.restarts $(SIM_OPTIONS)
	@$(BIN)/python -m tests.sim.durable_soak $(SIM_OPTIONS)
	@$(BIN)/python -m tests.sim.status_soak $(SIM_OPTIONS)
	@$(BIN)/python -m tests.sim.disk_soak $(if $(SEED),--seed $(SEED))

sim-programs: setup ## random programs for the simulator, shortened if one fails: SEED=1 EXAMPLES=1000
	@$(BIN)/python -m tests.sim.soak --world-steps 50 --steps $$((50 * $(or $(EXAMPLES),200))) $(if $(SEED),--seed $(SEED))

soak: compile ## random faults on a lab of five nodes for a long time: MINUTES=60 SEED=7 NODES=5, ARGS='--binary /path/to/pmxcfs'
	@$(COMPILED)/pmxcfs-lab run --minutes $(or $(MINUTES),60) $(if $(SEED),--seed $(SEED)) \
	    --nodes $(if $(filter command environment,$(word 1,$(origin NODES))),$(NODES),5) $(ARGS)

soak-mount: setup ## random operations on a mount, compared with files in memory: SEED=1 OPERATIONS=100000
	@$(BIN)/python -m tests.fuse.soak_alone $(if $(SEED),--seed $(SEED)) $(if $(OPERATIONS),--ops $(OPERATIONS))

undo-model: setup ## random edits with real tools on three nodes, then undo --since: ARGS='--seed 1 --rounds 250'
	@$(BIN)/python -m tests.e2e.undo_model $(ARGS)

### Tests of the tests

sim-selftest: setup ## plant bugs in the simulator, and show which check finds each
	@$(BIN)/python -m tests.sim.selftest
	@$(BIN)/python -m tests.sim.planted.disk

run-selftest: setup ## plant a bug for each invariant of the lab's runs, which must find it, in eight minutes
	@for bug in $(or $(ARGS),$$($(BIN)/python -m pmxcfs_lab.runs.planted)); do \
	    $(BIN)/pmxcfs-lab run --seed 1 --plant $$bug || { echo "not found: $$bug"; exit 1; }; done

mutants: setup ## change the code bit by bit, and expect a test to fail each time: MUTANTS=200 SEED=1 MODULES='pmxcfs/tree/*'
	@MUTANTS='$(MUTANTS)' SEED='$(SEED)' MODULES='$(MODULES)' WORKERS='$(WORKERS)' nice ci/mutants.sh

### Benchmarks

bench: compile ## operations and IPC requests per second, compared with the C daemon (PMXCFS_REFERENCE)
	@$(COMPILED)/python -m bench.fs $(ARGS)
	@[ -z "$$PMXCFS_REFERENCE" ] || $(COMPILED)/python -m bench.ipc

bench-ping-pong: compile ## changes per second, compared with messages of corosync alone, and with the C daemon (PMXCFS_REFERENCE)
	@$(COMPILED)/python -m bench.ping_pong $(ARGS)

bench-life: compile ## starting, joining, memory and idling, compared with the C daemon (PMXCFS_REFERENCE): ARGS='--turns 1'
	@$(COMPILED)/python -m bench.life $(ARGS)

bench-day: compile ## an ordinary day's load at 1 and 20 times its speed, beside the C daemon (PMXCFS_REFERENCE): ARGS='--minutes 5'
	@$(COMPILED)/python -m bench.day $(ARGS)

bench-pvestatd: compile ## CPU time under Proxmox's pvestatd (PVE_PERL_LIB), beside the C daemon (PMXCFS_REFERENCE): ARGS='--guests 100'
	@$(COMPILED)/python -m bench.pvestatd $(ARGS)

bench-restarts: setup ## what restarts, crashes and upgrades cost programs, idle and busy, beside the C daemon (PVE_IMAGE): DEB=file ARGS='--busy 20'
	@$(BIN)/python -m bench.restarts "$(or $(DEB),$$(packaging/build-deb.sh | tail -n 1))" $(ARGS)

bench-growth: compile ## latencies with 100 to 100 000 files and with 3 to 9 nodes: ARGS='--nodes-max 5'
	@$(COMPILED)/python -m bench.growth $(ARGS)

bench-history: compile ## what the history costs in a burst of saves: ARGS='--turns 5 --writes 2000 --nodes 3'
	@$(COMPILED)/python -m bench.history $(ARGS)

bench-check: compile ## whether a ratio to the C daemon (PMXCFS_REFERENCE) is worse than recorded
	@mkdir -p build && $(COMPILED)/python -m bench.fs --out build/figures.json $(ARGS) && \
	    $(COMPILED)/python -m bench.check build/figures.json

long-run: compile ## three nodes under typical load, at higher speed, to see whether anything grows: MINUTES=60 SPEED=20 (ARGS='--svg FILE')
	@$(COMPILED)/python -m bench.long_run $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SPEED),--speed $(SPEED)) $(ARGS)
