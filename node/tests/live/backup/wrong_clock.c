// A library for LD_PRELOAD that shifts the wall clock by the size of the file $CLOCK_FILE, less two days, in seconds.
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t id, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, id, time), error = errno;
    struct stat file;
    if (result == 0 && id == CLOCK_REALTIME && stat(getenv("CLOCK_FILE"), &file) == 0) {
        time->tv_sec += file.st_size - 2 * 86400;
    }
    errno = error;
    return result;
}
