"""Tests restore and undo on histories that Proxmox's own programs have made.

    histories.py   Proxmox's API draws a history: its steps, a backup, and the truth at the end
    accidents.py   adds an accident, and the commands that an operator would type to repair it
    replay.py      writes a recorded history into a new /etc/pve, and runs the real commands
    facts.py       reads a tree as single facts, and finds its defects
    judge.py       compares the facts after the repair with those just before the accident

Nothing here imports the product's parsers or its table of Proxmox's files, whose blind spots it is
meant to find. docs/testing.md describes the method and its limits.
"""
