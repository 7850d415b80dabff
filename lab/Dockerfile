# A node of the lab: corosync and pmxcfs, without systemd. Build context: the repository's root.
#
# Works with the classic builder and with BuildKit. lab/build-image.sh chooses BASE and, where no package
# index can be reached from inside a build, puts ready-made wheels into lab/wheelhouse first.
ARG BASE=debian:bookworm-slim

FROM ${BASE} AS runtime
ENV LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive
COPY lab/image-packages.txt /tmp/image-packages.txt
RUN packages=$(sed -e 's/#.*//' /tmp/image-packages.txt) \
    && if ! dpkg-query -W $packages >/dev/null 2>&1; then \
        apt-get -q update && apt-get -q -y --no-install-recommends install $packages \
        && rm -rf /var/lib/apt/lists/*; \
    fi \
    && rm -f /etc/corosync/corosync.conf /tmp/image-packages.txt

# Wheels: those of the host if it brought any, else built here. Nothing of this stage is in the image.
FROM runtime AS wheels
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
COPY lab/wheelhouse /wheels
COPY LICENSE README.md pyproject.toml setup.py /src/
COPY ci/locked /src/ci/locked
COPY pmxcfs /src/pmxcfs
COPY lab/pmxcfs_lab /src/lab/pmxcfs_lab
RUN if ! ls /wheels/pmxcfs/*.whl >/dev/null 2>&1; then \
        apt-get -q update && apt-get -q -y --no-install-recommends install gcc libc6-dev libcmap-dev \
            libcpg-dev libfuse3-dev libqb-dev libquorum-dev librrd-dev pkg-config python3-dev \
        && python3 -m venv /tmp/venv && rm -f /wheels/dependencies/*.whl \
        && /tmp/venv/bin/pip install -q --no-deps --require-hashes -r /src/ci/locked/build.txt \
        && /tmp/venv/bin/pip wheel --progress-bar off --no-deps --no-build-isolation --require-hashes \
            -r /src/ci/locked/daemon.txt -w /wheels/dependencies \
        && /tmp/venv/bin/pip wheel --no-build-isolation --no-deps -w /wheels/pmxcfs /src; \
    fi

FROM runtime
COPY --from=wheels /wheels/dependencies /wheels/dependencies
RUN python3 -m venv /opt/pmxcfs \
    && /opt/pmxcfs/bin/pip install -q --no-index --no-deps /wheels/dependencies/*.whl
COPY --from=wheels /wheels/pmxcfs /wheels/pmxcfs
RUN /opt/pmxcfs/bin/pip install -q --no-index --no-deps /wheels/pmxcfs/*.whl
ENV PATH=/run/lab/bin:/opt/pmxcfs/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
HEALTHCHECK --interval=2s --timeout=5s --start-period=20s CMD ["grep", "-q", "\"quorate\": 1", "/etc/pve/.members"]
STOPSIGNAL SIGTERM
CMD ["python3", "-m", "pmxcfs_lab.node.agent"]
