/* What both bindings share: the terms that they agree on with the kernel, the meaning of a
   request's fields, and the polling for the next request. */

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stdbool.h>
#include <string.h>
#include <time.h>

enum { PMXCFS_INTERFACE = 18 };  /* see mount.py */

/* Choose the reply to INIT. The defaults differ between versions of libfuse, so none is used.
   A test compares all its bytes, with libfuse 3.14 and 3.17. None of this needs fusectl.

   - No ATOMIC_O_TRUNC: the kernel then truncates under its inode lock, which appends take too.
   - No READDIRPLUS: a listing creates no inodes.
   - No ASYNC_DIO: a program cannot queue many direct reads at once.
   - AUTO_INVAL_DATA: a new mtime drops the pages that a mapping or sendfile has read.
   - ASYNC_READ and CACHE_SYMLINKS save requests and waits.
   - PARALLEL_DIROPS: libfuse 3.14 cannot send it. Lookups in one directory then take turns, but
     none of them waits for the cluster.
   - max_write: a whole file fits into one change. Requests are never spliced.
   - max_background: requests are served in order of arrival. With the default of 12, busy readers'
     closes would pile up, and delay all readahead. */
static void on_init(void *userdata, struct fuse_conn_info *connection)
{
    connection->want = connection->capable & (FUSE_CAP_ASYNC_READ | FUSE_CAP_AUTO_INVAL_DATA |
                                              FUSE_CAP_PARALLEL_DIROPS | FUSE_CAP_CACHE_SYMLINKS);
    connection->max_write = 1 << 20;
    connection->max_background = connection->congestion_threshold = UINT16_MAX;
}

/* The kernel's own "now" is coarse, and could be older than the time of a lock. */
static void correct_mtime(struct stat *wanted, int fields)
{
    if (fields & FUSE_SET_ATTR_MTIME_NOW) clock_gettime(CLOCK_REALTIME, &wanted->st_mtim);
}

/* A READ for the page cache is on behalf of no process. */
static bool is_direct(const struct fuse_file_info *file)
{
    return file->lock_owner != 0;
}

static int64_t now_us(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

/* A lookup is mostly followed by another request within microseconds, and waking up for that takes
   longer than answering it. So we poll for LINGER_US after a lookup, and return to the event loop
   after TURN_US in any case. That only helps if the caller runs on another processor, so after
   MISSES_MAX polls in vain, only one lookup in REST gets one. */
enum { LINGER_US = 40, TURN_US = 500, MISSES_MAX = 4, REST = 64 };

static int64_t turn_end_us;

static void pmxcfs_begin_turn(void)
{
    turn_end_us = now_us() + TURN_US;
}

/* Poll for the next request; return whether there is one to read in this turn. */
static bool pmxcfs_request_follows(int descriptor)
{
    static unsigned misses;
    struct pollfd device = {.fd = descriptor, .events = POLLIN};
    int64_t began_us = now_us();
    if (began_us > turn_end_us || (misses >= MISSES_MAX && ++misses % REST != 0)) return false;
    if (poll(&device, 1, 0) > 0) return true;
    while (now_us() < began_us + LINGER_US) {
        if (poll(&device, 1, 0) > 0) {
            misses = 0;  /* it came while we were running */
            return true;
        }
    }
    misses++;
    return false;
}

/* For ipc/freshness.py. It is in this module because a standalone daemon loads no other. */
static void pmxcfs_memory_barrier(void) { __atomic_thread_fence(__ATOMIC_SEQ_CST); }
