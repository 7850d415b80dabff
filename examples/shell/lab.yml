# yaml-language-server: $schema=../../lab/lab-file.schema.json
nodes: [pve1, pve2, pve3]
folders: true
files:
  datacenter.cfg: |
    keyboard: en-us
