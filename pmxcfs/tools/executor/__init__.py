"""The one way in which a command changes /etc/pve.

A command gathers facts, runs its guards, and gets a plan from its planner. The rest is shared::

    show -> ask -> plan again -> lock -> write -> fsync -> verify -> report

``dialogue`` shows and asks, and ``run.execute`` goes from the second plan to the verification.

A plan is always made from the present state, so an interrupted command resumes without a record.

tests/e2e/tools/test_contract.py holds every command to these steps.
"""
