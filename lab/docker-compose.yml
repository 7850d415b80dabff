# A cluster of corosync and pmxcfs in containers: three nodes, or four or five.
#
#   docker compose up                          three nodes; `down` removes them and their data
#   docker compose --profile n5 up             five (n4: four); `down` needs the same profile
#   docker compose exec node1 ls -l /etc/pve
#
# Also read by docker-compose 1.29 (Debian 12: `docker-compose up`). Several clusters side by side: give each
# a project name and a network, `SUBNET=10.97.7 docker compose -p seven up`. Where no registry is to be reached,
# run ./build-image.sh first: it makes the same image from this machine's packages.
# More rights than these: -f docker-compose.yml -f docker-compose.privileged.yml

x-node: &node
  image: ${IMAGE:-pmxcfs-lab}
  init: true
  cap_add: [SYS_ADMIN, NET_ADMIN, IPC_LOCK, SYS_NICE, SYS_PTRACE]  # mount, drop packets, lock memory, realtime, faults at a call
  devices: [/dev/fuse]
  security_opt: ["seccomp:unconfined", "apparmor:unconfined"]
  shm_size: 256m  # corosync's and libqb's ring buffers
  tmpfs: ["/run:exec"]  # systemctl's stand-in is there
  stop_grace_period: 30s
  environment:
    CLUSTER: ${CLUSTER:-lab}
    COMPOSE_PROFILES: ${COMPOSE_PROFILES:-}
    SUBNET: ${SUBNET:-10.97.0}

services:
  node1:
    <<: *node
    build:
      context: ..
      dockerfile: lab/Dockerfile
      target: node
      args:
        BASE: ${BASE:-debian:bookworm-slim}
        PIP_INDEX_URL:
        PIP_EXTRA_INDEX_URL:
        PIP_TRUSTED_HOST:
    hostname: node1
    networks: {ring: {ipv4_address: "${SUBNET:-10.97.0}.1"}}
  node2:
    <<: *node
    hostname: node2
    pull_policy: never  # node1 builds the image
    networks: {ring: {ipv4_address: "${SUBNET:-10.97.0}.2"}}
  node3:
    <<: *node
    hostname: node3
    pull_policy: never
    networks: {ring: {ipv4_address: "${SUBNET:-10.97.0}.3"}}
  node4:
    <<: *node
    hostname: node4
    pull_policy: never
    profiles: [n4, n5]
    networks: {ring: {ipv4_address: "${SUBNET:-10.97.0}.4"}}
  node5:
    <<: *node
    hostname: node5
    pull_policy: never
    profiles: [n5]
    networks: {ring: {ipv4_address: "${SUBNET:-10.97.0}.5"}}

networks:
  ring:
    internal: true
    ipam:
      config:
        - subnet: ${SUBNET:-10.97.0}.0/24
          gateway: ${SUBNET:-10.97.0}.254
