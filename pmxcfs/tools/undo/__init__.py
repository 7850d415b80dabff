"""``pmxcfs-ctl undo``, which reads the history through ``pmxcfs.tools.timeline``.

::

    names -> named_units, named_parts -> last_action -> plan -> report, the executor

The decisions are made in ``pmxcfs.tools.undo.proposals``:

- ``last_action`` decides whether a plain ``undo NAME`` has only one meaning.
- ``parts`` narrows the undo of a file to some entries or keys.
- ``plan`` leaves out what may do harm, and finds the arguments (such as ``--force``) that undo it
  anyway. Its docstring lists the modules that it uses.

The manual is docs/undo.md. The model tests are tests/e2e/tools/undo_model.py and its in-memory
variant, tests/unit/tools/undo/test_model.py.
"""
