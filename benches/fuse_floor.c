/* The least that a FUSE daemon can do for SQLite. No file system on FUSE that keeps SQLite's files
** and honours its syncs needs fewer requests, or less work for each.
**
** usage: fuse_floor BACKING MOUNTPOINT passthrough|writeback [spin|watch|quorum|locks]     as root; SIGTERM ends it
** build: cc -O2 -o fuse_floor fuse_floor.c
**
** It has no library, no lock, no subdirectory and no check of permissions. The kernel may keep all
** names and attributes for a day. All optional requests are refused once, and never come again.
** With `spin` it never sleeps, so a request does not have to wake it. That takes a whole core.
** With `watch` it sees each write to a WAL, as write forwarding needs. With `quorum`, one that ends a
** commit also waits for a majority. With synchronous=NORMAL no other call can still fail the commit.
** With `locks` it is asked for each lock and unlock. It grants all, so only one process may use it.
*/
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#include "majority.h"

#define DAY 86400
#define MAX_WRITE (1 << 20)
#define MAX_FILES 1024

/* Protocol 7.40 (include/uapi/linux/fuse.h of Linux 6.9), which older headers lack. */
#define PASSTHROUGH_IN_FLAGS2 (1 << 5)
#define OPEN_PASSTHROUGH (1 << 7)
struct backing_map { int32_t fd; uint32_t flags; uint64_t padding; };
struct open_out { uint64_t fh; uint32_t flags; int32_t backing_id; };
#define BACKING_OPEN _IOW(229, 1, struct backing_map)
#define BACKING_CLOSE _IOW(229, 2, uint32_t)

/* A node's number is its descriptor. The kernel's number of the root, 1, is no file's descriptor. */
static struct { char name[256]; uint64_t lookups; int backing_id; } nodes[MAX_FILES];
static int device, root, has_passthrough, watches_wal, has_quorum, serves_locks;
static char request[MAX_WRITE + 4096], data[MAX_WRITE];
static struct fuse_in_header *const head = (void *)request;

static void die(const char *what) { perror(what); exit(1); }

static void reply(int error, const void *body, size_t len) {
  struct fuse_out_header out = {sizeof out + (error ? 0 : len), -error, head->unique};
  struct iovec parts[] = {{&out, sizeof out}, {(void *)body, out.len - sizeof out}};
  if (writev(device, parts, 2) < 0 && errno != ENOENT) die("reply");
}

static void reply_result(long result) { reply(result < 0 ? errno : 0, 0, 0); }

static struct fuse_attr attributes(int fd) {
  struct stat s;
  if (fstat(fd, &s)) die("fstat");
  return (struct fuse_attr){.ino = s.st_ino, .size = s.st_size, .blocks = s.st_blocks, .mtime = s.st_mtime,
                            .mode = s.st_mode, .nlink = s.st_nlink, .blksize = s.st_blksize};
}

static void reply_attributes(int fd) {
  struct fuse_attr_out out = {.attr_valid = DAY, .attr = attributes(fd)};
  reply(0, &out, sizeof out);
}

static int find(const char *name) {
  for (int fd = 0; fd < MAX_FILES; fd++)
    if (nodes[fd].lookups && !strcmp(nodes[fd].name, name)) return fd;
  return -1;
}

/* Returns the entry of a name. That of a missing name has the number 0. */
static struct fuse_entry_out look_up(const char *name, int flags) {
  int fd = find(name);
  if (fd < 0) fd = openat(root, name, O_RDWR | O_NOATIME | flags, 0644);
  if (fd < 0) return (struct fuse_entry_out){.entry_valid = DAY};
  if (fd >= MAX_FILES) die("too many files");
  snprintf(nodes[fd].name, sizeof nodes[fd].name, "%s", name);
  nodes[fd].lookups++;
  return (struct fuse_entry_out){.nodeid = fd, .entry_valid = DAY, .attr_valid = DAY, .attr = attributes(fd)};
}

static void forget(uint64_t fd, uint64_t count) {
  if (fd == FUSE_ROOT_ID || (nodes[fd].lookups -= count)) return;
  if (nodes[fd].backing_id) ioctl(device, BACKING_CLOSE, &nodes[fd].backing_id);
  nodes[fd].backing_id = 0;
  close(fd);
}

static int is_watched_wal(int fd) {
  const char *suffix = strrchr(nodes[fd].name, '-');
  return watches_wal && suffix && !strcmp(suffix, "-wal");
}

static struct open_out open_file(int fd) {
  if (is_watched_wal(fd)) return (struct open_out){.flags = FOPEN_DIRECT_IO};
  if (!has_passthrough) return (struct open_out){.flags = FOPEN_KEEP_CACHE};
  if (!nodes[fd].backing_id) nodes[fd].backing_id = ioctl(device, BACKING_OPEN, &(struct backing_map){.fd = fd});
  if (nodes[fd].backing_id < 0) die("passthrough");
  return (struct open_out){.flags = OPEN_PASSTHROUGH, .backing_id = nodes[fd].backing_id};
}

static void init(const struct fuse_init_in *in) {
  has_passthrough = has_passthrough && in->flags & FUSE_INIT_EXT && in->flags2 & PASSTHROUGH_IN_FLAGS2;
  uint32_t flags = FUSE_ASYNC_READ | FUSE_BIG_WRITES | FUSE_MAX_PAGES | FUSE_HANDLE_KILLPRIV_V2;
  if (serves_locks) flags |= FUSE_POSIX_LOCKS;
  struct fuse_init_out out = {
      .major = 7, .minor = 40, .max_readahead = in->max_readahead, .max_write = MAX_WRITE, .max_pages = 256,
      .flags = in->flags & (flags | (has_passthrough ? FUSE_INIT_EXT : FUSE_WRITEBACK_CACHE)),
      .flags2 = has_passthrough ? PASSTHROUGH_IN_FLAGS2 : 0};
  (&out.flags2)[1] = has_passthrough; /* max_stack_depth */
  reply(0, &out, sizeof out);
  printf("mounted, passthrough %s\n", has_passthrough ? "true" : "false");
  fflush(stdout);
}

/* SQLite writes a frame's header of 24 bytes, and then its page. The header of a commit has the size of
** the database in bytes 4 to 7 (section 4.1 of https://sqlite.org/fileformat.html). */
static void see_wal_write(const char *bytes, size_t len) {
  static int is_commit;
  if (is_commit && has_quorum) commit_to_majority();
  is_commit = len == 24 && memcmp(bytes + 4, "\0\0\0\0", 4);
}

/* The harness lists the directory to clean it up. */
static void list(const struct fuse_read_in *in) {
  DIR *dir = fdopendir(openat(root, ".", O_RDONLY));
  size_t len = 0;
  seekdir(dir, in->offset);
  for (struct dirent *entry; (entry = readdir(dir));) {
    struct fuse_dirent out = {entry->d_ino, entry->d_off, strlen(entry->d_name), entry->d_type};
    if (len + FUSE_DIRENT_SIZE(&out) > in->size) break;
    memcpy(mempcpy(data + len, &out, FUSE_NAME_OFFSET), entry->d_name, out.namelen);
    len += FUSE_DIRENT_SIZE(&out);
  }
  closedir(dir);
  reply(0, data, len);
}

static void serve(void *body) {
  int fd = head->nodeid == FUSE_ROOT_ID ? root : (int)head->nodeid;
  switch (head->opcode) {
  case FUSE_INIT: return init(body);
  case FUSE_READDIR: return list(body);
  case FUSE_GETATTR: return reply_attributes(fd);
  case FUSE_RELEASE: return reply(0, 0, 0);
  case FUSE_SETLK:
  case FUSE_SETLKW: return reply(0, 0, 0);
  case FUSE_GETLK: return reply(0, &(struct fuse_lk_out){.lk.type = F_UNLCK}, sizeof(struct fuse_lk_out));
  case FUSE_FLUSH: return reply(serves_locks ? 0 : ENOSYS, 0, 0); /* a close ends the locks of its process */
  case FUSE_INTERRUPT: return;
  case FUSE_FORGET: return forget(head->nodeid, ((struct fuse_forget_in *)body)->nlookup);
  case FUSE_BATCH_FORGET: {
    struct fuse_batch_forget_in *in = body;
    struct fuse_forget_one *each = (void *)(in + 1);
    for (uint32_t i = 0; i < in->count; i++) forget(each[i].nodeid, each[i].nlookup);
    return;
  }
  case FUSE_LOOKUP: {
    struct fuse_entry_out out = look_up(body, 0);
    return reply(0, &out, sizeof out);
  }
  case FUSE_OPEN: {
    struct open_out out = open_file(fd);
    return reply(0, &out, sizeof out);
  }
  case FUSE_CREATE: {
    struct { struct fuse_entry_out entry; struct open_out open; } out;
    out.entry = look_up((char *)body + sizeof(struct fuse_create_in), O_CREAT);
    if (!out.entry.nodeid) return reply(errno, 0, 0);
    out.open = open_file(out.entry.nodeid);
    return reply(0, &out, sizeof out);
  }
  case FUSE_UNLINK:
    if ((fd = find(body)) >= 0) nodes[fd].name[0] = 0;
    return reply_result(unlinkat(root, body, 0));
  case FUSE_SETATTR: {
    struct fuse_setattr_in *in = body;
    if (in->valid & FATTR_SIZE && ftruncate(fd, in->size)) return reply(errno, 0, 0);
    /* A writeback ignores the answer, and an fstat would make the kernel send the time more often. */
    if (in->valid & FATTR_FH && !(in->valid & FATTR_SIZE)) return reply(0, data, sizeof(struct fuse_attr_out));
    return reply_attributes(fd);
  }
  case FUSE_READ: {
    struct fuse_read_in *in = body;
    ssize_t len = pread(fd, data, in->size, in->offset);
    return reply(len < 0 ? errno : 0, data, len);
  }
  case FUSE_WRITE: {
    struct fuse_write_in *in = body;
    if (is_watched_wal(fd)) see_wal_write((char *)(in + 1), in->size);
    ssize_t len = pwrite(fd, in + 1, in->size, in->offset);
    return reply(len < 0 ? errno : 0, &(struct fuse_write_out){.size = len}, sizeof(struct fuse_write_out));
  }
  case FUSE_FSYNC:
  case FUSE_FSYNCDIR:
    return reply_result(((struct fuse_fsync_in *)body)->fsync_flags & 1 ? fdatasync(fd) : fsync(fd));
  default: return reply(ENOSYS, 0, 0);
  }
}

int main(int argc, char **argv) {
  if (argc < 4) {
    fprintf(stderr, "usage: fuse_floor BACKING MOUNTPOINT passthrough|writeback [spin|watch|quorum|locks]\n");
    return 2;
  }
  has_passthrough = !strcmp(argv[3], "passthrough");
  const char *more = argc > 4 ? argv[4] : "";
  if ((has_quorum = !strcmp(more, "quorum"))) start_majority(argv[1]);
  serves_locks = !strcmp(more, "locks");
  watches_wal = has_quorum || !strcmp(more, "watch");
  if ((root = open(argv[1], O_RDONLY | O_DIRECTORY)) < 0) die(argv[1]);
  if ((device = open("/dev/fuse", O_RDWR | (strcmp(more, "spin") ? 0 : O_NONBLOCK))) < 0) die("/dev/fuse");
  char options[99];
  snprintf(options, sizeof options, "fd=%d,rootmode=40000,user_id=0,group_id=0", device);
  if (mount("floor", argv[2], "fuse", MS_NOSUID | MS_NODEV | MS_NOATIME, options)) die("mount");
  for (;;) {
    if (read(device, request, sizeof request) > 0) serve(head + 1);
    else if (errno == ENODEV) return 0;
    else if (errno != EAGAIN && errno != EINTR && errno != ENOENT) die("read a request");
  }
}
