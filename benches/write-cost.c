/* write-cost: times `write` with the preloaded library and past it, in a process that is in debt.
**
** usage: litefs run -- write-cost DATABASE DIR PORT file|tcp|unix LENGTH SECONDS
** prints: the median nanoseconds of a write with the library, and without it
**
** DATABASE is in the mount, and has a table `notes`. DIR is outside the mount. PORT must be outside
** ip_local_port_range, or the library takes the accepted socket for a call (adr/0029).
*/
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <err.h>
#include <fcntl.h>
#include <gnu/lib-names.h>
#include <netinet/tcp.h>
#include <sqlite3.h>
#include <string.h>
#include <sys/un.h>
#include <unistd.h>

#include "latencies.h"

/* The writes of one slice must fit into a socket's buffer, because nobody reads meanwhile. */
enum { SLICE = 32, MAX_LENGTH = 1024, MAX_PAIRS = 1 << 18, PAIRS_IN_FILE = 256 };

typedef ssize_t Write(int, const void *, size_t);

static char bytes[SLICE * MAX_LENGTH];

static ssize_t must(ssize_t result, const char *what) {
  if (result < 0) err(1, "%s", what);
  return result;
}

/* Returns the accepted end of a new connection, and stores the other end in `peer`. */
static int accepted(const void *address, socklen_t length, int *peer) {
  int family = ((const struct sockaddr *)address)->sa_family, on = 1;
  int listener = must(socket(family, SOCK_STREAM, 0), "socket");
  must(bind(listener, address, length), "bind");
  must(listen(listener, 1), "listen");
  *peer = must(socket(family, SOCK_STREAM, 0), "socket");
  must(connect(*peer, address, length), "connect");
  int fd = must(accept(listener, 0, 0), "accept");
  if (family == AF_INET) must(setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on), "TCP_NODELAY");
  return fd;
}

static int open_output(const char *kind, int port, int *peer) {
  struct sockaddr_in tcp = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
  struct sockaddr_un local = {.sun_family = AF_UNIX, .sun_path = "socket"};
  if (!strcmp(kind, "tcp")) return accepted(&tcp, sizeof tcp, peer);
  if (!strcmp(kind, "unix")) return accepted(&local, sizeof local, peer);
  if (strcmp(kind, "file")) errx(2, "unknown output %s", kind);
  return must(open("file", O_WRONLY | O_CREAT | O_APPEND, 0600), "open");
}

/* The connection stays open, as a server's does. */
static void commit(const char *path) {
  sqlite3 *db;
  const char *sql = "pragma busy_timeout = 5000; pragma synchronous = normal; insert into notes default values";
  if (sqlite3_open(path, &db) || sqlite3_exec(db, sql, 0, 0, 0)) errx(1, "%s: %s", path, sqlite3_errmsg(db));
}

static double time_slice(Write *function, int fd, int peer, ssize_t length) {
  double began = now();
  for (int i = 0; i < SLICE; i++)
    if (must(function(fd, bytes, length), "write") != length) errx(1, "a write was short");
  double took = now() - began;
  if (peer >= 0) must(recv(peer, bytes, SLICE * length, MSG_WAITALL), "recv");
  return took;
}

static double median_ns(double *slices, size_t count) {
  qsort(slices, count, sizeof *slices, by_value);
  return slices[count / 2] / SLICE * 1e9;
}

int main(int argc, char **argv) {
  if (argc != 7) errx(2, "usage: write-cost DATABASE DIR PORT file|tcp|unix LENGTH SECONDS");
  int length = atoi(argv[5]), peer = -1;
  if (length < 1 || length > MAX_LENGTH) errx(2, "LENGTH must be 1 to %d", MAX_LENGTH);
  /* A search that begins in the C library does not find the preloaded one. */
  Write *functions[] = {write, (Write *)dlsym(dlopen(LIBC_SO, RTLD_LAZY | RTLD_NOLOAD), "write")};
  if (!functions[1] || functions[0] == functions[1]) errx(1, "no preloaded library has replaced `write`");

  must(chdir(argv[2]), argv[2]);
  int fd = open_output(argv[4], atoi(argv[3]), &peer);
  /* This follows `connect`, which is a call and would pay the debt. */
  commit(argv[1]);

  static double slices[2][MAX_PAIRS];
  size_t count = 0;
  double end = now() + atof(argv[6]);
  do {
    /* A fixed order could give one function all the writes that begin a page. */
    int first = random() & 1;
    slices[first][count] = time_slice(functions[first], fd, peer, length);
    slices[!first][count] = time_slice(functions[!first], fd, peer, length);
    if (++count % PAIRS_IN_FILE == 0 && peer < 0) must(ftruncate(fd, 0), "ftruncate");
  } while (count < MAX_PAIRS && now() < end);
  printf("%.1f %.1f\n", median_ns(slices[0], count), median_ns(slices[1], count));
}
