/* Two functions of the C library, as User-mode Linux needs them in a container and on new processors. */
#define _GNU_SOURCE
#include <cpuid.h>
#include <dlfcn.h>
#include <elf.h>
#include <linux/fcntl.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static long (*real_ptrace)(int, pid_t, void *, void *);
static unsigned registers_bytes;

__attribute__((constructor)) static void prepare(void)
{
    unsigned unused;
    real_ptrace = dlsym(RTLD_NEXT, "ptrace");
    __get_cpuid_count(0xd, 0, &unused, &registers_bytes, &unused, &unused);
}

/* It maps a temporary file as its RAM. A container's /dev/shm is too small for that, and on a disk, all changed pages
 * would be written again and again. So it gets anonymous memory. */
int open64(const char *path, int flags, int mode)
{
    if ((flags & O_TMPFILE) == O_TMPFILE)
        return memfd_create("nested-kernel", MFD_CLOEXEC);
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

/* Up to 6.12, its buffer for the registers ends before those of AMX, and the host only accepts a whole one.
 * The nested kernel's programs cannot use AMX, so the rest is zero. */
long ptrace(int request, pid_t pid, void *address, void *data)
{
    static char whole[1 << 15];
    struct iovec *given = data, padded = {whole, registers_bytes};

    if (request == PTRACE_SETREGSET && (long)address == NT_X86_XSTATE && given->iov_len < registers_bytes &&
        registers_bytes <= sizeof whole) {
        memcpy(whole, given->iov_base, given->iov_len);
        data = &padded;
    }
    return real_ptrace(request, pid, address, data);
}
