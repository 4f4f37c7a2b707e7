// Resolves names with the C library that it is linked against, and prints "NAME ADDRESS" or "NAME error" for each.
// Usage: lookup ROUNDS NAME...    With 0 rounds it runs until it is killed.
// A leading "*" becomes a label that was never used before, so that no cache can answer.
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

static void resolve(const char *pattern) {
    char name[300];
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    if (pattern[0] == '*')
        snprintf(name, sizeof name, "u%d-%lld-%ld%s", getpid(), (long long)now.tv_sec, now.tv_nsec, pattern + 1);
    else
        snprintf(name, sizeof name, "%s", pattern);

    // Both families, as most programs ask.
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
    int error = getaddrinfo(name, NULL, &hints, &found);
    if (error) {
        printf("%s %s\n", pattern, gai_strerror(error));
        return;
    }
    printf("%s", pattern);
    for (struct addrinfo *entry = found; entry; entry = entry->ai_next)
        if (entry->ai_family == AF_INET)
            printf(" %s", inet_ntoa(((struct sockaddr_in *)entry->ai_addr)->sin_addr));
    printf("\n");
    freeaddrinfo(found);
}

int main(int argc, char **argv) {
    if (argc < 3) {
        fprintf(stderr, "usage: lookup ROUNDS NAME...\n");
        return 2;
    }
    long rounds = atol(argv[1]);
    setvbuf(stdout, NULL, _IOLBF, 0);
    for (long round = 0; rounds == 0 || round < rounds; round++) {
        for (int index = 2; index < argc; index++)
            resolve(argv[index]);
        if (rounds == 0)
            usleep(10000);
    }
    return 0;
}
