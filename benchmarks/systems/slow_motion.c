/* Preloaded into Python processes by slow_motion.py, which describes the method. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <unistd.h>

#define SYNC_SECONDS 0.001
#define REST_SECONDS_MIN 0.0003 /* A smaller debt is carried over, since resting takes CPU itself. */
#define WALL_SECONDS_MIN 1e9    /* A larger time is of the wall clock, and a smaller one is monotonic. */
#define CALLERS 509

/* These are weak, because a child process may be no Python. */
extern int PyGILState_Check(void) __attribute__((weak));
extern void *PyEval_SaveThread(void) __attribute__((weak));
extern void PyEval_RestoreThread(void *) __attribute__((weak));

typedef struct timespec Time;

/* When the slow motion begins, on both clocks. The factor is 0 until that is decided. */
static volatile struct { double monotonic, wall, factor; } *plan;
static __thread int is_main_thread;
static double busy_until; /* The real time at which the emulated core has done the work so far. */
static double charged;    /* The CPU time that busy_until includes. */

#define REAL(name) ({ static __typeof__(name) *found; found ?: (found = dlsym(RTLD_NEXT, #name)); })
#define IS_SLOWED (plan && plan->factor && is_python_or_uvloop(__builtin_return_address(0)))

__attribute__((constructor)) static void map_plan(void) {
    if (!PyGILState_Check) return;
    int file = open(getenv("SLOW_MOTION_PLAN"), O_RDONLY);
    plan = mmap(0, sizeof *plan, PROT_READ, MAP_SHARED, file, 0);
    if (plan == MAP_FAILED) {
        perror("SLOW_MOTION_PLAN");
        _exit(1);
    }
    close(file);
    is_main_thread = 1;
}

/* gRPC keeps the real time, since it waits in system calls that a library can't replace. */
static int is_python_or_uvloop(void *caller) {
    static __thread long cache[CALLERS]; /* Each entry is an address, followed by one bit for the answer. */
    long *entry = &cache[(long)caller % CALLERS];
    if (*entry >> 1 != (long)caller) {
        Dl_info own, python;
        int answer = dladdr(caller, &own) && dladdr(PyGILState_Check, &python) &&
                     (own.dli_fbase == python.dli_fbase || strstr(own.dli_fname, "uvloop"));
        *entry = (long)caller << 1 | answer;
    }
    return *entry & 1;
}

/* ---------------------------------------------------------------- clocks */

static Time time_of(long double seconds) { return (Time){seconds, (seconds - (long)seconds) * 1e9}; }

static Time stretched(const Time *time, long double factor) {
    long double seconds = time->tv_sec + time->tv_nsec / 1e9L;
    long double start = seconds > WALL_SECONDS_MIN ? plan->wall : plan->monotonic;
    return seconds < start ? *time : time_of(start + (seconds - start) * factor);
}

static double real_seconds(clockid_t clock) {
    Time time;
    REAL(clock_gettime)(clock, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static double real_now(void) { return real_seconds(CLOCK_MONOTONIC); }

static void sleep_until(double seconds) {
    Time time = time_of(seconds);
    while (REAL(clock_nanosleep)(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, 0) == EINTR) continue;
}

int clock_gettime(clockid_t clock, Time *time) {
    int result = REAL(clock_gettime)(clock, time);
    int counts_cpu = clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
    if (!counts_cpu && IS_SLOWED) *time = stretched(time, 1.0L / plan->factor);
    return result;
}

int clock_nanosleep(clockid_t clock, int flags, const Time *time, Time *left) {
    Time real = flags & TIMER_ABSTIME && IS_SLOWED ? stretched(time, plan->factor) : *time;
    return REAL(clock_nanosleep)(clock, flags, &real, left);
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const Time *time) {
    Time real = IS_SLOWED ? stretched(time, plan->factor) : *time;
    return REAL(sem_clockwait)(semaphore, clock, &real);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const Time *time) {
    Time real = IS_SLOWED ? stretched(time, plan->factor) : *time;
    clockid_t clock = time->tv_sec > WALL_SECONDS_MIN ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    return pthread_cond_clockwait(condition, mutex, clock, &real);
}

/* ---------------------------------------------------------------- the emulated core */

static void charge(void) {
    double used = real_seconds(CLOCK_PROCESS_CPUTIME_ID);
    busy_until = charged ? busy_until + (used - charged) * plan->factor : real_now();
    charged = used;
}

/* Wait until the emulated core has caught up with the work of all threads. */
static void rest(void) {
    charge();
    if (busy_until - real_now() < REST_SECONDS_MIN * plan->factor) return;
    void *state = PyGILState_Check() ? PyEval_SaveThread() : 0;
    sleep_until(busy_until);
    if (state) PyEval_RestoreThread(state);
}

int epoll_pwait(int file, struct epoll_event *events, int count, int timeout_ms, const sigset_t *mask) {
    if (!is_main_thread || !IS_SLOWED) return REAL(epoll_pwait)(file, events, count, timeout_ms, mask);
    double deadline = real_now() + timeout_ms * plan->factor / 1e3;
    rest();
    int ready = REAL(epoll_pwait)(file, events, count, 0, mask);
    double left = deadline - real_now();
    if (ready || (timeout_ms >= 0 && left <= 0)) return ready;
    ready = REAL(epoll_pwait)(file, events, count, timeout_ms < 0 ? -1 : left * 1e3 + 1, mask);
    charge();
    if (busy_until < real_now()) busy_until = real_now(); /* Idle time can't be saved up. */
    return ready;
}

/* Other processes must not see a result before the emulated core has computed it. A single byte comes from Python's
 * signal handler, which must not release the GIL. */
ssize_t write(int file, const void *data, size_t size) {
    if (is_main_thread && size > 1 && IS_SLOWED) rest();
    return REAL(write)(file, data, size);
}

/* The WAL syncs through the flags of this call. */
ssize_t pwritev64v2(int file, const struct iovec *parts, int count, off64_t offset, int flags) {
    double began = real_now();
    ssize_t result = REAL(pwritev64v2)(file, parts, count, offset, flags);
    if (flags && IS_SLOWED) sleep_until(began + SYNC_SECONDS * plan->factor);
    return result;
}
