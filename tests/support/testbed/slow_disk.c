// Usage: slow_disk FILE COMMAND…. Executes the command, and delays each of its calls of fsync and fdatasync
// by the number of milliseconds in FILE. Needs Linux 5.19.
//
// A seccomp filter passes these calls to a supervisor process. Unlike a preloaded library, that also works
// for Go programs, such as etcd. The failpoint `sync` has the same effect, but no release contains it.

#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char *delay_path;
static int listener;

// Returns the descriptor on which the syncs of this process and of its descendants are announced.
static int intercept_syncs(void) {
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {.len = sizeof steps / sizeof *steps, .filter = steps};
    // Without the second flag, each signal would restart the delay.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;

    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) err(1, "cannot set no_new_privs");
    int descriptor = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (descriptor < 0) err(1, "cannot install the filter");
    return descriptor;
}

static unsigned read_delay_ms(void) {
    unsigned delay_ms = 0;
    FILE *file = fopen(delay_path, "r");
    if (file != NULL) {
        if (fscanf(file, "%u", &delay_ms) != 1) delay_ms = 0;
        fclose(file);
    }
    return delay_ms;
}

// Lets one sync continue after the delay. Each has its own thread, so that concurrent syncs overlap.
static void *release_sync(void *argument) {
    struct seccomp_notif *sync = argument;
    usleep(1000 * read_delay_ms());

    // This fails only if the command has exited meanwhile.
    struct seccomp_notif_resp response = {.id = sync->id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
    ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    free(sync);
    return NULL;
}

static _Noreturn void supervise(void) {
    for (;;) {
        struct seccomp_notif *sync = calloc(1, sizeof *sync);
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, sync) != 0) {
            // A signal has interrupted the sync before it was received, and it will be announced again.
            if (errno != ENOENT && errno != EINTR) err(1, "cannot receive a sync");
            free(sync);
            continue;
        }

        pthread_t thread;
        if (pthread_create(&thread, NULL, release_sync, sync) != 0) errx(1, "cannot start a thread");
        pthread_detach(thread);
    }
}

int main(int count, char **arguments) {
    if (count < 3) errx(2, "usage: slow_disk FILE COMMAND...");
    delay_path = arguments[1];
    listener = intercept_syncs();

    // The command keeps this process ID, so that its caller can signal and measure it.
    pid_t command = getpid();
    pid_t supervisor = fork();
    if (supervisor < 0) err(1, "cannot fork");
    if (supervisor == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (getppid() != command) return 0;
        supervise();
    }

    close(listener);
    execvp(arguments[2], arguments + 2);
    err(1, "cannot execute %s", arguments[2]);
}
