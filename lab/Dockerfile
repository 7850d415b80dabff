# The lab's images, for the classic builder, BuildKit and Podman. In the repository's root:
#
#   docker build -f lab/Dockerfile --target lab -t pmxcfs-lab:full .
#
# lab    the whole lab in one container: see docs/lab-runtimes.md
# node   one node of docker-compose.yml: corosync and pmxcfs, without systemd. This is the default.
# tests  what `make test` needs
#
# Each target gets our Python sources last, so a change to them rebuilds in seconds.
ARG BASE=debian:bookworm-slim

FROM ${BASE} AS runtime
ENV LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive \
    PIP_CERT=/etc/ssl/certs/ca-certificates.crt PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PATH=/run/lab/bin:/opt/pmxcfs/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
COPY lab/image-packages.txt /tmp/
RUN apt-get -q update && apt-get -q -y --no-install-recommends install $(sed 's/#.*//' /tmp/image-packages.txt) \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/archives/*.deb /etc/corosync/corosync.conf /tmp/image-packages.txt

FROM runtime AS dependencies
RUN apt-get -q update && apt-get -q -y --no-install-recommends install gcc libc6-dev libcmap-dev libcpg-dev \
    libfuse3-dev libqb-dev libquorum-dev librrd-dev pkg-config python3-dev
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
COPY dependencies/locked/build.txt dependencies/locked/daemon.txt /locked/
# Optimizing pyfuse3 would take a minute, and its code is a small part of a request.
RUN python3 -m venv /opt/pmxcfs \
    && pip install -q --no-compile --no-deps --require-hashes --target /build-tools -r /locked/build.txt \
    && CFLAGS='-O0 -g0' PYTHONPATH=/build-tools pip install -q --ignore-installed --no-deps --no-build-isolation \
        --require-hashes -r /locked/daemon.txt

# Our commands and C extensions, as an editable installation that is collected in /own.
FROM dependencies AS build
WORKDIR /opt/pmxcfs/src
COPY LICENSE pyproject.toml setup.py ./
COPY pmxcfs/__init__.py pmxcfs/
COPY pmxcfs/daemon/corosync/ffi_build.py pmxcfs/daemon/corosync/
COPY pmxcfs/daemon/ipc/relay.c pmxcfs/daemon/ipc/
COPY pmxcfs/daemon/storage/sigbus.c pmxcfs/daemon/storage/
COPY pmxcfs/daemon/fuse/ffi_build.py pmxcfs/daemon/fuse/*.c pmxcfs/daemon/fuse/
RUN mkdir -p lab/pmxcfs_lab && touch README.md pmxcfs/daemon/__init__.py lab/pmxcfs_lab/__init__.py \
    && CFLAGS='-O1 -g0' PYTHONPATH=/build-tools pip install -q --no-deps --no-build-isolation --prefix /own -e . \
    && mkdir -p /own/src/pmxcfs/daemon && cp pmxcfs/daemon/*.so /own/src/pmxcfs/daemon && cp LICENSE /own/src
COPY pmxcfs /own/src/pmxcfs
COPY lab/pmxcfs_lab /own/src/lab/pmxcfs_lab
ARG VERSION
ARG REVISION=unknown
RUN if [ -n "$VERSION" ]; then \
        printf 'VERSION = "%s"\nREVISION = "%s"\n' "$VERSION" "$REVISION" >/own/src/pmxcfs/_revision.py; \
    fi \
    && python3 -m compileall -q -j 0 /own/src && chmod -R a+rX /own

FROM runtime AS installed
COPY --from=dependencies /opt/pmxcfs /opt/pmxcfs

FROM installed AS node
COPY --from=build /own /opt/pmxcfs
COPY lab/wait-for-quorum /usr/local/bin/
HEALTHCHECK --interval=2s --timeout=5s --start-period=20s CMD ["grep", "-q", "\"quorate\": 1", "/etc/pve/.members"]
STOPSIGNAL SIGTERM
CMD ["python3", "-m", "pmxcfs_lab.node.agent"]

FROM installed AS lab
# The lab's quorum device uses no TLS, and an image must not carry a private key.
RUN apt-get -q update && apt-get -q -y --no-install-recommends install bindfs corosync-qdevice corosync-qnetd \
        faketime mount tini \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/archives/*.deb /etc/corosync/qnetd/nssdb
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
COPY dependencies/locked/lab.txt /tmp/
# Only what each command imports gets bytecode.
RUN pip install -q --no-compile --no-deps --require-hashes -r /tmp/lab.txt && rm /tmp/lab.txt \
    && python3 -c 'import jinja2, msgspec, pytest, testinfra, yaml'
COPY --from=build /own /opt/pmxcfs
COPY lab/container/lab-* /usr/local/bin/
ENV PMXCFS_LAB_IN_IMAGE=1
WORKDIR /project
HEALTHCHECK --interval=2s --start-period=120s CMD ["test", "-e", "/dev/shm/lab-is-ready"]
ENTRYPOINT ["tini", "-s", "--", "lab-entrypoint"]
CMD ["up"]

FROM dependencies AS tests
COPY dependencies/apt-packages.txt /tmp/
RUN apt-get -q update && apt-get -q -y --no-install-recommends install git make tini $(sed 's/#.*//' /tmp/apt-packages.txt)
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
COPY dependencies/locked /locked
RUN for list in build lab development; do \
        pip install -q --no-compile --no-deps --no-build-isolation --require-hashes -r /locked/$list.txt || exit; \
    done
COPY --from=build /own /opt/pmxcfs
WORKDIR /opt/pmxcfs/src

FROM node
