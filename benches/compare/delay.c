// Usage: delay FROM TO MICROSECONDS
// Forwards the loopback port FROM to the port TO, and delays the data in each direction. Bandwidth is not limited.

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

struct chunk {
    struct chunk *next;
    int64_t due_ns;
    size_t size;
    char data[];
};

// The chunks that have been read from one socket of a connection, oldest first.
struct direction {
    struct chunk *first, **end;
};

static int64_t delay_ns;
static struct sockaddr_in target;

static int64_t now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * INT64_C(1000000000) + time.tv_nsec;
}

static struct sockaddr_in loopback(const char *port) {
    return (struct sockaddr_in){AF_INET, htons(atoi(port)), {htonl(INADDR_LOOPBACK)}};
}

static void drop_first(struct direction *direction) {
    struct chunk *chunk = direction->first;
    direction->first = chunk->next;
    if (!direction->first) direction->end = &direction->first;
    free(chunk);
}

// Relays between two sockets until one of them is closed.
static void relay(struct pollfd sockets[2], struct direction directions[2]) {
    char buffer[1 << 16];
    for (;;) {
        int64_t wait_ns = 100000000;
        for (int side = 0; side < 2; side++) {
            struct chunk *chunk;
            while ((chunk = directions[side].first) && chunk->due_ns <= now_ns()) {
                if (send(sockets[!side].fd, chunk->data, chunk->size, MSG_NOSIGNAL) < 0) return;
                drop_first(&directions[side]);
            }
            if (chunk && chunk->due_ns - now_ns() < wait_ns) wait_ns = chunk->due_ns - now_ns();
        }
        if (ppoll(sockets, 2, &(struct timespec){0, wait_ns > 0 ? wait_ns : 0}, NULL) <= 0) continue;
        for (int side = 0; side < 2; side++) {
            if (!sockets[side].revents) continue;
            ssize_t size = read(sockets[side].fd, buffer, sizeof buffer);
            struct chunk *chunk = size > 0 ? malloc(sizeof *chunk + size) : NULL;
            if (!chunk) return;
            *chunk = (struct chunk){NULL, now_ns() + delay_ns, size};
            memcpy(chunk->data, buffer, size);
            *directions[side].end = chunk;
            directions[side].end = &chunk->next;
        }
    }
}

static void *serve(void *client) {
    struct pollfd sockets[2] = {{(intptr_t)client, POLLIN}, {socket(AF_INET, SOCK_STREAM, 0), POLLIN}};
    struct direction directions[2] = {{NULL, &directions[0].first}, {NULL, &directions[1].first}};
    for (int side = 0; side < 2; side++) setsockopt(sockets[side].fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    if (connect(sockets[1].fd, (struct sockaddr *)&target, sizeof target) == 0) relay(sockets, directions);
    for (int side = 0; side < 2; side++) {
        close(sockets[side].fd);
        while (directions[side].first) drop_first(&directions[side]);
    }
    return NULL;
}

int main(int count, char **arguments) {
    if (count != 4) return 2;
    struct sockaddr_in address = loopback(arguments[1]);
    target = loopback(arguments[2]);
    delay_ns = atol(arguments[3]) * 1000;
    // By default, a timer may fire 50 microseconds late.
    prctl(PR_SET_TIMERSLACK, 1);
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 128)) return 1;
    for (;;) {
        intptr_t client = accept(listener, NULL, NULL);
        pthread_t thread;
        if (client < 0 || pthread_create(&thread, NULL, serve, (void *)client)) return 1;
        pthread_detach(thread);
    }
}
