"""The formats on disk: ``config.db``, its write-ahead log, the spool and kept trees.

``pmxcfs.daemon.storage`` decides when they are written, and explains how they fit together.
"""
