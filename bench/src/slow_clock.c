// Makes time pass 32 times slower for a process. See instructions.rs.
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_MONOTONIC) {
        time->tv_nsec = (time->tv_sec % 32 * 1000000000L + time->tv_nsec) / 32;
        time->tv_sec /= 32;
    }
    return result;
}

int epoll_wait(int poll, struct epoll_event *events, int count, int ms) {
    return epoll_pwait(poll, events, count, ms > 0 && ms < 1 << 20 ? 32 * ms : ms, nullptr);
}
