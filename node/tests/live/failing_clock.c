/* Preloaded into a process: once the file FAILING_CLOCK_FILE exists, the thread named FAILING_CLOCK_THREAD cannot read CLOCK_BOOTTIME. */

#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int fails(void) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    return strcmp(thread, getenv("FAILING_CLOCK_THREAD")) == 0 && access(getenv("FAILING_CLOCK_FILE"), F_OK) == 0;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock == CLOCK_BOOTTIME && fails()) {
        errno = EINVAL;
        return -1;
    }
    return syscall(SYS_clock_gettime, clock, time);
}
