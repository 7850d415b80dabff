# yaml-language-server: $schema=../../lab/lab-file.schema.json
nodes: [pve1, pve2, pve3]
guests: 6

run:
  about: pve3 crashes while the others write. It returns, and gets all that it has missed.
  seconds: 14
  traffic: [deposits, updates, reads]
  faults:
    - {at_s: 4, for_s: 4, fault: kill node=pve3}
