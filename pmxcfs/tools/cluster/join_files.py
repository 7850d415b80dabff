"""Names of the backup directories that ``cluster join`` creates and ``pmxcfs-db files`` lists."""

BEFORE_JOIN_PREFIX = "before-join-"
GUESTS_TO_JOIN = "guests-to-join"
