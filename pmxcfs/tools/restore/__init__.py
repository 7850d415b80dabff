"""``pmxcfs-ctl restore`` and ``move-node``.

``command_line`` chooses the kind of restore, ``observing`` gathers the facts, and ``guards``
decides whether it may run. ``proposals`` computes the changes, and ``procedure`` carries them out::

    show -> ask -> keep a restore point -> execute -> report

For a plan that replaces the database, ``database_swap`` takes the place of the executor.
``result_check`` finds the damage that such a plan or a revert leaves.
"""
