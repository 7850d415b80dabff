# yaml-language-server: $schema=../../lab/lab-file.schema.json
nodes: [pve1, pve2, pve3]
guests: 6

run:
  about: pve3 is cut off, loses quorum and refuses changes. The other two go on.
  seconds: 20
  traffic: [updates, reads, locks, guests]
  faults:
    - {at_s: 4, for_s: 8, fault: isolate node=pve3}
