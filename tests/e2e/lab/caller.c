/* A static program with threads, for test_call_faults.py. It enters /etc/pve and opens a file before
 * any fault exists. For each line of input, a new thread makes one call, and prints the result. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static int journal;

static void *call(void *line)
{
    char verb[16] = "", path[256] = "";
    sscanf(line, "%15s %255s", verb, path);
    int result = !strcmp(verb, "append")   ? write(journal, "x", 1)
                 : !strcmp(verb, "mkdir")  ? mkdir(path, 0755)
                 : !strcmp(verb, "create") ? open(path, O_CREAT | O_EXCL | O_WRONLY, 0640)
                                           : (errno = EINVAL, -1);
    printf("%s\n", result < 0 ? strerrorname_np(errno) : "ok");
    fflush(stdout);
    return NULL;
}

int main(void)
{
    char line[300];
    if (chdir("/etc/pve") || (journal = open("journal", O_CREAT | O_APPEND | O_WRONLY, 0640)) < 0)
        return 1;
    printf("%d\n", getpid());
    fflush(stdout);
    while (fgets(line, sizeof line, stdin)) {
        pthread_t thread;
        pthread_create(&thread, NULL, call, strdup(line));
    }
    return 0;
}
