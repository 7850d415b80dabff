/* Keeps the daemon alive if a file system fails while SQLite uses its mapped index (-shm).
 *
 * The daemon checks the file system before each transaction. If it fails after that check, the
 * kernel answers SQLite's next write to the index with SIGBUS. The handler then puts ordinary memory
 * in the mapping's place, and SQLite continues to its next system call, which returns an error. The
 * empty index can do no harm, since that file system takes no further write.
 *
 * Any other SIGBUS ends the process. That includes one from a full disk, which would take writes.
 */

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

static struct sigaction pmxcfs_previous_sigbus;

/* Read a line without its newline. Unlike stdio, this neither locks nor allocates. */
static bool pmxcfs_read_line(int fd, char *line, size_t size)
{
    size_t length = 0;
    for (char next; read(fd, &next, 1) == 1;) {
        if (next == '\n') {
            line[length] = '\0';
            return true;
        }
        if (length < size - 1)
            line[length++] = next;
    }
    return false;
}

static bool pmxcfs_is_failed_index(const char *path)
{
    size_t length = strlen(path);
    if (length < 4 || strcmp(path + length - 4, "-shm") != 0)
        return false;
    int result = utimensat(AT_FDCWD, path, NULL, AT_SYMLINK_NOFOLLOW);
    return result != 0 && (errno == EIO || errno == EROFS);
}

/* Replace the mapping at an address, if it is an index on a file system that has failed. */
static bool pmxcfs_try_to_replace_index(unsigned long address)
{
    char line[PATH_MAX + 128];
    unsigned long start = 0, end = 0;
    int path_at = 0;
    bool is_found = false;
    int maps = open("/proc/self/maps", O_RDONLY | O_CLOEXEC);
    while (!is_found && pmxcfs_read_line(maps, line, sizeof line)) {
        sscanf(line, "%lx-%lx %*s %*s %*s %*s %n", &start, &end, &path_at);
        is_found = start <= address && address < end;
    }
    close(maps);
    if (!is_found)
        return false;
    if (line[path_at] == '\0') /* another thread has just replaced it */
        return true;
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED;
    return pmxcfs_is_failed_index(line + path_at) &&
           mmap((void *)start, end - start, PROT_READ | PROT_WRITE, flags, -1, 0) != MAP_FAILED;
}

static void pmxcfs_on_sigbus(int number, siginfo_t *info, void *context)
{
    int saved_errno = errno;
    if (info->si_code != BUS_ADRERR || !pmxcfs_try_to_replace_index((unsigned long)info->si_addr)) {
        sigaction(number, &pmxcfs_previous_sigbus, NULL);
        raise(number);
    }
    errno = saved_errno;
}

/* Install the handler. It passes other signals on to the present one. */
static void pmxcfs_handle_sigbus(void)
{
    struct sigaction action = {.sa_sigaction = pmxcfs_on_sigbus, .sa_flags = SA_SIGINFO};
    sigaction(SIGBUS, &action, &pmxcfs_previous_sigbus);
}
