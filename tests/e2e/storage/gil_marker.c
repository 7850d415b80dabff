/* A preload library that shows strace which file operations hold Python's GIL: it announces each
   of them with write(-1, "GIL"). */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/syscall.h>

extern long syscall(long number, ...);
extern int PyGILState_Check(void) __attribute__((weak));

#define MARKED(name)                                                        \
    long name(long a, long b, long c, long d, long e, long f)               \
    {                                                                       \
        static long (*real)(long, long, long, long, long, long);            \
        if (!real) real = dlsym(RTLD_NEXT, #name);                          \
        if (PyGILState_Check && PyGILState_Check())                         \
            syscall(SYS_write, -1, "GIL", 3);                               \
        return real(a, b, c, d, e, f);                                      \
    }
#define MARKED_WITH_64(name) MARKED(name) MARKED(name##64)

MARKED_WITH_64(open) MARKED_WITH_64(openat) MARKED_WITH_64(fopen) MARKED(opendir)
MARKED_WITH_64(stat) MARKED_WITH_64(lstat) MARKED_WITH_64(statvfs) MARKED(access) MARKED(readlink)
MARKED(read) MARKED_WITH_64(pread) MARKED(write) MARKED_WITH_64(pwrite) MARKED(writev)
MARKED(fsync) MARKED(fdatasync) MARKED_WITH_64(ftruncate) MARKED_WITH_64(posix_fallocate)
MARKED(rename) MARKED(unlink) MARKED(mkdir) MARKED(fchmod) MARKED(fchown) MARKED(close)
