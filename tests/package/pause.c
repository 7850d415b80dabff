/* LD_PRELOAD: pauses a program after each rename, link and unlink, until interruptions.py lets it continue. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

static int pause_after(int result) {
    struct sockaddr_un address = {AF_UNIX, "/run/pause.sock"};
    if (result != 0)
        return result;
    int saved = errno, peer = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    char byte;
    if (connect(peer, (struct sockaddr *)&address, sizeof address) == 0)
        while (read(peer, &byte, 1) < 0 && errno == EINTR) {}
    close(peer);
    errno = saved;
    return result;
}

#define WRAP(name, parameters, arguments) \
    int name parameters { return pause_after(((int (*) parameters)dlsym(RTLD_NEXT, #name)) arguments); }

WRAP(rename, (const char *a, const char *b), (a, b))
WRAP(renameat, (int a, const char *b, int c, const char *d), (a, b, c, d))
WRAP(renameat2, (int a, const char *b, int c, const char *d, unsigned e), (a, b, c, d, e))
WRAP(link, (const char *a, const char *b), (a, b))
WRAP(linkat, (int a, const char *b, int c, const char *d, int e), (a, b, c, d, e))
WRAP(unlink, (const char *a), (a))
WRAP(unlinkat, (int a, const char *b, int c), (a, b, c))
