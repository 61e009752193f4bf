/* busy-clients: the clients of `scripts/bench peers`. Each sends its next write once it has a response.
**
** usage: busy-clients PORT CONNECTIONS SECONDS
** build: cc -O2 -o busy-clients busy-clients.c
**
** Prints a line like sqlbench's. It ends with 1 at any response other than 200.
*/
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

#include "latencies.h"

#define MAX_CONNECTIONS 1024

static const char request[] = "POST /1 HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n";

struct client {
  int fd;
  double sent_at;
  size_t len;
  char response[2048];
};

static void die(const char *what) {
  fprintf(stderr, "busy-clients: %s\n", what);
  exit(1);
}

static void send_request(struct client *client) {
  client->sent_at = now();
  client->len = 0;
  if (write(client->fd, request, sizeof request - 1) < 0) die("cannot send");
}

/* Reads what has arrived, and returns whether the response is complete. */
static int receive(struct client *client) {
  char *text = client->response;
  ssize_t count = read(client->fd, text + client->len, sizeof client->response - 1 - client->len);
  if (count <= 0) die("the connection has ended");
  client->len += (size_t)count;
  text[client->len] = 0;
  const char *end = strstr(text, "\r\n\r\n"), *length = strcasestr(text, "content-length:");
  if (!end) return 0;
  if (strncmp(text, "HTTP/1.1 200", 12) != 0 || !length) die(text);
  return client->len == (size_t)(end + 4 - text) + strtoul(length + 15, 0, 10);
}

int main(int argc, char **argv) {
  static struct client clients[MAX_CONNECTIONS];
  int count = argc == 4 ? atoi(argv[2]) : 0, poller = epoll_create1(0), on = 1;
  if (count < 1 || count > MAX_CONNECTIONS) die("usage: busy-clients PORT CONNECTIONS SECONDS");
  struct sockaddr_in proxy = {.sin_family = AF_INET, .sin_port = htons((uint16_t)atoi(argv[1]))};
  proxy.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  for (int i = 0; i < count; i++) {
    int fd = clients[i].fd = socket(AF_INET, SOCK_STREAM, 0);
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = &clients[i]};
    if (connect(fd, (struct sockaddr *)&proxy, sizeof proxy) != 0) die("cannot connect");
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    epoll_ctl(poller, EPOLL_CTL_ADD, fd, &event);
  }
  double began = now(), until = began + atof(argv[3]);
  for (int i = 0; i < count; i++) send_request(&clients[i]);
  while (count > 0) {
    struct epoll_event events[64];
    int ready = epoll_wait(poller, events, 64, -1);
    for (int i = 0; i < ready; i++) {
      struct client *client = events[i].data.ptr;
      if (!receive(client)) continue;
      record(now() - client->sent_at);
      if (now() < until) send_request(client);
      else count--;
    }
  }
  report("writes", (double)latency_count, now() - began);
  return 0;
}
