/* busy-app: the web program of `scripts/bench gated`. It has one thread, and does as little as a program can.
**
** usage: busy-app DATABASE PORT
** build: cc -O2 -o busy-app busy-app.c -lsqlite3
**
** POST /N     commits N rows one by one
** GET /       reads a row
** GET /large  sends 100 MB
**
** A request has no body, and arrives in one piece: the proxy writes it at once, over loopback.
*/
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

#define LARGE_LEN 100000000L
#define MAX_FD 4096

static const char *path;
static int poller;
static long unsent[MAX_FD]; /* the rest of each connection's body */

static void die(const char *what) {
  perror(what);
  exit(1);
}

/* Runs a statement, and returns whether it worked. The table is made after this program has started. */
static int run(sqlite3_stmt **statement, const char *sql) {
  static sqlite3 *db;
  if (!db) {
    if (sqlite3_open(path, &db) != SQLITE_OK) die(path);
    sqlite3_busy_timeout(db, 10000);
    sqlite3_exec(db, "PRAGMA synchronous = NORMAL", 0, 0, 0);
  }
  if (!*statement && sqlite3_prepare_v2(db, sql, -1, statement, 0) != SQLITE_OK) return 0;
  sqlite3_step(*statement);
  return sqlite3_reset(*statement) == SQLITE_OK;
}

static void watch(int operation, int fd, int events) {
  struct epoll_event event = {.events = events, .data.fd = fd};
  if (fd >= MAX_FD || epoll_ctl(poller, operation, fd, &event)) die("watch a connection");
}

/* These two return whether the connection stays open. */
static int respond(int fd) {
  static sqlite3_stmt *insert, *select;
  char text[4096];
  int is_good = 1, len = read(fd, text, sizeof text - 1);
  if (len <= 0) return 0;
  text[len] = 0;
  if (!strstr(text, "\r\n\r\n")) return 0;
  unsent[fd] = strncmp(text, "GET /large", 10) ? 0 : LARGE_LEN;
  if (unsent[fd]) {
    watch(EPOLL_CTL_MOD, fd, EPOLLOUT);
  } else if (!strncmp(text, "POST /", 6)) {
    for (int count = atoi(text + 6); count > 0 && is_good; count--)
      is_good = run(&insert, "INSERT INTO notes(body) VALUES (randomblob(100))");
  } else {
    is_good = run(&select, "SELECT max(id) FROM notes");
  }
  len = sprintf(text, "HTTP/1.1 %d X\r\nContent-Length: %ld\r\n\r\nok", is_good ? 200 : 500, unsent[fd] + 2);
  return send(fd, text, len, MSG_NOSIGNAL) == len;
}

/* Fills the socket, as servers do. With one piece in each turn, other clients would set the speed. */
static int send_more(int fd) {
  static const char piece[100000];
  for (long len; unsent[fd]; unsent[fd] -= len) {
    len = send(fd, piece, unsent[fd] < (long)sizeof piece ? unsent[fd] : (long)sizeof piece, MSG_NOSIGNAL);
    if (len < 0) return errno == EAGAIN;
  }
  watch(EPOLL_CTL_MOD, fd, EPOLLIN);
  return 1;
}

int main(int count, char **words) {
  if (count != 3) return fputs("usage: busy-app DATABASE PORT\n", stderr), 2;
  path = words[1];
  struct sockaddr_in address = {AF_INET, htons(atoi(words[2])), {htonl(INADDR_LOOPBACK)}, {0}};
  int on = 1, listener = socket(AF_INET, SOCK_STREAM, 0);
  setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
  setsockopt(listener, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on); /* connections inherit it */
  if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 1024)) die("listen");
  poller = epoll_create1(0);
  watch(EPOLL_CTL_ADD, listener, EPOLLIN);
  for (;;) {
    struct epoll_event events[64];
    int ready = epoll_wait(poller, events, 64, -1);
    for (int i = 0; i < ready; i++) {
      int fd = events[i].data.fd;
      if (fd == listener) {
        if ((fd = accept4(listener, 0, 0, SOCK_NONBLOCK)) < 0) die("accept");
        unsent[fd] = 0;
        watch(EPOLL_CTL_ADD, fd, EPOLLIN);
      } else if (!(unsent[fd] ? send_more(fd) : respond(fd))) {
        close(fd);
      }
    }
  }
}
