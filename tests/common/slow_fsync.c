// Makes a disk slow: with this library in LD_PRELOAD, each fsync takes 50 ms while the file $SLOW_FSYNC_FLAG exists.

#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delay(long call, int descriptor) {
    const char *flag = getenv("SLOW_FSYNC_FLAG");
    if (flag && access(flag, F_OK) == 0) {
        usleep(50000);
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return delay(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return delay(SYS_fdatasync, descriptor); }
