/* The clock, and the latencies of a run. The C programs of the benchmarks share them. */
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

static double now(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return (double)t.tv_sec + (double)t.tv_nsec * 1e-9;
}

static double *latencies;
static size_t latency_count, latency_room;

static inline void record(double seconds) {
  static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
  pthread_mutex_lock(&lock);
  if (latency_count == latency_room) {
    latency_room = latency_room ? latency_room * 2 : 65536;
    latencies = realloc(latencies, latency_room * sizeof *latencies);
    if (!latencies) abort();
  }
  latencies[latency_count++] = seconds;
  pthread_mutex_unlock(&lock);
}

static int by_value(const void *a, const void *b) {
  double x = *(const double *)a, y = *(const double *)b;
  return (x > y) - (x < y);
}

/* Prints the rate, and the microseconds of 50 %, 99 %, 90 %, 99.9 % and all. Forgets the latencies. */
static inline void report(const char *workload, double ops, double seconds) {
  static const double parts[] = {.5, .99, .9, .999, 1};
  printf("%s %.1f", workload, ops / seconds);
  if (latency_count)
    qsort(latencies, latency_count, sizeof *latencies, by_value);
  for (size_t i = 0; i < sizeof parts / sizeof *parts; i++) {
    size_t at = (size_t)((double)latency_count * parts[i]);
    printf(" %.1f", latency_count ? latencies[at < latency_count ? at : latency_count - 1] * 1e6 : 0.);
  }
  printf("\n");
  fflush(stdout);
  latency_count = 0;
}
