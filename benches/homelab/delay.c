/* delay MILLISECONDS: holds each packet of NFQUEUE 0 for that long, and prints a line once it is ready.
 * Unlike netem, this also works on the minimal kernels of virtual machines. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <linux/netfilter.h>
#include <libnetfilter_queue/libnetfilter_queue.h>

enum { CAPACITY = 1 << 16 };

/* A ring of the held packets. All wait equally long, so the oldest is always due first. */
static struct { uint32_t id; double due; } held[CAPACITY];
static size_t arrived, released;
static double delay_seconds;

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + t.tv_nsec / 1e9;
}

static int hold(struct nfq_q_handle *queue, struct nfgenmsg *message, struct nfq_data *packet, void *unused) {
    held[arrived % CAPACITY].id = ntohl(nfq_get_msg_packet_hdr(packet)->packet_id);
    held[arrived % CAPACITY].due = now() + delay_seconds;
    arrived++;
    return 0;
}

/* Releases the packets that are due, and returns the time until the next one is. */
static struct timespec release(struct nfq_q_handle *queue) {
    for (; released < arrived; released++) {
        double left = held[released % CAPACITY].due - now();
        if (left > 0) return (struct timespec){(time_t)left, (long)((left - (time_t)left) * 1e9)};
        nfq_set_verdict(queue, held[released % CAPACITY].id, NF_ACCEPT, 0, NULL);
    }
    return (struct timespec){.tv_sec = 60};
}

int main(int argc, char **argv) {
    struct nfq_handle *netlink = nfq_open();
    struct nfq_q_handle *queue = netlink ? nfq_create_queue(netlink, 0, hold, NULL) : NULL;
    if (argc != 2 || !queue) return 1;
    delay_seconds = atof(argv[1]) / 1e3;
    nfq_set_mode(queue, NFQNL_COPY_META, 0);
    nfq_set_queue_maxlen(queue, CAPACITY);
    /* Large segments stay whole, which saves most of the CPU time. */
    nfq_set_queue_flags(queue, NFQA_CFG_F_GSO, NFQA_CFG_F_GSO);
    nfnl_rcvbufsiz(nfq_nfnlh(netlink), 32 << 20);
    puts("ready");
    fflush(stdout);

    struct pollfd input = {.fd = nfq_fd(netlink), .events = POLLIN};
    for (;;) {
        struct timespec timeout = release(queue);
        if (ppoll(&input, 1, &timeout, NULL) <= 0) continue;
        char message[4096];
        ssize_t size = recv(input.fd, message, sizeof message, 0);
        if (size > 0) nfq_handle_packet(netlink, message, size);
    }
}
