"""The one way in which a command changes /etc/pve.

A command gathers facts, runs its guards, and gets a plan from a function in ``plans``. The rest is
shared::

    show -> ask -> keep a restore point -> plan again -> lock -> write -> fsync -> verify -> report

``procedure.carry_out`` is that whole line. ``dialogue`` shows and asks, and ``run.execute`` goes
from the second plan to the verification. ``undo``, ``merge`` and ``cluster``, which report in their
own ways, call these two directly. For a plan that replaces the database, ``replacement`` takes
the place of ``run``.

A plan is always made from the present state, so an interrupted command resumes without a record.

tests/e2e/tools/test_contract.py holds every command to these steps.
"""
