// Makes a disk slow. With this library in LD_PRELOAD, each fsync is delayed while the file $SLOW_FSYNC_FLAG exists: by
// the number of milliseconds in that file, or by 50 if it is empty.

#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delay(long call, int descriptor) {
    const char *path = getenv("SLOW_FSYNC_FLAG");
    int flag = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (flag >= 0) {
        char text[16] = {0};
        int milliseconds = read(flag, text, sizeof text - 1) > 0 ? atoi(text) : 50;
        close(flag);
        usleep(1000 * milliseconds);
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return delay(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return delay(SYS_fdatasync, descriptor); }
