/* A library that LD_PRELOAD puts between LMDB and the C library. It records the calls that change
 * or sync one file, the data file, and can make calls fail. These environment variables control it:
 *
 *     DISK_SHIM_FILE    the end of the data file's path, such as /store/data.mdb. Other files are
 *                       not affected.
 *     DISK_SHIM_TRACE   optional: a file. Each call that changes or syncs the data file is appended
 *                       to it.
 *     DISK_SHIM_FAULTS  optional: a file with lines `CALL ERRNO`, such as `sync 5`. While it
 *                       exists, these calls fail without any effect. CALL is open (for writing),
 *                       write or sync. With the line `sync_ms N` or `stderr_ms N`, each sync or
 *                       each write to stderr first waits for N ms, or until the line is gone.
 *
 * A record in the trace begins with 24 bytes in native byte order: call (4 bytes), is_synced (4),
 * offset (8) and length (8). The bytes of a write follow. `call` is 1 for write, 2 for sync and 3
 * for truncate (to `offset`). `is_synced` is 1 if the file was opened with O_DSYNC or O_SYNC: then
 * a write is durable when it returns. Python programs append their own marks, with higher numbers.
 *
 * The records are in the order of the calls only if a single thread of one process writes. This is
 * how kvp2p uses LMDB.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <unistd.h>

enum { WRITE = 1, SYNC = 2, TRUNCATE = 3 };
enum { DESCRIPTORS = 4096, IS_FILE = 1, IS_SYNCED = 2 };

static unsigned char known[DESCRIPTORS];

#define REAL(name) ({ if (!real_##name) real_##name = dlsym(RTLD_NEXT, #name); real_##name; })
static int (*real_open)(const char *, int, ...);
static int (*real_close)(int);
static ssize_t (*real_pwrite)(int, const void *, size_t, off_t);
static ssize_t (*real_write)(int, const void *, size_t);
static ssize_t (*real_writev)(int, const struct iovec *, int);
static int (*real_fdatasync)(int);
static int (*real_fsync)(int);
static int (*real_ftruncate)(int, off_t);
static int (*real_msync)(void *, size_t, int);

static int is_file(int fd) { return fd >= 0 && fd < DESCRIPTORS && known[fd] & IS_FILE; }

static int fault(const char *call) {
    const char *path = getenv("DISK_SHIM_FAULTS");
    FILE *file = path ? fopen(path, "r") : NULL;
    char name[16];
    int number, found = 0;
    if (!file) return 0;
    while (!found && fscanf(file, "%15s %d", name, &number) == 2)
        if (!strcmp(name, call)) found = number;
    fclose(file);
    return found;
}

static void delay(const char *call) {
    int before = errno;
    for (int waited_ms = 0; waited_ms < fault(call); waited_ms += 20) usleep(20000);
    errno = before;
}

static void record(
    uint32_t call, int fd, uint64_t offset, const struct iovec *parts, int count, uint64_t length
) {
    const char *path = getenv("DISK_SHIM_TRACE");
    struct { uint32_t call, is_synced; uint64_t offset, length; } head = {call, 0, offset, length};
    int trace;
    if (!path) return;
    head.is_synced = fd >= 0 && (known[fd] & IS_SYNCED) != 0;
    trace = REAL(open)(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (trace < 0) abort();
    if (REAL(write)(trace, &head, sizeof head) != sizeof head) abort();
    for (int i = 0; i < count && length; i++) {
        size_t part = parts[i].iov_len < length ? parts[i].iov_len : length;
        if (REAL(write)(trace, parts[i].iov_base, part) != (ssize_t)part) abort();
        length -= part;
    }
    REAL(close)(trace);
}

static int opened(const char *path, int flags, int fd) {
    if (fd < 0 || fd >= DESCRIPTORS) return fd;  /* first, because realpath changes errno */
    char target[PATH_MAX];  /* a compaction names its new file by a descriptor */
    if (!strncmp(path, "/proc/self/fd/", 14) && realpath(path, target)) path = target;
    const char *end = getenv("DISK_SHIM_FILE");
    size_t length = strlen(path), end_length = end ? strlen(end) : 0;
    known[fd] = 0;
    if (end && length >= end_length && !strcmp(path + length - end_length, end))
        known[fd] = IS_FILE | ((flags & (O_DSYNC | O_SYNC)) ? IS_SYNCED : 0);
    return fd;
}

static int do_open(const char *path, int flags, mode_t mode) {
    const char *end = getenv("DISK_SHIM_FILE");
    size_t length = strlen(path), end_length = end ? strlen(end) : 0;
    if ((flags & O_ACCMODE) != O_RDONLY && end && length >= end_length
        && !strcmp(path + length - end_length, end)) {
        int number = fault("open");
        if (number) { errno = number; return -1; }
    }
    return opened(path, flags, REAL(open)(path, flags, mode));
}

int open(const char *path, int flags, ...) {
    va_list more;
    mode_t mode = 0;
    va_start(more, flags);
    if (flags & (O_CREAT | O_TMPFILE)) mode = va_arg(more, mode_t);
    va_end(more);
    return do_open(path, flags, mode);
}

int open64(const char *path, int flags, ...) {
    va_list more;
    mode_t mode = 0;
    va_start(more, flags);
    if (flags & (O_CREAT | O_TMPFILE)) mode = va_arg(more, mode_t);
    va_end(more);
    return do_open(path, flags, mode);
}

int close(int fd) {
    if (fd >= 0 && fd < DESCRIPTORS) known[fd] = 0;
    return REAL(close)(fd);
}

ssize_t pwrite(int fd, const void *bytes, size_t length, off_t offset) {
    ssize_t done;
    struct iovec part = {(void *)bytes, length};
    int number = is_file(fd) ? fault("write") : 0;
    if (number) { errno = number; return -1; }
    done = REAL(pwrite)(fd, bytes, length, offset);
    if (is_file(fd) && done > 0) record(WRITE, fd, (uint64_t)offset, &part, 1, (uint64_t)done);
    return done;
}

ssize_t pwrite64(int fd, const void *bytes, size_t length, off_t offset) {
    return pwrite(fd, bytes, length, offset);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    ssize_t done;
    off_t offset;
    int number = is_file(fd) ? fault("write") : 0;
    if (number) { errno = number; return -1; }
    offset = is_file(fd) ? lseek(fd, 0, SEEK_CUR) : 0;
    done = REAL(writev)(fd, parts, count);
    if (is_file(fd) && done > 0) record(WRITE, fd, (uint64_t)offset, parts, count, (uint64_t)done);
    return done;
}

ssize_t write(int fd, const void *bytes, size_t length) {
    if (fd == STDERR_FILENO) delay("stderr_ms");
    if (!is_file(fd)) return REAL(write)(fd, bytes, length);
    return writev(fd, &(struct iovec){(void *)bytes, length}, 1);
}

static int synced(int fd, int (*call)(int)) {
    int result, number = is_file(fd) ? fault("sync") : 0;
    if (number) { errno = number; return -1; }
    if (is_file(fd)) delay("sync_ms");
    result = call(fd);
    if (is_file(fd) && !result) record(SYNC, fd, 0, NULL, 0, 0);
    return result;
}

int fdatasync(int fd) { return synced(fd, REAL(fdatasync)); }

int fsync(int fd) { return synced(fd, REAL(fsync)); }

/* LMDB calls msync only with MDB_WRITEMAP, which kvp2p does not use. With it, LMDB writes through a
 * memory map, and the trace would miss these writes. */
int msync(void *start, size_t length, int flags) {
    if (getenv("DISK_SHIM_TRACE")) abort();
    return REAL(msync)(start, length, flags);
}

int ftruncate(int fd, off_t length) {
    int result = REAL(ftruncate)(fd, length);
    if (is_file(fd) && !result) record(TRUNCATE, fd, (uint64_t)length, NULL, 0, 0);
    return result;
}
