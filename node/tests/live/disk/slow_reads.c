/* Preloaded into a process: once the file SLOW_READS_FILE exists, each pread takes 1 ms longer, and appends a letter to that file:
   'd' on a data thread, and 'o' on other threads. RocksDB's compactions come at any time, and are not recorded. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread(int fd, void *buffer, size_t count, off_t offset) {
    int log = open(getenv("SLOW_READS_FILE"), O_WRONLY | O_APPEND);
    if (log >= 0) {
        char thread[16] = "";
        prctl(PR_GET_NAME, thread);
        if (strncmp(thread, "rocksdb", 7) != 0)
            write(log, strncmp(thread, "data-", 5) == 0 ? "d" : "o", 1);
        close(log);
        usleep(1000);
    }
    return syscall(SYS_pread64, fd, buffer, count, offset);
}

ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) {
    return pread(fd, buffer, count, offset);
}
