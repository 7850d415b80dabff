"""The configuration tree in memory: entries, operations, locks and guests. It does no I/O."""
