"""Detects whether and where this node's tree has diverged from the one that replaces it.

- ``detector.py``: decides whether the tree is kept, and finds the fork. Start reading there.
- ``lineage.py``: the eras that led to a tree, and the fork of two lineages
- ``absences.py``: the version at which each absent node left

The overview of kept trees and merge bases is in ``pmxcfs/storage/kept/__init__.py``.
"""
