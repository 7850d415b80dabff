# Runs the stages of .ci/run side by side, for each change. See CONTRIBUTING.md, "Continuous integration".
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        stage: [bare, checks, containers, e2e, lab, machines, package, tests]
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the version and the upgrade tests need the history
          persist-credentials: false
      - name: Allow user namespaces, for the tests of a lab without root
        run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
      # Not a job container: that would get the runner's Docker socket, and the tests need an engine with their own files.
      # The options are for namespaces, mounts and /dev/fuse, orphaned daemons, and the ring buffers of many IPC clients.
      # The tests mount overlays, whose upper layers cannot be on the container's own overlay.
      - name: Run the stage as root on Debian
        run: |
          docker run --rm --privileged --init --shm-size=2g -v "$PWD:/pmxcfs" -w /pmxcfs \
            -v /tmp -v /var/tmp -v /var/cache/pmxcfs-lab -v /var/lib/pmxcfs-lab -v /var/lib/docker debian:bookworm sh -ec '
              apt-get -q update
              apt-get -q -y --no-install-recommends install ca-certificates git make
              git config --system --add safe.directory "*"
              lab/container/nest-cgroups.sh
              exec .ci/run ${{ matrix.stage }}'
      - name: Make the results readable
        if: ${{ !cancelled() }}
        run: sudo chown -R "$USER" .
      - name: Keep the logs and databases of failed tests
        if: ${{ !cancelled() }}  # a run that has repeated a test can pass
        uses: actions/upload-artifact@v7
        with:
          name: evidence-${{ matrix.stage }}
          path: |
            build/evidence
            build/log
            build/bare/log
