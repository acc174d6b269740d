/* Keeps a number of calls under way, and prints their rate. This compares one connection with 64:
 *
 *     cargo build --release -p halfmoon-c-client
 *     cc -O2 -I ffi/client/include ffi/examples/c/load.c target/release/libhalfmoon_c_client.a -lm -o load
 *     ./load localhost:8080 count 1000 10 http2
 *     ./load localhost:8080 count 64 10 http1
 *
 * The arguments are the engines, the function, the calls under way, the seconds, and the protocol. The input
 * of each call is one of 100,000 numbers.
 */
#include <halfmoon_client.h>

#include <inttypes.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

static double now_s(void) {
    struct timespec time = {0};
    (void)timespec_get(&time, TIME_UTC);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

/* The time of the start sets the keys of this run apart from those of others. */
static int32_t submit(const hm_client *client, const char *function, uint64_t run, uint64_t number) {
    char key[48];
    char input[24];
    (void)snprintf(key, sizeof key, "%" PRIx64 "-%" PRIx64, run, number);
    const int len = snprintf(input, sizeof input, "%" PRIu64, number % 100000);
    const hm_client_request request = {.function = function, .key = key, .input = input, .input_len = (size_t)len};
    return hm_client_submit(client, &request);
}

int main(int count, char **arguments) {
    if (count != 6) {
        (void)fprintf(stderr, "usage: load ENGINES FUNCTION CALLS SECONDS http1|http2\n");
        return 2;
    }
    const hm_client_options options = {.servers = arguments[1],
                                       .calls_max = strtoul(arguments[3], NULL, 10),
                                       .without_http2 = strcmp(arguments[5], "http1") == 0};
    char error[256];
    hm_client *client = hm_client_new(&options, error, sizeof error);
    if (client == NULL) {
        (void)fprintf(stderr, "%s\n", error);
        return 1;
    }

    const double began = now_s();
    const double end = began + strtod(arguments[4], NULL);
    uint64_t submitted = 0;
    uint64_t answered = 0;
    uint64_t errors = 0;
    for (;;) {
        while (now_s() < end && submit(client, arguments[2], (uint64_t)(began * 1e6), submitted) == HM_CLIENT_OK) {
            submitted += 1;
        }
        if (answered == submitted) {
            break;
        }

        struct pollfd ready = {.fd = hm_client_fd(client), .events = POLLIN};
        (void)poll(&ready, 1, -1);
        for (hm_client_answer *answer; (answer = hm_client_next(client)) != NULL; answered += 1) {
            if (answer->status != HM_CLIENT_OK && errors++ == 0) {
                (void)fprintf(stderr, "%s\n", answer->message);
            }
            hm_client_answer_free(answer);
        }
    }

    printf("%.0f calls/s, %" PRIu64 " errors\n", (double)(answered - errors) / (now_s() - began), errors);
    hm_client_free(client);
    return errors > 0 || answered == 0;
}
