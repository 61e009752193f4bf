/* write_floor: the least that daemons can do for a gated write. `scripts/bench cpu` runs it beside litefs.
**
** usage: write_floor replica PORT DIR
**        write_floor primary PORT DIR PROGRAM_PORT REPLICA_PORT REPLICA_PORT
** build: cc -O2 -o write_floor write_floor.c
**
** The primary passes a request to the program, which writes DIR/app.db. Then it reads the commit from the WAL, logs
** it, sends it, and syncs. After the first acknowledgement it tells the replicas, and responds. A replica logs,
** syncs and acknowledges, and writes the page when it is told.
**
** The primary also sends heartbeats, as often as litefs does with its default lease (consensus/src/timing.rs).
**
** Each has one thread and one client. They have no election, HTTP parser, checksum, compression or recovery, and
** they take the last frame for the whole commit. fuse_floor.c serves the program's directory.
**
** hyper-floor calls the functions floor_* behind a real HTTP library.
*/
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define PAGE_LEN 4096
#define FRAME_LEN (24 + PAGE_LEN)
/* The sizes of litefs's messages for such a commit. */
#define RECORD_LEN 303
#define ACK_LEN 54
#define CONFIRMED_LEN 38
#define LOG_LEN (16 << 20)
/* No frame begins with this byte, because no page has so high a number. */
#define HEARTBEAT 'h'
#define BUSY_BEAT_MS 100
#define REST_BEAT_MS 360
#define REST_AFTER_MS 3000

static char page[FRAME_LEN];

static long must(long result, const char *what) {
  if (result < 0) perror(what), exit(1);
  return result;
}

static int open_socket(const char *port, int listens) {
  struct sockaddr_in address = {AF_INET, htons(atoi(port)), {htonl(INADDR_LOOPBACK)}, {0}};
  int on = 1, fd = must(socket(AF_INET, SOCK_STREAM, 0), "socket");
  setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
  setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on); /* connections inherit it */
  if (!listens) return must(connect(fd, (struct sockaddr *)&address, sizeof address), "connect"), fd;
  must(bind(fd, (struct sockaddr *)&address, sizeof address), "bind");
  must(listen(fd, 1), "listen");
  puts("listening"), fflush(stdout);
  return must(accept(fd, 0, 0), "accept");
}

/* Its blocks are written before, so that a sync has no metadata to write. */
static int open_log(void) {
  int fd = must(open("log", O_RDWR | O_CREAT, 0600), "log");
  for (off_t at = 0; at < LOG_LEN; at += PAGE_LEN) must(pwrite(fd, page, PAGE_LEN, at), "log");
  return must(fsync(fd), "sync"), fd;
}

static void append(int log) {
  static off_t end;
  must(pwrite(log, page, RECORD_LEN, end), "log");
  end = (end + RECORD_LEN) % (LOG_LEN - RECORD_LEN);
}

static int receive(int fd, int len) { return recv(fd, page, len, MSG_WAITALL) == len; }

static void replica(char **words) {
  int log = open_log(), db = must(open("app.db", O_RDWR | O_CREAT, 0600), "app.db");
  int primary = open_socket(words[2], 1);
  while (receive(primary, RECORD_LEN)) {
    if (page[0] == HEARTBEAT) {
      must(write(primary, page, ACK_LEN), "answer");
      continue;
    }
    append(log);
    must(fdatasync(log), "sync");
    must(write(primary, page, ACK_LEN), "acknowledge");
    if (receive(primary, CONFIRMED_LEN)) must(pwrite(db, page, PAGE_LEN, 0), "app.db");
  }
}

static long now_ms(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static struct pollfd replicas[2];
static int primary_log, has_unread;
static long committed_at;

void floor_begin(const char *first_port, const char *second_port) {
  primary_log = open_log();
  replicas[0] = (struct pollfd){open_socket(first_port, 0), POLLIN, 0};
  replicas[1] = (struct pollfd){open_socket(second_port, 0), POLLIN, 0};
}

static void tell(int len) {
  for (int i = 0; i < 2; i++) must(write(replicas[i].fd, page, len), "tell");
  has_unread = 1;
}

/* Reads the acknowledgements of the last exchange. Waiting for the slower one would have cost a wake-up. */
static void drain(void) {
  for (int i = 0; has_unread && i < 2; i++) receive(replicas[i].fd, ACK_LEN);
}

/* Sends a heartbeat, and returns the milliseconds until the next. */
unsigned floor_beat(void) {
  drain();
  page[0] = HEARTBEAT;
  tell(RECORD_LEN);
  must(poll(replicas, 2, -1), "poll");
  return now_ms() - committed_at < REST_AFTER_MS ? BUSY_BEAT_MS : REST_BEAT_MS;
}

void floor_commit(void) {
  static int index = -1, wal = -1;
  drain();
  if (wal < 0) index = must(open("app.db-shm", O_RDONLY), "shm"), wal = must(open("app.db-wal", O_RDONLY), "wal");
  uint32_t header[12]; /* sqlite.org/walformat.html: the fifth word is the number of the last frame */
  must(pread(index, header, sizeof header, 0), "shm");
  must(pread(wal, page, FRAME_LEN, 32 + (off_t)(header[4] - 1) * FRAME_LEN), "wal");
  append(primary_log);
  tell(RECORD_LEN);
  must(fdatasync(primary_log), "sync");
  must(poll(replicas, 2, -1), "poll");
  tell(CONFIRMED_LEN);
  committed_at = now_ms();
}

/* Sends heartbeats until the client has a request. */
static void await_request(int client) {
  static long beat_at;
  for (long now; (now = now_ms()) >= beat_at || !poll(&(struct pollfd){client, POLLIN, 0}, 1, beat_at - now);) {
    beat_at = floor_beat();
    beat_at += now_ms();
  }
}

static void primary(char **words) {
  floor_begin(words[5], words[6]);
  int program = open_socket(words[4], 0), client = open_socket(words[2], 1), len;
  char text[4096];
  while (await_request(client), (len = read(client, text, sizeof text)) > 0) {
    must(write(program, text, len), "ask");
    len = must(read(program, text, sizeof text), "response");
    floor_commit();
    must(write(client, text, len), "respond");
  }
}

int main(int count, char **words) {
  if (count != 4 && count != 7) return fputs("usage: see the top of write_floor.c\n", stderr), 2;
  must(chdir(words[3]), words[3]);
  (count == 4 ? replica : primary)(words);
  return 0;
}
