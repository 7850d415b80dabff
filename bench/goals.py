"""Performance goals, as ratios of our operations per second to the C daemon's in the same run."""

_READS = {"open+read+close 4 KiB": 1, "listdir of 1000": 0.7}

_BOTH = {
    **_READS,
    "stat": 0.2,
    "the same, 4 processes": 1,
    "read .version": 1,
    "read .members": 1,
    "read .vmlist": 1,
}

_AFTER_A_PAUSE = {
    "lock: refresh, after a pause": 1.0,
    "lock: mkdir + rmdir, after a pause": 1.0,
    "tmp file + rename 1 KiB, after a pause": 1.0,
}

GOALS: dict[str, dict[str, float]] = {
    "standalone": {
        **_BOTH,
        "create + write 1 KiB + close": 1.2,
        "tmp file + rename 1 KiB": 1,
        "the same, 4 writers": 2,
        "512 000 bytes in 512-byte writes": 20,
        "512 000 bytes in 128 KiB writes": 3,
        "lock: mkdir + rmdir": 1,
        "lock: refresh": 1,
    },
    "three nodes": {
        **_BOTH,
        "create + write 1 KiB + close": 1.5,
        "tmp file + rename 1 KiB": 1.5,
        "the same, 4 writers": 4,
        "512 000 bytes in 512-byte writes": 50,
        "512 000 bytes in 128 KiB writes": 5,
        "lock: mkdir + rmdir": 1.2,
        "lock: refresh": 1.2,
    },
    "a processor for each of two nodes": {
        **_READS,
        "create + write 1 KiB + close": 1.2,
        "lock: refresh": 1,
        "lock: mkdir + rmdir": 1,
        "tmp file + rename 1 KiB": 1,
        **_AFTER_A_PAUSE,
    },
    "the same, syncs of 20 ms": _AFTER_A_PAUSE,
    "standalone, after a pause": _AFTER_A_PAUSE,
    "standalone, after a pause, syncs of 20 ms": _AFTER_A_PAUSE,
}
