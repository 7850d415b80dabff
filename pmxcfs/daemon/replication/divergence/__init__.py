"""Detects whether and where this node's tree has diverged from the one that replaces it.

- ``detector.py``: decides whether the local tree must be saved for a merge. Start reading there.
- ``lineage.py``: a tree's version history, and where two such histories diverge

How diverged trees are saved and merged is described in ``pmxcfs/core/storage/kept/__init__.py``.
"""
