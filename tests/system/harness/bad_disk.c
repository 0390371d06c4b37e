/* Loaded into a node with LD_PRELOAD; see bad_disk.py. It delays each call that makes data durable.

   The file that BAD_DISK_RULE names holds a delay in milliseconds (-1: until the rule changes), and a text that the
   path of a delayed file must contain. Without that file, nothing is delayed. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

#define POLL_MICROSECONDS 20000

static long delay_ms(int descriptor) {
    char text[256], link[64], path[4096] = "";
    long ms = 0;
    FILE *rule = fopen(getenv("BAD_DISK_RULE"), "re");
    if (rule == NULL) return 0;
    int fields = fscanf(rule, "%ld %255s", &ms, text);
    fclose(rule);
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    if (fields != 2 || readlink(link, path, sizeof path - 1) < 0) return 0;
    return strstr(path, text) == NULL ? 0 : ms;
}

static void delay(int descriptor) {
    int error = errno;
    long ms;
    while ((ms = delay_ms(descriptor)) < 0) usleep(POLL_MICROSECONDS);
    if (ms > 0) usleep(ms * 1000);
    errno = error;
}

int fsync(int descriptor) {
    delay(descriptor);
    return ((typeof(&fsync))dlsym(RTLD_NEXT, "fsync"))(descriptor);
}

int fdatasync(int descriptor) {
    delay(descriptor);
    return ((typeof(&fdatasync))dlsym(RTLD_NEXT, "fdatasync"))(descriptor);
}

ssize_t pwritev64v2(int descriptor, const struct iovec *buffers, int count, off64_t offset, int flags) {
    if (flags != 0) delay(descriptor);
    return ((typeof(&pwritev64v2))dlsym(RTLD_NEXT, "pwritev64v2"))(descriptor, buffers, count, offset, flags);
}
