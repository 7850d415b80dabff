"""A thread that only lacks a processor or the GIL is told from one that waits for I/O."""

import os
import threading

from pmxcfs.core.host.procfs import needs_only_cpu
from tests.support.polling import until


def test_a_computing_thread_needs_only_cpu_until_it_blocks():
    (outlet, inlet), is_computed = os.pipe(), threading.Event()

    def work():
        while not is_computed.is_set():
            pass
        os.read(outlet, 1)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        assert sum(needs_only_cpu(thread.native_id) for _ in range(20)) > 10
        is_computed.set()
        until(lambda: not any(needs_only_cpu(thread.native_id) for _ in range(20)))
    finally:
        is_computed.set()
        os.close(inlet)
        thread.join()
        os.close(outlet)
