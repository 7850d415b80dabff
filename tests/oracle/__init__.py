"""Tests restore and undo on histories that Proxmox's own programs have made.

    histories.py   draws a history from guest_steps.py, cluster_steps.py and foreign_steps.py
    worker.pl      runs Proxmox's API, over the storages of Mocks.pm and Vendor.pm
    accidents.py   adds an accident, and the commands that an operator would type to repair it
    replay.py      writes a recorded history into a new /etc/pve, and runs the real commands
    facts.py       reads a tree as units, disks, logins and references
    judge.py       compares the tree after the repair with the one just before the accident
    verdicts.py    checks that the output is honest, that restore and undo agree, and explain

Nothing here imports the product's parsers or its table of Proxmox's files, whose blind spots it is
meant to find. CONTRIBUTING.md describes the method and its limits.
"""
