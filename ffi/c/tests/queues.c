/* A program for a test: its functions are in queues. An argument makes a declaration wrong. */
#include <stdlib.h>

#include "halfmoon.h"

#define HOUR_MS (3600ULL * 1000)

static int32_t echo(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)user;
    return hm_return(ctx, input, input_len);
}

/* Sleeps for an hour, and then calls a function of another queue. */
static int32_t deposit(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)user;
    hm_value *value = NULL;
    int32_t status = hm_sleep(ctx, HOUR_MS);
    if (status != HM_OK || (status = hm_call(ctx, "charge", input, input_len, &value)) != HM_OK) {
        return status;
    }
    status = hm_return(ctx, hm_value_data(value), hm_value_len(value));
    hm_value_free(value);
    return status;
}

int main(int argc, char **argv) {
    (void)argv;
    hm_app *app = hm_app_new();
    if (hm_app_queue(app, NULL, NULL, 1, 0, 0) != HM_INVALID ||
        hm_app_queue(app, "accounts", "\xff", 1, 0, 0) != HM_INVALID ||
        hm_app_queue(app, "provider", NULL, 10, 6, argc > 1 ? 0 : HOUR_MS) != HM_OK ||
        hm_app_function(app, "charge", echo, NULL, NULL) != HM_OK ||
        hm_app_function(app, "echo", echo, NULL, NULL) != HM_OK || hm_app_waits(app, true) != HM_OK ||
        hm_app_queue(app, "accounts", "/account", 1, 0, 0) != HM_OK ||
        hm_app_function(app, "deposit", deposit, NULL, NULL) != HM_OK) {
        return EXIT_FAILURE;
    }
    return hm_serve(app);
}
