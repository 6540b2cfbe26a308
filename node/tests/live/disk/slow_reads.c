/* Preloaded into a process: once the file SLOW_READS_FILE exists, each pread takes 1 ms longer, and appends a letter to that file:
   'd' on a data thread, 'c' on a thread that loads the cache, and 'o' on other threads. RocksDB's compactions come at any time, and
   are not recorded. Files of /proc and of control groups are exempt, because a node polls them. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

/* The files of /proc and of control groups have the size 0. */
static int is_on_disk(int fd) {
    struct stat file;
    return fstat(fd, &file) == 0 && file.st_size > 0;
}

ssize_t pread(int fd, void *buffer, size_t count, off_t offset) {
    int log = is_on_disk(fd) ? open(getenv("SLOW_READS_FILE"), O_WRONLY | O_APPEND) : -1;
    if (log >= 0) {
        char thread[16] = "";
        prctl(PR_GET_NAME, thread);
        if (strncmp(thread, "rocksdb", 7) != 0)
            write(log, strncmp(thread, "data-", 5) == 0 ? "d" : strcmp(thread, "cache-load") == 0 ? "c" : "o", 1);
        close(log);
        usleep(1000);
    }
    return syscall(SYS_pread64, fd, buffer, count, offset);
}

ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) {
    return pread(fd, buffer, count, offset);
}
