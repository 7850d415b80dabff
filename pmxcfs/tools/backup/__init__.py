"""``pmxcfs-ctl backup``: writes, lists and finds the archives of a host.

``pmxcfs.tools.offline`` reads them, as it reads any other copy of a database.
"""
