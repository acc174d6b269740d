// Makes io_uring look like that of Linux 5.10: flags of later kernels are refused, and the features that came
// with 5.11 are missing. This library is loaded before the C library.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdarg.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { KNOWN_SETUP = 0x7f, KNOWN_ENTER = 0x7, KNOWN_FEATURES = 0x7f };

long syscall(long number, ...) {
    static long (*real)(long, ...);
    if (!real) real = (long (*)(long, ...))dlsym(RTLD_NEXT, "syscall");

    va_list list;
    va_start(list, number);
    long a[6];
    for (int i = 0; i < 6; i++) a[i] = va_arg(list, long);
    va_end(list);

    if (number == SYS_io_uring_setup) {
        uint32_t *parameters = (uint32_t *)a[1]; // sq_entries, cq_entries, flags, cpu, idle, features
        if (parameters[2] & ~KNOWN_SETUP) {
            errno = EINVAL;
            return -1;
        }
        long ring = real(number, a[0], a[1]);
        if (ring >= 0) parameters[5] &= KNOWN_FEATURES;
        return ring;
    }

    if (number == SYS_io_uring_enter && (a[3] & ~KNOWN_ENTER)) {
        errno = EINVAL;
        return -1;
    }
    return real(number, a[0], a[1], a[2], a[3], a[4], a[5]);
}
