/* quorum_floor: the least that a commit of a majority costs on this disk and these cores.
**
** Three processes have a log each, which is filled with zeros beforehand. The first sends a record
** to the other two over loopback TCP. Each writes it and calls fdatasync, and the first waits for
** one answer. There is no SQLite, no FUSE and no second thread. Compare with quorum.py.
**
** usage: quorum_floor DIR [SECONDS]      prints: commits a second, mean microseconds of one
** build: cc -O2 -o quorum_floor quorum_floor.c
*/
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum {
  REPLICAS = 2,
  RECORD_LEN = 4096, /* about one insert of sqlbench: two pages, compressed */
  LOG_RECORDS = 4096,
};

static char record[RECORD_LEN];

static long must(long result, const char *what) {
  if (result < 0) {
    perror(what);
    exit(1);
  }
  return result;
}

static double now(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return (double)t.tv_sec + (double)t.tv_nsec * 1e-9;
}

static int open_log(const char *dir) {
  int log = must(open(dir, O_TMPFILE | O_RDWR, 0600), dir);
  for (int i = 0; i < LOG_RECORDS; i++) must(write(log, record, RECORD_LEN), "write");
  must(fsync(log), "fsync");
  return log;
}

static void append(int log, long commit_no) {
  must(pwrite(log, record, RECORD_LEN, commit_no % LOG_RECORDS * RECORD_LEN), "pwrite");
  must(fdatasync(log), "fdatasync");
}

/* Connects two sockets over loopback TCP. */
static void connect_pair(int ends[2]) {
  struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
  socklen_t len = sizeof at;
  int listener = must(socket(AF_INET, SOCK_STREAM, 0), "socket"), on = 1;
  must(bind(listener, (struct sockaddr *)&at, len), "bind");
  must(listen(listener, 1), "listen");
  must(getsockname(listener, (struct sockaddr *)&at, &len), "getsockname");
  ends[0] = must(socket(AF_INET, SOCK_STREAM, 0), "socket");
  must(connect(ends[0], (struct sockaddr *)&at, len), "connect");
  ends[1] = must(accept(listener, 0, 0), "accept");
  close(listener);
  for (int i = 0; i < 2; i++)
    must(setsockopt(ends[i], IPPROTO_TCP, TCP_NODELAY, &on, sizeof on), "setsockopt");
}

/* Answers each record with one byte, once it is on disk. */
static void replicate(int primary, int log) {
  for (long no = 1; recv(primary, record, RECORD_LEN, MSG_WAITALL) == RECORD_LEN; no++) {
    append(log, no);
    send(primary, "", 1, MSG_NOSIGNAL);
  }
  exit(0);
}

/* Waits until one of the replicas has answered a commit. */
static void wait_for_one(struct pollfd *replicas, long *answered, long commit_no) {
  for (int has_one = 0; !has_one;) {
    must(poll(replicas, REPLICAS, -1), "poll");
    for (int i = 0; i < REPLICAS; i++) {
      if (!replicas[i].revents) continue;
      char answers[256];
      long count = must(read(replicas[i].fd, answers, sizeof answers), "read");
      if (count == 0) exit(1); /* the replica has said why */
      answered[i] += count;
      has_one |= answered[i] == commit_no;
    }
  }
}

int main(int argc, char **argv) {
  if (argc < 2) {
    fprintf(stderr, "usage: quorum_floor DIR [SECONDS]\n");
    return 2;
  }
  struct pollfd replicas[REPLICAS];
  for (int i = 0; i < REPLICAS; i++) {
    int ends[2], log = open_log(argv[1]);
    connect_pair(ends);
    replicas[i] = (struct pollfd){.fd = ends[0], .events = POLLIN};
    if (must(fork(), "fork") == 0) {
      for (int j = 0; j <= i; j++) close(replicas[j].fd);
      replicate(ends[1], log);
    }
    close(ends[1]);
  }
  int log = open_log(argv[1]);
  long count = 0, answered[REPLICAS] = {0};
  double seconds = argc > 2 ? atof(argv[2]) : 3, start = now();
  while (now() - start < seconds) {
    count++;
    for (int i = 0; i < REPLICAS; i++) must(write(replicas[i].fd, record, RECORD_LEN), "write");
    append(log, count);
    wait_for_one(replicas, answered, count);
  }
  seconds = now() - start;
  printf("%.0f %.0f\n", (double)count / seconds, seconds / (double)count * 1e6);
  for (int i = 0; i < REPLICAS; i++) close(replicas[i].fd);
  while (wait(0) > 0) {}
  return 0;
}
