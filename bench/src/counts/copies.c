// Counts the bytes that a process copies through the C library. `copies.rs` preloads this library, and reads the counts.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

struct counts {
    uint64_t memory_bytes;
    uint64_t kernel_bytes;
};

// The constructors of other libraries may copy before the file is mapped.
static struct counts early_counts;
static struct counts *counts = &early_counts;

__attribute__((constructor)) static void map_counts(void) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/copies.%d", getenv("COUNTS_DIR"), getpid());

    void *mapped = MAP_FAILED;
    int file = open(path, O_RDWR | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    if (file >= 0 && ftruncate(file, sizeof *counts) == 0) {
        mapped = mmap(NULL, sizeof *counts, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    }
    if (mapped == MAP_FAILED) {
        perror(path);
        _exit(1);
    }
    close(file);
    counts = mapped;

    // Guards and QEMU must run without this library.
    unsetenv("LD_PRELOAD");
}

static uint64_t message_bytes(const struct mmsghdr *messages, int count) {
    uint64_t bytes = 0;
    for (int index = 0; index < count; index++) {
        bytes += messages[index].msg_len;
    }
    return bytes;
}

// Replaces a function of the C library with one that calls it, and adds `bytes` to a count. Each of these functions
// has at most six integers or pointers as arguments. Those travel in registers, so one signature serves all.
#define COUNT(name, count, bytes)                                                    \
    long counted_##name(long, long, long, long, long, long) __asm__(#name);          \
    long counted_##name(long a1, long a2, long a3, long a4, long a5, long a6) {      \
        static long (*_Atomic next)(long, long, long, long, long, long);             \
        if (!next) {                                                                 \
            next = (long (*)(long, long, long, long, long, long))dlsym(RTLD_NEXT, #name); \
        }                                                                            \
        long result = next(a1, a2, a3, a4, a5, a6);                                  \
        __atomic_fetch_add(&counts->count, (bytes), __ATOMIC_RELAXED);               \
        return result;                                                               \
    }

#define COUNT_COPY(name) COUNT(name, memory_bytes, a3)
#define COUNT_IO(name) COUNT(name, kernel_bytes, result > 0 ? result : 0)
#define COUNT_MESSAGES(name) COUNT(name, kernel_bytes, message_bytes((void *)a2, (int)result))

COUNT_COPY(memcpy)
COUNT_COPY(memmove)
COUNT_COPY(__memcpy_chk)
COUNT_COPY(__memmove_chk)

COUNT_IO(read)
COUNT_IO(readv)
COUNT_IO(pread)
COUNT_IO(pread64)
COUNT_IO(preadv)
COUNT_IO(preadv64)
COUNT_IO(write)
COUNT_IO(writev)
COUNT_IO(pwrite)
COUNT_IO(pwrite64)
COUNT_IO(pwritev)
COUNT_IO(pwritev64)
COUNT_IO(copy_file_range)
COUNT_IO(sendfile)
COUNT_IO(sendfile64)
COUNT_IO(recv)
COUNT_IO(recvfrom)
COUNT_IO(recvmsg)
COUNT_IO(send)
COUNT_IO(sendto)
COUNT_IO(sendmsg)

COUNT_MESSAGES(recvmmsg)
COUNT_MESSAGES(sendmmsg)
