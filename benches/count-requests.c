/* Counts the requests that a FUSE daemon reads from the kernel. LD_PRELOAD puts it into the daemon.
**
** build: cc -O2 -shared -fPIC -o count-requests.so count-requests.c
**
** FUSE_REQUEST_COUNTS names a file of 64 counters of 8 bytes, one for each opcode of <linux/fuse.h>.
** One read of /dev/fuse returns one request (fuse_dev_do_read in fs/fuse/dev.c).
*/
#include <fcntl.h>
#include <linux/fuse.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#define OPCODE_COUNT 64
#define DEV_FUSE makedev(10, 229) /* Documentation/admin-guide/devices.txt */

static uint64_t *counts;

__attribute__((constructor)) static void map_counts(void) {
  const char *path = getenv("FUSE_REQUEST_COUNTS");
  int file = path ? open(path, O_RDWR) : -1;
  counts = mmap(0, OPCODE_COUNT * sizeof *counts, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (counts == MAP_FAILED) abort();
  close(file);
}

ssize_t read(int fd, void *buffer, size_t room) {
  ssize_t len = syscall(SYS_read, fd, buffer, room);
  struct fuse_in_header head;
  struct stat file;
  if (len < (ssize_t)sizeof head) return len;
  memcpy(&head, buffer, sizeof head);
  if (head.len == len && head.opcode < OPCODE_COUNT && !fstat(fd, &file) && S_ISCHR(file.st_mode) && file.st_rdev == DEV_FUSE)
    __atomic_fetch_add(&counts[head.opcode], 1, __ATOMIC_RELAXED);
  return len;
}
