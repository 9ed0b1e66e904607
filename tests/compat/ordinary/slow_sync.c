// An LD_PRELOAD library that delays each fsync and fdatasync by the number of milliseconds in the
// file named by `SYNC_DELAY_FILE`. The failpoint `sync` does the same, but no release contains it.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static void delay(void) {
    const char *name = getenv("SYNC_DELAY_FILE");
    int file = name ? open(name, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0) return;

    char text[32] = "";
    long delay_ms = read(file, text, sizeof text - 1) > 0 ? atol(text) : 0;
    close(file);
    nanosleep(&(struct timespec){delay_ms / 1000, delay_ms % 1000 * 1000000}, NULL);
}

int fsync(int file) {
    delay();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    delay();
    return syscall(SYS_fdatasync, file);
}
