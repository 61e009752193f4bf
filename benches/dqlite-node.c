/* A node of dqlite that commits on request. dqlite is a library, so the load runs in the node.
**
** usage: dqlite-node ID DIR PORT...      all nodes are on 127.0.0.1
** build: cc -O2 -o dqlite-node dqlite-node.c -ldqlite
**
** Node 1 begins the cluster and leads it. It prints "ready" once all nodes vote. Each line of its input is then a run,
** "ROWS CONNECTIONS SECONDS". The answer has the form of sqlbench's, and the table and its rows are those of sqlbench too.
** A node ends with its input.
**
** Programs reach dqlite by a socket, also in the same process: https://canonical.com/dqlite/docs/reference/wire-protocol.
** Its words are little-endian, and so must this machine be.
*/
#include <arpa/inet.h>
#include <dqlite.h>
#include <netinet/tcp.h>
#include <string.h>
#include <unistd.h>

#include "latencies.h"

enum request { OPEN = 3, PREPARE = 4, EXEC = 5, EXEC_SQL = 8, ADD = 12, ASSIGN = 13 };
enum { PROTOCOL_VERSION = 1, FAILURE = 0, MAX_WORDS = 64, MAX_WRITERS = 64 };

struct connection {
  int socket;
  uint64_t db, answer[MAX_WORDS];
};

static void die(const char *what) {
  fprintf(stderr, "dqlite-node: %s\n", what);
  exit(1);
}

static void receive(struct connection *c, void *to, size_t len) {
  if (recv(c->socket, to, len, MSG_WAITALL) != (ssize_t)len) die("the connection ended");
}

/* Sends `count` words: `first`, then `text` if there is one, then zeros. Returns 0, or the code of the failure. */
static uint64_t ask(struct connection *c, enum request type, uint64_t first, const char *text, size_t count) {
  uint64_t message[MAX_WORDS] = {count | (uint64_t)type << 32, first}, head;
  if (text) strncpy((char *)&message[2], text, sizeof message - 24);
  if (write(c->socket, message, 8 + count * 8) != (ssize_t)(8 + count * 8)) die("cannot send");
  receive(c, &head, 8);
  if ((uint32_t)head >= MAX_WORDS) die("an answer is too long");
  receive(c, c->answer, (uint32_t)head * 8);
  return (uint8_t)(head >> 32) == FAILURE ? c->answer[0] : 0;
}

static uint64_t ask_with_text(struct connection *c, enum request type, uint64_t first, const char *text) {
  return ask(c, type, first, text, 2 + strlen(text) / 8);
}

static void must(struct connection *c, uint64_t failure) {
  if (failure) die((const char *)&c->answer[1]);
}

static void run_sql(struct connection *c, const char *sql) { must(c, ask_with_text(c, EXEC_SQL, c->db, sql)); }

/* Returns a socket without Nagle's algorithm, as Go's are by default, or -1. */
static int dial(int port) {
  struct sockaddr_in to = {.sin_family = AF_INET, .sin_port = htons((uint16_t)port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
  int fd = socket(AF_INET, SOCK_STREAM, 0), on = 1;
  if (!setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on) && !connect(fd, (struct sockaddr *)&to, sizeof to)) return fd;
  close(fd);
  return -1;
}

/* Replaces dqlite's own function, with whose sockets some commits wait 40 ms. */
static int dial_node(void *unused, const char *address, int *fd) {
  (void)unused;
  *fd = dial(atoi(strchr(address, ':') + 1));
  return *fd < 0;
}

static struct connection connect_to(int port) {
  struct connection c = {.socket = dial(port)};
  uint64_t version = PROTOCOL_VERSION;
  if (c.socket < 0 || write(c.socket, &version, 8) != 8) die("cannot connect");
  return c;
}

static struct connection open_db(int port) {
  struct connection c = connect_to(port);
  uint64_t name;
  memcpy(&name, "b.db\0\0\0", 8);
  must(&c, ask(&c, OPEN, name, 0, 3));
  c.db = (uint32_t)c.answer[0];
  return c;
}

static void add_voters(char **ports, int count) {
  struct connection c = connect_to(atoi(ports[0]));
  for (int i = 1; i < count; i++) {
    char address[32];
    snprintf(address, sizeof address, "127.0.0.1:%s", ports[i]);
    must(&c, ask_with_text(&c, ADD, (uint64_t)i + 1, address));
    must(&c, ask(&c, ASSIGN, (uint64_t)i + 1, 0, 2)); /* the second word is the role, and a voter's is 0 */
  }
  close(c.socket);
}

struct writer {
  struct connection c;
  uint64_t insert;
  int rows;
  double end;
  pthread_t thread;
};

static void *write_until_end(void *arg) {
  struct writer *w = arg;
  for (double before = now(); before < w->end; before = now()) {
    if (w->rows > 1) run_sql(&w->c, "begin");
    for (int i = 0; i < w->rows; i++) {
      uint64_t failure;
      /* dqlite has no busy timeout. SQLite's begins with a pause of this length. */
      while ((failure = ask(&w->c, EXEC, w->insert, 0, 1)) == SQLITE_BUSY) usleep(1000);
      must(&w->c, failure);
    }
    if (w->rows > 1) run_sql(&w->c, "commit");
    record(now() - before);
  }
  return 0;
}

/* Commits into a new table, and prints the rate and the latencies. */
static void run(int port, int rows, int count, double seconds) {
  static struct writer writers[MAX_WRITERS];
  if (count < 1 || count > MAX_WRITERS) die("too many connections");
  for (int i = 0; i < count; i++) {
    struct connection *c = &writers[i].c;
    *c = open_db(port);
    if (i == 0) {
      run_sql(c, "drop table if exists t");
      run_sql(c, "create table t(id integer primary key, k int, v blob)");
      run_sql(c, "create index tk on t(k)");
    }
    must(c, ask_with_text(c, PREPARE, c->db, "insert into t(k,v) values(abs(random())%100000,randomblob(100))"));
    writers[i].insert = c->answer[0]; /* the ids of the database and the statement */
  }
  double start = now();
  for (int i = 0; i < count; i++) {
    writers[i].rows = rows;
    writers[i].end = start + seconds;
    if (pthread_create(&writers[i].thread, 0, write_until_end, &writers[i])) die("cannot start a thread");
  }
  for (int i = 0; i < count; i++) pthread_join(writers[i].thread, 0);
  report("dqlite", (double)latency_count, now() - start);
  for (int i = 0; i < count; i++) close(writers[i].c.socket);
}

int main(int argc, char **argv) {
  int id = argc > 3 ? atoi(argv[1]) : 0, node_count = argc - 3;
  if (id < 1 || id > node_count) die("usage: dqlite-node ID DIR PORT...");
  char **ports = argv + 3, address[32];
  snprintf(address, sizeof address, "127.0.0.1:%s", ports[id - 1]);
  dqlite_node *node;
  if (dqlite_node_create((dqlite_node_id)id, address, argv[2], &node)) die("cannot create the node");
  if (dqlite_node_set_bind_address(node, address) || dqlite_node_set_connect_func(node, dial_node, 0) || dqlite_node_start(node))
    die(dqlite_node_errmsg(node));
  if (id == 1) {
    add_voters(ports, node_count);
    puts("ready");
    fflush(stdout);
  }
  int rows, count;
  double seconds;
  while (scanf("%d %d %lf", &rows, &count, &seconds) == 3) run(atoi(ports[0]), rows, count, seconds);
  _exit(0);
}
