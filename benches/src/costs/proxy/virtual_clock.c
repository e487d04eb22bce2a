// A virtual clock for a gateway that runs under Callgrind, loaded with LD_PRELOAD. See `process.rs`.
//
// Time stands still until the benchmark advances it, so timers fire at the same points however busy the machine is.
// Each byte on standard input is a command: 0 dumps the instruction counts, and any other value advances the clock by
// that many milliseconds.

#define _GNU_SOURCE
#include <pthread.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// Marks the epoll event that announces a clock change.
#define CLOCK_EVENT UINT64_MAX

// All clocks start in the year 2100. Threads that wait on a futex until an absolute time therefore never time out.
static _Atomic int64_t now_ms = 4102444800000;
static int clock_changed_fd;

int clock_gettime(clockid_t clock, struct timespec *time) {
    (void)clock;
    int64_t milliseconds = now_ms;
    time->tv_sec = milliseconds / 1000;
    time->tv_nsec = milliseconds % 1000 * 1000000;
    return 0;
}

// Callgrind writes and resets its counts whenever this function is called (`--dump-before`).
__attribute__((noinline)) void dump_instruction_counts(void) {
    __asm__ volatile("");
}

static void *run_commands(void *unused) {
    (void)unused;
    unsigned char command;
    while (read(STDIN_FILENO, &command, 1) == 1) {
        if (command == 0) {
            dump_instruction_counts();
        } else {
            now_ms += command;
            eventfd_write(clock_changed_fd, 1);
        }
    }

    // The benchmark has exited. Without a running clock, the gateway could never finish a graceful shutdown.
    _exit(0);
}

static void start_command_thread(void) {
    pthread_t thread;
    clock_changed_fd = eventfd(0, EFD_CLOEXEC);
    if (clock_changed_fd < 0 || pthread_create(&thread, NULL, run_commands, NULL) != 0) {
        _exit(1);
    }
}

// Subscribes each tokio runtime to clock changes.
int epoll_create1(int flags) {
    // A library constructor would also start the thread in Valgrind's launcher, which inherits LD_PRELOAD.
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, start_command_thread);

    int epoll_fd = syscall(SYS_epoll_create1, flags);
    struct epoll_event event = {.events = EPOLLIN | EPOLLET, .data.u64 = CLOCK_EVENT};
    if (epoll_fd < 0 || epoll_ctl(epoll_fd, EPOLL_CTL_ADD, clock_changed_fd, &event) != 0) {
        return -1;
    }
    return epoll_fd;
}

// Waits for I/O, or until the timeout has passed in virtual time.
int epoll_wait(int epoll_fd, struct epoll_event *events, int capacity, int timeout_ms) {
    int64_t deadline_ms = timeout_ms < 0 ? INT64_MAX : now_ms + timeout_ms;
    for (;;) {
        int received = epoll_pwait(epoll_fd, events, capacity, timeout_ms == 0 ? 0 : -1, NULL);
        if (received < 0) {
            return received;
        }

        int kept = 0;
        for (int index = 0; index < received; index++) {
            if (events[index].data.u64 != CLOCK_EVENT) {
                events[kept++] = events[index];
            }
        }
        if (kept > 0 || now_ms >= deadline_ms) {
            return kept;
        }
    }
}
