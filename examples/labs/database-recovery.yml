# yaml-language-server: $schema=../../lab/lab-file.schema.json
nodes: [pve1, pve2, pve3]
guests: 6

run:
  about: pve3's database is damaged, so its daemon refuses to start. It recovers from its peers.
  seconds: 18
  traffic: [deposits, updates, reads]
  faults:
    - {at_s: 4, for_s: 5, fault: damaged_database node=pve3 how=bad_page}
