// Makes a disk slow. With this library in LD_PRELOAD, each fsync is delayed while the file $SLOW_FSYNC_FLAG exists: by
// the number of milliseconds in that file, or by 50 if it is empty. With a negative number, it fails. While the file
// $HUNG_UNLINK_FLAG exists, each unlink appends its path to that file, and waits. While the file $HUNG_READ_FLAG exists, so does
// a thread that has received the text "hang-here" from a socket.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delay(long call, int descriptor) {
    const char *path = getenv("SLOW_FSYNC_FLAG");
    int flag = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (flag >= 0) {
        char text[16] = {0};
        int milliseconds = read(flag, text, sizeof text - 1) > 0 ? atoi(text) : 50;
        close(flag);
        if (milliseconds < 0) {
            errno = EIO;
            return -1;
        }
        usleep(1000 * milliseconds);
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return delay(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return delay(SYS_fdatasync, descriptor); }

static void hang(const char *variable, const char *text) {
    const char *path = getenv(variable);
    int flag = path ? open(path, O_WRONLY | O_APPEND | O_CLOEXEC) : -1;
    if (flag >= 0) {
        dprintf(flag, "%s\n", text);
        close(flag);
        while (access(path, F_OK) == 0) usleep(10000);
    }
}

int unlink(const char *file) {
    hang("HUNG_UNLINK_FLAG", file);
    return unlinkat(AT_FDCWD, file, 0);
}

ssize_t recv(int descriptor, void *buffer, size_t length, int flags) {
    ssize_t count = recvfrom(descriptor, buffer, length, flags, NULL, NULL);
    if (count > 0 && getenv("HUNG_READ_FLAG") && memmem(buffer, count, "hang-here", 9)) hang("HUNG_READ_FLAG", "read");
    return count;
}
