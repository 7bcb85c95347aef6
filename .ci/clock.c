// A library for LD_PRELOAD that moves the wall clock as the tests ask. Released programs ignore the variable themselves.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
  if (syscall(SYS_clock_gettime, clock, time) != 0) return -1;
  const char *path = clock == CLOCK_REALTIME ? getenv("CDN_TEST_CLOCK_OFFSET") : NULL;
  int error = errno;
  struct stat file;
  // The file's length is the offset in milliseconds.
  if (path && stat(path, &file) == 0) {
    long nanoseconds = time->tv_nsec + file.st_size % 1000 * 1000000;
    time->tv_sec += file.st_size / 1000 + nanoseconds / 1000000000;
    time->tv_nsec = nanoseconds % 1000000000;
  }
  errno = error;
  return 0;
}
