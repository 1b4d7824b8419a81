/* Included before each of lmdb's sources, so that a build on Linux behaves like the wheel for Apple silicon. */
#define _GNU_SOURCE 1
#include <errno.h>
#include <fcntl.h>
#include <semaphore.h>
#include <stdio.h>
#include <unistd.h>

#define MDB_USE_POSIX_SEM 1
#define sysconf(name) ((name) == _SC_PAGE_SIZE ? 16384 : sysconf(name))

/* A killed process leaves its semaphores behind. .ci/macos removes those that are listed in the file SEMAPHORE_LIST. */
static inline const char *listed_semaphore(const char *name, int flags)
{
    FILE *list = flags & O_CREAT ? fopen(SEMAPHORE_LIST, "ae") : NULL;
    if (list) {
        fprintf(list, "%s\n", name + 1);
        fclose(list);
    }
    return name;
}
#define sem_open(name, flags, ...) sem_open(listed_semaphore(name, flags), flags, ##__VA_ARGS__)
