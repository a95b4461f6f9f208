// Makes cachegrind write its counts while the process goes on. `cachegrind.rs` preloads this library.
//
// Cachegrind writes its counts only when a process ends, and a forked child begins with the counts of its parent. So a
// thread waits for a byte on a pipe, forks a child that ends at once, and gives the child's file a known name.

#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

static const char *dir;
static int requests;

static void path_of(char path[PATH_MAX], const char *name, pid_t pid) {
    snprintf(path, PATH_MAX, "%s/%s.%d", dir, name, pid);
}

static void *serve(void *unused) {
    char request;
    while (read(requests, &request, 1) == 1) {
        pid_t child = fork();
        if (child == 0) {
            _exit(0);
        }

        char written[PATH_MAX], snapshot[PATH_MAX];
        path_of(written, "cachegrind", child);
        path_of(snapshot, "snapshot", getpid());
        if (child < 0 || waitpid(child, NULL, 0) < 0 || rename(written, snapshot) < 0) {
            break;
        }
    }
    perror("take a snapshot of cachegrind's counts");
    _exit(1);
    return unused;
}

__attribute__((constructor)) static void start(void) {
    // Valgrind's launcher loads this library too. Only the program under valgrind has valgrind's own library.
    const char *preloaded = getenv("LD_PRELOAD");
    if (!preloaded || !strstr(preloaded, "vgpreload")) {
        return;
    }
    // Guards and QEMU must run without this library.
    unsetenv("LD_PRELOAD");
    dir = getenv("COUNTS_DIR");

    // A pipe that is also open for writing has no end of file between two requests.
    char path[PATH_MAX];
    path_of(path, "requests", getpid());
    requests = mkfifo(path, 0600) == 0 ? open(path, O_RDWR | O_CLOEXEC) : -1;

    // The thread inherits a mask without any signal, so that it takes none that is meant for the node.
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    pthread_t thread;
    if (requests < 0 || pthread_create(&thread, NULL, serve, NULL) != 0) {
        perror(path);
        _exit(1);
    }
    pthread_sigmask(SIG_SETMASK, &before, NULL);
}
