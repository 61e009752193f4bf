/* The least that a commit of a majority costs on this disk and these cores (for fuse_floor.c).
**
** Three processes have a log each, which is filled with zeros beforehand. The first sends a record
** to the other two over loopback TCP. Each writes it and calls fdatasync, and the first waits for
** one answer. The record is always the same: nothing is read, checked, compressed or applied.
*/
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum {
  REPLICAS = 2,
  RECORD_LEN = 4096, /* about one insert of sqlbench: two pages, compressed */
  LOG_RECORDS = 4096,
};

static char record[RECORD_LEN];
static struct pollfd replicas[REPLICAS];
static int own_log;

static long must(long result, const char *what) {
  if (result < 0) {
    perror(what);
    exit(1);
  }
  return result;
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
static void wait_for_one(long *answered, long commit_no) {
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

/* Starts the replicas. They end with this process. */
static void start_majority(const char *dir) {
  for (int i = 0; i < REPLICAS; i++) {
    int ends[2], log = open_log(dir);
    connect_pair(ends);
    replicas[i] = (struct pollfd){.fd = ends[0], .events = POLLIN};
    if (must(fork(), "fork") == 0) {
      for (int j = 0; j <= i; j++) close(replicas[j].fd);
      replicate(ends[1], log);
    }
    close(ends[1]);
  }
  own_log = open_log(dir);
}

/* Returns once two of the three logs have one more record on disk. */
static void commit_to_majority(void) {
  static long count, answered[REPLICAS];
  count++;
  for (int i = 0; i < REPLICAS; i++) must(write(replicas[i].fd, record, RECORD_LEN), "write");
  append(own_log, count);
  wait_for_one(answered, count);
}
