// Shifts a process's wall clock, and leaves its monotonic clock alone. Loaded with LD_PRELOAD; see `clocks.rs`.
//
// The file named by WALL_CLOCK_OFFSET_FILE holds the offset in seconds, as a native 64-bit integer. It is mapped into
// memory, so a test can step the clock by overwriting it.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *offset_s;

__attribute__((constructor)) static void map_offset(void) {
    int file = open(getenv("WALL_CLOCK_OFFSET_FILE"), O_RDONLY | O_CLOEXEC);
    offset_s = mmap(NULL, sizeof *offset_s, PROT_READ, MAP_SHARED, file, 0);
    if (offset_s == MAP_FAILED) {
        _exit(1);
    }
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && offset_s != NULL) {
        time->tv_sec += *offset_s;
    }
    return result;
}
