/* Keeps the daemon alive if a file system refuses a write to SQLite's mapped index (-shm).
 *
 * The daemon checks the file system before each transaction. If it fails or fills up after that
 * check, the kernel answers SQLite's next write to the index with SIGBUS. The index must stay a
 * shared file, since other programs read the database.
 *
 * - If the file system has failed, the handler puts ordinary memory in the mapping's place. SQLite
 *   continues to its next system call, which returns an error. The empty index can do no harm,
 *   since that file system takes no further write.
 * - Otherwise the thread repeats its write until there is room. To the daemon, that is a stalled
 *   disk. A thread that has the GIL cannot wait, since it would stop all others.
 *
 * Any other SIGBUS ends the process.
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
#include <time.h>
#include <unistd.h>

int PyGILState_Check(void); /* the limited API does not declare it */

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

static bool pmxcfs_is_index(const char *path)
{
    size_t length = strlen(path);
    return length >= 4 && strcmp(path + length - 4, "-shm") == 0;
}

static bool pmxcfs_has_failed(const char *path)
{
    int result = utimensat(AT_FDCWD, path, NULL, AT_SYMLINK_NOFOLLOW);
    return result != 0 && (errno == EIO || errno == EROFS);
}

/* Pause, unless waiting cannot help because another program has truncated the file. */
static bool pmxcfs_try_to_wait(const char *path, unsigned long offset)
{
    struct stat found;
    if (PyGILState_Check() || stat(path, &found) != 0 || (unsigned long)found.st_size <= offset)
        return false;
    nanosleep(&(struct timespec){.tv_nsec = 200 * 1000 * 1000}, NULL);
    return true;
}

/* Return whether a refused write to this address may be repeated. */
static bool pmxcfs_try_to_recover(unsigned long address)
{
    char line[PATH_MAX + 128];
    unsigned long start = 0, end = 0, offset = 0;
    int path_at = 0;
    bool is_found = false;
    int maps = open("/proc/self/maps", O_RDONLY | O_CLOEXEC);
    while (!is_found && pmxcfs_read_line(maps, line, sizeof line)) {
        sscanf(line, "%lx-%lx %*s %lx %*s %*s %n", &start, &end, &offset, &path_at);
        is_found = start <= address && address < end;
    }
    close(maps);
    if (!is_found)
        return false;
    if (line[path_at] == '\0') /* another thread has just replaced it */
        return true;
    if (!pmxcfs_is_index(line + path_at))
        return false;
    if (!pmxcfs_has_failed(line + path_at))
        return pmxcfs_try_to_wait(line + path_at, offset + address - start);
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED;
    return mmap((void *)start, end - start, PROT_READ | PROT_WRITE, flags, -1, 0) != MAP_FAILED;
}

static void pmxcfs_on_sigbus(int number, siginfo_t *info, void *context)
{
    int saved_errno = errno;
    if (info->si_code != BUS_ADRERR || !pmxcfs_try_to_recover((unsigned long)info->si_addr)) {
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
