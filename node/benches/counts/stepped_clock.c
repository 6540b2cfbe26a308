// A library for LD_PRELOAD that lets another process set the monotonic clocks.
//
// Callgrind slows a program by a factor of about 50, and by a different factor on each machine. With a real clock, the share of
// timers in a count and the size of time-limited batches would depend on that factor.
//
// STEPPED_CLOCK names a file with one 64-bit number: the time in nanoseconds, or 0 for the real time. The timeouts of epoll_wait
// and of futexes follow this clock, which covers tokio, the standard library and parking_lot. The wall clock stays real.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL
#define MILLISECOND 1000000LL
// The real time after which a waiting thread reads the clock again. lockstep.py stops each process for longer than this, so
// every waiting thread notices a step as soon as its process continues.
#define POLL_MS 10

static const volatile int64_t *stepped_ns;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static int (*real_epoll_wait)(int, struct epoll_event *, int, int);
static long (*real_syscall)(long, ...);

// The wrappers also call this, because the constructors of other libraries may run first. No second thread exists by then.
__attribute__((constructor)) static void initialize(void) {
    if (stepped_ns) return;
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_epoll_wait = dlsym(RTLD_NEXT, "epoll_wait");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    const char *path = getenv("STEPPED_CLOCK");
    int file = path ? open(path, O_RDONLY) : -1;
    void *mapped = mmap(NULL, sizeof *stepped_ns, PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) {
        perror("stepped clock: cannot map the file that STEPPED_CLOCK names");
        _exit(1);
    }
    close(file);
    stepped_ns = mapped;
}

static int64_t to_ns(const struct timespec *time) { return time->tv_sec * SECOND + time->tv_nsec; }

static struct timespec from_ns(int64_t ns) { return (struct timespec){ns / SECOND, ns % SECOND}; }

static int64_t real_now(void) {
    struct timespec time;
    real_clock_gettime(CLOCK_MONOTONIC, &time);
    return to_ns(&time);
}

static int64_t now(void) {
    int64_t stepped = *stepped_ns;
    return stepped ? stepped : real_now();
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!stepped_ns) initialize();
    if (clock != CLOCK_MONOTONIC && clock != CLOCK_BOOTTIME) return real_clock_gettime(clock, time);
    *time = from_ns(now());
    return 0;
}

// The number of polls depends on the real time, so stages.py ignores the functions whose names start with `stepped_wait`.
__attribute__((noinline)) static int stepped_wait_epoll(int epoll, struct epoll_event *events, int capacity, int64_t deadline) {
    for (;;) {
        int ready = real_epoll_wait(epoll, events, capacity, POLL_MS);
        // SIGCONT interrupts the call.
        if (ready > 0 || (ready < 0 && errno != EINTR)) return ready;
        if (now() >= deadline) return 0;
    }
}

int epoll_wait(int epoll, struct epoll_event *events, int capacity, int timeout_ms) {
    if (!stepped_ns) initialize();
    if (timeout_ms == 0) return real_epoll_wait(epoll, events, capacity, 0);
    return stepped_wait_epoll(epoll, events, capacity, timeout_ms < 0 ? INT64_MAX : now() + timeout_ms * MILLISECOND);
}

__attribute__((noinline)) static long stepped_wait_futex(const long *arguments, int absolute, int64_t deadline) {
    while (now() < deadline) {
        struct timespec poll = from_ns((absolute ? real_now() : 0) + POLL_MS * MILLISECOND);
        long result = real_syscall(SYS_futex, arguments[0], arguments[1], arguments[2], &poll, arguments[4], arguments[5]);
        if (result >= 0 || errno != ETIMEDOUT) return result;
    }
    errno = ETIMEDOUT;
    return -1;
}

long syscall(long number, ...) {
    if (!stepped_ns) initialize();
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) arguments[index] = va_arg(list, long);
    va_end(list);
    int operation = (int)arguments[1] & ~FUTEX_PRIVATE_FLAG;
    if (number == SYS_futex && arguments[3] && (operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET)) {
        const struct timespec *timeout = (const struct timespec *)arguments[3];
        int absolute = operation == FUTEX_WAIT_BITSET;
        // A longer timeout could overflow, and never expires in a run.
        if (timeout->tv_sec < INT32_MAX) return stepped_wait_futex(arguments, absolute, to_ns(timeout) + (absolute ? 0 : now()));
    }
    return real_syscall(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
