# `make help-all` lists all targets. Each target installs its own dependencies.
#
# This file only names things: the logic is in scripts, which get make's variables in their environment.
# It keeps to POSIX sh and GNU make 3.81, for hosts that only have a container engine.

SHELL := $(or $(wildcard /bin/bash),/bin/sh)
# After `sudo make` in a user's checkout, the generated files must belong to that user.
ifeq ($(MAKELEVEL) $(shell [ -O . ] || id -u),0 0)
SHELL := $(or $(wildcard dependencies/ownership.sh),$(SHELL))
endif
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory
.NOTPARALLEL:

LAB ?= lab
NODE ?= 1
CMD ?= exec bash
# These are common names, so they are only taken from the command line, not from the environment.
IMAGE =
FILE =
FOLDERS =
PACKAGES =
SOURCES =
DEB =
TAG =
MERGE =
BINDINGS =
PARTS =
SUITE =
# Without bytecode a daemon takes twice as long to start.
unexport PYTHONDONTWRITEBYTECODE

BIN := .venv/bin
# A virtual environment with a compiled pmxcfs, for benchmarks and the lab's tests.
COMPILED := build/compiled/bin
PMXCFS_LAB := ./pmxcfs-lab --lab $(LAB)
RUN_SUITE = ci/suite.sh $@ $(ARGS)
BROWSER := dependencies/apt-install.sh chromedriver chromium chromium-driver fonts-dejavu-core
quoted = '$(subst ','\'',$(1))'

# The parts of Proxmox VE that the long suites need, see CONTRIBUTING.md. A variable that is set takes precedence.
ifeq ($(MAKELEVEL) $(origin OUTSIDE),0 command line)
$(if $(wildcard $(OUTSIDE)/.),,$(error OUTSIDE=$(OUTSIDE) is not a folder))
endif
outside = $(if $(and $(OUTSIDE),$(wildcard $(OUTSIDE)/$(2))),$(eval export $(1) ?= $(realpath $(wildcard $(OUTSIDE)/$(2)))))
$(call outside,PMXCFS_REFERENCE,pmxcfs)
$(call outside,PVE_PERL_LIB,perl)
$(call outside,PVE_PACKAGES,packages)
$(call outside,PVE_COLLECTION,collection)
$(call outside,PVE_IMAGE,image)
$(call outside,PVE_HA_IMAGE,ha-image)

# All targets that `make help-all` lists are phony.
.PHONY: lab-setup lab-provider $(shell sed -n 's/^\([a-z0-9-]*\):.*\#\#.*/\1/p' $(firstword $(MAKEFILE_LIST)))

### Everyday

lab-up: lab-provider ## start a cluster: FILE=lab.yml, or NODES=3 (1 to 32), LAB=name for a second lab, CRYPTO=on TOKEN=1000 LINKS=2 QDEVICE=1 SWITCH=1 DISK=1 FOLDERS=1, IMAGE=debian or a root directory for whole machines, PROVIDER=docker or vagrant
	@lab/targets.sh up

lab-exec: lab-setup ## run a command on a node: NODE=2 CMD='ls /etc/pve >/tmp/list'
	@$(PMXCFS_LAB) exec $(NODE) -- sh -c $(call quoted,$(value CMD))

lab-status: lab-setup ## show a table of the nodes: corosync, quorum, sync state, tree version
	@$(PMXCFS_LAB) status

lab-down: ## stop the cluster and delete its data
	@lab/targets.sh down

test: ## run a selection of tests from all levels, including a mount and a cluster, in about five minutes; ARGS='-k lock' filters them
	@ci/test.sh $(ARGS)

check: setup ## run ruff, mypy --strict, shellcheck and the import layer check, in about a minute
	@ci/check.sh

format: ## format the code
	@ci/format.sh

deb: ## build the Debian packages pmxcfs and pmxcfs-tools of the last commit in build/deb, in five minutes: RELEASE=bookworm or trixie (default: this machine's)
	@packaging/build-deb.sh $(RELEASE)

release-check: ## run all suites that a release must pass, in about five hours; it can be stopped and resumed: OUTSIDE=folder, ARGS=--help
	@exec python3 -B ci/release_check.py $(ARGS)

help: ## show the everyday targets
	@ci/help.sh 1

help-all: ## show all targets: more of the lab, installing, long test suites, benchmarks
	@ci/help.sh 99

### The lab

lab-watch: lab-setup ## show the nodes' status live, with the faults and operations of a run, until Ctrl-C
	@$(PMXCFS_LAB) watch

lab-image: ## build an image for machines, with our package: IMAGE=debian RELEASE=trixie PACKAGES='a b' SOURCES='deb URL SUITE main; deb ...' DEB=file (or none)
	@lab/build-machine-image.sh

box: ## build a Vagrant box for libvirt with the last commit's package (or DEB=path) in build/box
	@lab/build-box.sh

engine: ## install and start Docker, for PROVIDER=docker
	@lab/docker-engine.sh start

engine-stop: ## stop Docker, if this checkout started it and no container is running
	@lab/docker-engine.sh stop

lab-provider:
	@lab/targets.sh provider

lab-setup:
	@lab/targets.sh setup

### Building and installing

setup: ## install Debian packages, and build .venv with the C extensions (other targets call it; PYTHON=python3.12)
	@dependencies/setup.sh

compile: setup ## compile pmxcfs with mypyc, in a separate environment: build/compiled/bin/pmxcfs
	@ci/compile.sh

install: ## install commands, manual pages and the service: PREFIX=/usr/local, DESTDIR=, PYTHON=python3 (docs/install.md)
	@packaging/install.sh install

uninstall: ## remove the files of make install, and keep the data
	@packaging/install.sh uninstall

install-tools: ## build the Debian package pmxcfs-tools and install it, as root. This is safe on a Proxmox VE host (docs/install.md)
	@packaging/tools/install-deb.sh

deb-tools: ## build only the Debian package pmxcfs-tools in build/deb, within a minute and without a compiler: RELEASE=bookworm or trixie
	@packaging/tools/build-deb.sh $(RELEASE)

wheel-tools: ## build the wheel of pmxcfs-tools in build/wheel, for pipx or uv, without a compiler
	@packaging/tools/build-wheel.sh build/wheel

dist: ## build the source archive, wheels and both Debian packages as an apt repository in build/dist: SIGNING_KEY=fingerprint, MERGE=the other architecture's build/dist
	@packaging/dist.sh

manual: setup ## build manual pages and completions of all commands in build/manual
	@PYTHONPATH=packaging $(BIN)/python -m manual build/manual pmxcfs pmxcfs-db pmxcfs-ctl pmxcfs-lab
	@ls build/manual/man

site: ## build the manual as a site with search, in build/site. A broken link fails the build
	@packaging/site/build.sh build/site --strict && echo 'Open $(CURDIR)/build/site/index.html'

reference: setup ## generate the pages of docs/reference, the schema of lab files and lab/arguments.txt from the code
	@PMXCFS_LAB_PATIENCE=1 PYTHONPATH=packaging $(BIN)/python -m reference
	@PMXCFS_LAB_PATIENCE=1 $(BIN)/pmxcfs-lab schema >lab/lab-file.schema.json
	@$(BIN)/python -m pmxcfs_lab.cli.argument_rules >lab/arguments.txt

pictures: setup ## remake the manual's pictures of a terminal and of a report, from real labs: ARGS=explain or report
	@$(BROWSER) && $(BIN)/python -m tests.site.pictures $(ARGS)

lock: ## pin all Python packages with hashes, within the ranges of pyproject.toml; UPGRADE=1 takes the newest versions
	@dependencies/lock.sh

clean: ## remove .venv, build and all caches
	@ci/clean.sh

### Further tests that CI runs

test-all: test-slow e2e-compiled ## run the tests that make test leaves out, in under half an hour (the longest lab tests are in make e2e)

test-slow: setup ## run the part of make test-all that needs no lab
	@$(RUN_SUITE)

e2e-compiled: compile ## run the part of make test-all that needs a lab, with the compiled daemon
	@$(RUN_SUITE)

suite: setup ## run a suite that has no target of its own: SUITE=e2e-machines, deb-test-quick, bare-test-quick, e2e-containers, vagrant-validate, diagnosis, staleness, outages or sim-programs. ci/suite.sh describes them
	@ci/suite.sh '$(SUITE)' $(ARGS)

example: setup ## install our wheel outside the checkout, and run examples/ and the README's test with its pytest plugin
	@ci/example.sh $(ARGS)

report-test: setup ## test the lab's HTML report in a headless Chromium (installs it on Debian)
	@$(BROWSER) && $(BIN)/pytest --require=chromium tests/report $(ARGS)

site-test: setup site ## build the manual's site, and test its links, and its search in a headless Chromium
	@$(BROWSER) && $(BIN)/pytest --require=chromium tests/site $(ARGS)

alerts-test: ## test the alerts for Prometheus (downloads promtool on Debian)
	@ci/alerts.sh

### Long integration tests

e2e: setup ## run all end-to-end tests in the lab; PROVIDER=docker runs them in containers (ARGS='-k isolated')
	@$(RUN_SUITE)

mixed: setup ## run all scenarios in mixed clusters with the C daemon: PMXCFS_REFERENCE=path (ARGS='-k isolated'), over an hour
	@ci/mixed.sh $(ARGS)

test-pve: setup ## run Proxmox's own programs on clusters of this daemon, of the C daemon (PMXCFS_REFERENCE) and of both: PVE_PERL_LIB=path. API clients: PVE_IMAGE=image PVE_COLLECTION=path
	@$(RUN_SUITE)

restore-oracle: setup ## test restore and undo against an oracle, on random histories created with Proxmox's API: OUTSIDE=folder SEED=1 HISTORIES=100 DAEMON=python, c or both, NODES=2 for a cluster, CHECKOUT=folder to test another
	@$(BIN)/python -m tests.oracle $(SEED:%=--seed %) $(HISTORIES:%=--histories %) $(DAEMON:%=--daemon %) $(NODES:%=--nodes %) $(CHECKOUT:%=--checkout %) $(ARGS)

deb-test: setup ## build the packages, and test them on new machines with systemd (RELEASE=bookworm)
	@$(RUN_SUITE)

bare-test: setup ## run the manual's commands on fresh minimal Debian systems, about two hours: RELEASE=bookworm, ARGS='-k make_install'
	@$(RUN_SUITE)

container-test: setup ## test the lab in a container: its image, the launcher, jobs for CI, Testcontainers and Podman
	@$(RUN_SUITE)

readme-test: setup ## run the README's commands as each kind of user: root, with sudo, in the group docker, in a dev container: RELEASE=trixie ARGS='-k dev_container'
	@$(RUN_SUITE)

test-kernels: setup ## run the FUSE tests under three of Debian's kernels as User-mode Linux, about five minutes each; in qemu: KERNELS='6.1 6.12 newest'. BINDINGS=pyfuse3 TURNS=20
	@$(RUN_SUITE)

test-nested: setup ## use a nested kernel to run the tests that the last make test skipped for lack of privileges
	@$(RUN_SUITE)

test-zfs: setup ## run the storage tests, the operator model and faults of a pool on real ZFS in qemu, in about an hour; the first run also compiles ZFS: PARTS='reset pools space storage model'
	@ci/zfs.sh

test-arm64: setup ## build and test the last commit in an emulated Debian 13 for arm64; it can be stopped and resumed: PARTS='setup golden mount lab deb install exchange compiled'
	@ci/arm64/run.sh

vagrant-test: setup ## test with Vagrant and libvirt, with KVM or emulated: quorum loss, rejoin and recovery on three machines
	@$(RUN_SUITE)

test-versions: setup ## test a mount and a cluster with each Python version, and with the lowest dependencies: VERSIONS='3.11 3.12 3.13 3.14 lowest'
	@ci/versions.sh $(ARGS)

### Randomized tests

test-random: setup ## run the property-based tests with new examples, until one fails: MINUTES=30 SEED=1
	@ci/random.sh $(ARGS)

sim: setup ## run long simulations of replication, restarts, power failures, status, disk faults and liveness: SEED=1 STEPS=100000 NODES=5
	@$(RUN_SUITE)

soak: compile ## inject random faults into a lab of five nodes for a long time: MINUTES=60 SEED=7 NODES=5, ARGS='--binary /path/to/pmxcfs'
	@$(COMPILED)/pmxcfs-lab run --minutes $(or $(MINUTES),60) --nodes $(or $(NODES),5) $(SEED:%=--seed %) $(ARGS)

races: setup ## let programs race on a mount and on two nodes, and check each result against a model: ROUNDS=2000 SEED=1
	@$(RUN_SUITE)

soak-mount: setup ## run random operations on a mount, and compare it with an in-memory model: SEED=1 OPERATIONS=100000
	@$(BIN)/python -m tests.fuse.consistency.soak_alone $(SEED:%=--seed %) $(OPERATIONS:%=--ops %)

operator-model: setup ## crash real daemons of several releases, restore, delete and downgrade at random, and check that nothing is lost: SEED=1 ROUNDS=200
	@$(BIN)/python -m tests.fuse.storage.operator_model $(SEED:%=--seed %) --rounds $(or $(ROUNDS),200) $(ARGS)

space-sweep: setup ## test small changes with 0 to 16 MiB free on ext4, XFS and btrfs, compared with the C daemon (PMXCFS_REFERENCE): ARGS='--free-kib 512'
	@$(BIN)/python -m tests.fuse.storage.space_sweep $(ARGS)

undo-model: setup ## make random edits with real tools on three nodes, then check undo --since: ARGS='--seed 1 --rounds 250'
	@$(BIN)/python -m tests.e2e.tools.undo_model $(ARGS)

### Checking the tests and workflows

lint-workflows: ## check the GitHub workflows with actionlint (micromamba fetches it if it is missing)
	@ci/workflows.sh

sim-selftest: setup ## inject deliberate bugs into the simulator, and show which check detects each
	@$(BIN)/python -m tests.sim.selftest
	@$(BIN)/python -m tests.sim.planted.disk
	@$(BIN)/pytest -v tests/sim/test_live.py -k planted

run-selftest: setup ## inject a deliberate bug for each invariant of the lab's runs, and check that it is detected, in eight minutes
	@$(RUN_SUITE)

coverage: setup ## measure branch coverage, also in daemons and commands, and write an HTML report to build/coverage: ARGS='tests/fuse' (default: the tier quick)
	@ci/coverage.sh $(ARGS)

mutants: setup ## run mutation tests: each small change of the code must fail a test: MUTANTS=200 SEED=1 MODULES='pmxcfs/core/tree/*'
	@nice ci/mutants.sh

### Benchmarks

figures: compile ## benchmark both daemons (PMXCFS_REFERENCE, PVE_PERL_LIB), and update docs/performance.md and the README: ARGS='--only calls'
	@$(COMPILED)/python -m bench.figures $(ARGS)

bench: compile ## the time of operations on the mount, compared with the C daemon (PMXCFS_REFERENCE)
	@$(COMPILED)/python -m bench.fs $(ARGS)

bench-ping-pong: compile ## changes per second, compared with corosync's raw message rate, and with the C daemon (PMXCFS_REFERENCE)
	@$(COMPILED)/python -m bench.ping_pong $(ARGS)

bench-writers: compile ## run randomly chosen write workloads in mixed clusters, and compare each with a cluster of C daemons (PMXCFS_REFERENCE, PVE_PERL_LIB), in half an hour: ARGS='sed 1 2'
	@$(COMPILED)/python -m bench.writers $(ARGS)

bench-life: compile ## startup time, join time, memory and idle load, compared with the C daemon (PMXCFS_REFERENCE): ARGS='--turns 1'
	@$(COMPILED)/python -m bench.life $(ARGS)

bench-day: compile ## a typical day's load at normal and 20-fold speed, compared with the C daemon (PMXCFS_REFERENCE): ARGS='--minutes 5'
	@$(COMPILED)/python -m bench.day $(ARGS)

bench-large: compile ## 16 nodes with 5 008 guests, and the metrics of 20 000, compared with the C daemon (PMXCFS_REFERENCE): ARGS='--turns 1'
	@$(COMPILED)/python -m bench.large $(ARGS)

bench-calls: compile ## the times of Proxmox's calls (PVE_PERL_LIB), compared with the C daemon (PMXCFS_REFERENCE): ARGS='--guests 100'
	@$(COMPILED)/python -m bench.proxmox $(ARGS)

bench-restarts: setup ## downtime during restarts, crashes and upgrades, on idle and busy hosts, compared with the C daemon (PVE_IMAGE): DEB=file ARGS='--busy 20'
	@$(BIN)/python -m bench.restarts "$(or $(DEB),$$(packaging/build-deb.sh | tail -n 1))" $(ARGS)

bench-slow-restarts: compile ## downtime during a restart on slow disks, compared with the C daemon (PMXCFS_REFERENCE): ARGS='--sync-s 1'
	@$(COMPILED)/python -m bench.slow_restarts $(ARGS)

bench-growth: compile ## latencies with 100 to 100 000 files and with 3 to 9 nodes: ARGS='--nodes-max 5'
	@$(COMPILED)/python -m bench.growth $(ARGS)

bench-history: compile ## overhead of the history during a burst of writes: ARGS='--turns 5 --writes 2000 --nodes 3'
	@$(COMPILED)/python -m bench.history $(ARGS)

bench-check: compile ## fail if the mount or Proxmox's calls (PVE_PERL_LIB) are 25 % slower than in the last release
	@$(COMPILED)/python -m bench.check $(ARGS)

long-run: compile ## run a long accelerated workload to detect resource leaks: MINUTES=60 SPEED=20, or ARGS='--nodes 1 --changes 2000000'
	@$(COMPILED)/python -m bench.long_run $(MINUTES:%=--minutes %) $(SPEED:%=--speed %) $(ARGS)
