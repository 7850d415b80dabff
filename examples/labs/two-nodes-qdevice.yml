# yaml-language-server: $schema=../../lab/lab-file.schema.json
nodes: [pve1, pve2]
corosync:
  qdevice: true

run:
  about: pve2 crashes. With the vote of the QDevice, pve1 stays writable.
  seconds: 24
  traffic: [updates, reads]
  faults:
    - {at_s: 4, for_s: 12, fault: kill node=pve2}
