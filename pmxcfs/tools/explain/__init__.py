"""Diagnoses a node, for ``pmxcfs-ctl status``, ``explain`` and ``preflight``.

The ``*_probes`` modules look at the host, and ``explain.gather`` puts what they saw into one value,
``Facts``. A rule, in a ``*_findings`` module, is a pure function from that value to ``Advice``.
``explain.RULES`` lists all rules in order. ``no_answer`` does the same if the daemon is silent, and
``takeover_findings`` before it is replaced.

A rule names a cause only if this node has observed it. Otherwise it gives the facts and the checks.
To add one, stage its emergency in ``tests/e2e/diagnosis/emergencies.py``, which records the facts
for the unit tests.
"""
