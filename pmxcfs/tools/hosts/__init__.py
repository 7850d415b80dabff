"""Commands for a whole host: ``pmxcfs-ctl backup``, ``restore`` and ``move-node``.

``moving`` and ``rollback`` are pure: they compare files, and return a ``changes.Plan``. A plan is
always made from the present state, so an interrupted command resumes without a record of its own.
``guards`` has the observations that make a command refuse.
"""
