/* A library for LD_PRELOAD that delays or fails the calls on a monitor's log and store.
 *
 * strace cannot do this, because it counts calls per thread and cannot select a directory tree.
 * The kind of a call is "THREAD CALL PATH" without digits. These files in CONTROL are used if they
 * exist:
 *
 *   trace   receives the kind of each call
 *   slow    has the milliseconds that each flush takes
 *   fail    has "N KIND": the Nth call of that kind fails with EIO
 *   count   grows by a byte for each call of that kind, so the count survives restarts
 *   hang    makes the failing call wait until this file is removed
 */
#define _GNU_SOURCE
#include <ctype.h>
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <linux/fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { TEXT_MAX = 1024 };

static int load(const char *file, char *text) {
    int fd = syscall(SYS_openat, AT_FDCWD, file, O_RDONLY);
    if (fd < 0) return 0;
    long length = syscall(SYS_read, fd, text, TEXT_MAX - 1);
    close(fd);
    text[length > 0 ? length : 0] = 0;
    return 1;
}

/* Returns the file's new length. */
static long append(const char *file, const char *text) {
    int fd = syscall(SYS_openat, AT_FDCWD, file, O_WRONLY | O_APPEND);
    if (fd < 0) return 0;
    syscall(SYS_write, fd, text, strlen(text));
    long length = lseek(fd, 0, SEEK_CUR);
    close(fd);
    return length;
}

static int fails(const char *call, int fd, const char *path) {
    char text[TEXT_MAX], target[TEXT_MAX / 2] = "", kind[TEXT_MAX], thread[16], *end = kind, *wanted;
    if (!path || *path != '/') {
        sprintf(text, "/proc/self/fd/%d", fd);
        if (readlink(text, target, sizeof target - 1) < 0) return 0;
        path = target;
    }
    path = strstr(path, "/monitor-");
    if (!path || !(strstr(path, "/raft") || strstr(path, "/store"))) return 0;
    if (strstr(call, "sync") && load(CONTROL "/slow", text)) usleep(1000 * atoi(text));

    prctl(PR_GET_NAME, thread);
    snprintf(text, TEXT_MAX - 1, "%s %s %s", thread, call, path);
    /* The rest of a temporary file's name is random. */
    for (char *at = text; *at && strncmp(at, ".tmp", 4); at++)
        if (!isdigit(*at)) *end++ = *at;
    strcpy(end, "\n");
    append(CONTROL "/trace", kind);

    if (!load(CONTROL "/fail", text)) return 0;
    long nth = strtol(text, &wanted, 10);
    if (!nth || strcmp(wanted + 1, kind) || append(CONTROL "/count", ".") != nth) return 0;
    while (load(CONTROL "/hang", text)) usleep(10000);
    return 1;
}

#define WRAP(type, failure, name, fd, path, parameters, arguments) \
    type name parameters {                                         \
        static type(*real) parameters;                             \
        int before = errno;                                        \
        if (!real) real = dlsym(RTLD_NEXT, #name);                 \
        if (fails(#name, fd, path)) return errno = EIO, failure;   \
        errno = before;                                            \
        return real arguments;                                     \
    }

WRAP(int, -1, open64, -1, p, (const char *p, int flags, int mode), (p, flags, mode))
WRAP(int, -1, statx, f, p, (int f, const char *p, int how, int mask, void *b), (f, p, how, mask, b))
WRAP(int, -1, mkdir, -1, p, (const char *p, int mode), (p, mode))
WRAP(int, -1, rename, -1, p, (const char *p, const char *to), (p, to))
WRAP(int, -1, unlink, -1, p, (const char *p), (p))
WRAP(int, -1, fsync, f, 0, (int f), (f))
WRAP(int, -1, fdatasync, f, 0, (int f), (f))
WRAP(int, -1, ftruncate64, f, 0, (int f, off64_t n), (f, n))
WRAP(ssize_t, -1, read, f, 0, (int f, void *b, size_t n), (f, b, n))
WRAP(ssize_t, -1, write, f, 0, (int f, const void *b, size_t n), (f, b, n))
WRAP(ssize_t, -1, pread64, f, 0, (int f, void *b, size_t n, off64_t at), (f, b, n, at))
WRAP(ssize_t, -1, pwrite64, f, 0, (int f, const void *b, size_t n, off64_t at), (f, b, n, at))
WRAP(DIR *, NULL, opendir, -1, p, (const char *p), (p))
WRAP(struct dirent64 *, NULL, readdir64, dirfd(d), 0, (DIR *d), (d))
