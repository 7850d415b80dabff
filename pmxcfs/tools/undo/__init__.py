"""``pmxcfs-ctl history``, ``show``, ``diff`` and ``undo``, which read ``pmxcfs.daemon.history``.

::

    history.db -> db_reader -> timeline -> last_action -> plan -> report, the executor

The decisions are made in ``pmxcfs.tools.undo.proposals``:

- ``timeline`` finds the state of each path at a given time, and groups revisions into actions (the
  changes of one command).
- ``last_action`` decides whether a plain ``undo PATH`` has only one meaning.
- ``plan`` leaves out what may do harm, and finds the arguments (such as ``--force``) that undo it
  anyway. Its docstring lists the modules that it uses.

The manual is docs/undo.md. The model tests are tests/e2e/tools/undo_model.py and its in-memory
variant, tests/unit/tools/undo/test_model.py.
"""
