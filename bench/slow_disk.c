/* Simulates slow disk syncs with LD_PRELOAD. SLOW_DISK names a file that contains the latency in
 * milliseconds. A new value also applies to syncs that are already waiting. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

static long wanted_ms(void)
{
    const char *path = getenv("SLOW_DISK");
    char text[16] = "";
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0 || read(file, text, sizeof text - 1) <= 0) {
        fputs("slow disk: SLOW_DISK names no file with a number\n", stderr);
        abort(); /* an instant disk would be measured instead */
    }
    close(file);
    return atol(text);
}

static long now_us(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

static void wait_for_disk(void)
{
    long began_us = now_us(), left_us;
    while ((left_us = wanted_ms() * 1000 - (now_us() - began_us)) > 0)
        usleep(left_us < 5000 ? left_us : 5000);
}

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

int fsync(int file) { wait_for_disk(); return REAL(fsync)(file); }
int fdatasync(int file) { wait_for_disk(); return REAL(fdatasync)(file); }
int syncfs(int file) { wait_for_disk(); return REAL(syncfs)(file); }
void sync(void) { wait_for_disk(); REAL(sync)(); }

int sync_file_range(int file, off64_t from, off64_t count, unsigned int flags)
{
    wait_for_disk();
    return REAL(sync_file_range)(file, from, count, flags);
}
