"""Decides which of the versions that a command proposes are written. This package is pure.

A *unit* is a guest's file, an entry of a file with entries, or any other file. ``restore``,
``undo``, ``merge``, ``restore --revert`` and ``move-node`` only propose versions of units, so one
history gets the same objections from each of them.

- ``settle`` runs the result check, holds back each version that offends, and repeats.
- ``understood`` says which units may be replaced although the operator has not named them.
- ``substitutes`` tells a revision that can replace a lost unit from the remnant of an accident.
- ``vmids`` finds when a VMID has passed to another guest, for ``pve.succession``.
- ``consents`` finds the next command, by planning it.

Source: docs/restore-rules.md.
"""
