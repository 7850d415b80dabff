# yaml-language-server: $schema=../../lab/lab-file.schema.json
nodes:
  - pve1
  - name: pve2
    binary: ${PMXCFS_REFERENCE}  # the path of the C daemon
  - pve3
guests: 6

run:
  about: pve2 runs the C daemon. Each kind of daemon restarts once, and syncs from the other.
  seconds: 22
  traffic: [updates, reads, locks]
  faults:
    - {at_s: 4, for_s: 3, fault: stop node=pve2 service=pmxcfs}
    - {at_s: 12, for_s: 3, fault: stop node=pve1 service=pmxcfs}
