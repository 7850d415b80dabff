/* For LD_PRELOAD: lets libcpg send a message that contains FAILING, and then report an error. */

#define _GNU_SOURCE
#include <corosync/cpg.h>
#include <dlfcn.h>
#include <string.h>

cs_error_t cpg_mcast_joined(cpg_handle_t handle, cpg_guarantee_t guarantee,
                            const struct iovec *parts, unsigned int count)
{
    __typeof__(cpg_mcast_joined) *real = dlsym(dlopen("libcpg.so.4", RTLD_NOW), "cpg_mcast_joined");
    cs_error_t result = real(handle, guarantee, parts, count);
    const char *found = memmem(parts->iov_base, parts->iov_len, "FAILING ", 8);
    return found == NULL || result != CS_OK ? result : (cs_error_t)(found[8] - 'A');
}
