/* Program for test guests, whose own tools lack UDP and do not show the address of a client.
 *
 *   probe serve                    on port 7: a TCP client gets its address and then an echo, a UDP client its address
 *   probe udp HOST PORT BYTES      sends a datagram, and prints the length of the answer
 *   probe flood HOST PORT N FLOWS  sends N small datagrams as fast as it can, to FLOWS ports from PORT on
 */
#include <arpa/inet.h>
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static char buffer[65536];

static int bound(int type) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(7)};
    int fd = socket(AF_INET, type, 0);
    if (bind(fd, (void *)&address, sizeof address)) exit(1);
    return fd;
}

static void serve(void) {
    struct sockaddr_in peer;
    socklen_t size = sizeof peer;
    int udp = bound(SOCK_DGRAM), tcp = bound(SOCK_STREAM);
    signal(SIGCHLD, SIG_IGN);
    listen(tcp, 128);
    if (!fork()) for (;;) {
        if (recvfrom(udp, buffer, sizeof buffer, 0, (void *)&peer, &size) < 0) continue;
        const char *text = inet_ntoa(peer.sin_addr);
        sendto(udp, text, strlen(text), 0, (void *)&peer, size);
    }
    for (;;) {
        int client = accept(tcp, (void *)&peer, &size);
        if (client >= 0 && !fork()) {
            dprintf(client, "%s\n", inet_ntoa(peer.sin_addr));
            for (ssize_t length; (length = read(client, buffer, sizeof buffer)) > 0;)
                if (write(client, buffer, length) != length) break;
            exit(0);
        }
        close(client);
    }
}

int main(int count, char **arguments) {
    if (count == 2) serve();
    struct sockaddr_in6 v6 = {.sin6_family = AF_INET6, .sin6_port = htons(atoi(arguments[3]))};
    struct sockaddr_in v4 = {.sin_family = AF_INET, .sin_port = v6.sin6_port};
    int is_v4 = inet_pton(AF_INET, arguments[2], &v4.sin_addr);
    inet_pton(AF_INET6, arguments[2], &v6.sin6_addr);
    int fd = socket(is_v4 ? AF_INET : AF_INET6, SOCK_DGRAM, 0);

    if (count == 6) {
        for (int sent = 0; sent < atoi(arguments[4]); sent++) {
            v4.sin_port = htons(atoi(arguments[3]) + sent % atoi(arguments[5]));
            sendto(fd, buffer, 16, 0, (void *)&v4, sizeof v4);
        }
        return 0;
    }
    struct timeval limit = {.tv_sec = 3};
    setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &limit, sizeof limit);
    connect(fd, is_v4 ? (void *)&v4 : (void *)&v6, is_v4 ? sizeof v4 : sizeof v6);
    send(fd, buffer, atoi(arguments[4]), 0);
    ssize_t length = recv(fd, buffer, sizeof buffer, 0);
    if (length < 0) puts(errno == EAGAIN ? "silence" : strerror(errno));
    else printf("%zd bytes\n", length);
}
