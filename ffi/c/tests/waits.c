/* A program for a test: its function waits. */
#include <stdlib.h>

#include "halfmoon.h"

#define DAY_MS (24 * 3600 * 1000)

/* Resolves the promise "p" with the input. */
static int32_t pay(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)user;
    int32_t status = hm_resolve(ctx, "promises", (const uint8_t *)"p", 1, input, input_len);
    return status == HM_ABSENT ? hm_return(ctx, (const uint8_t *)"too late", 8) : status;
}

/* Sleeps for a day, and then waits a day for the promise. If it fails, it resolves the promise itself. */
static int32_t order(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)input, (void)input_len, (void)user;
    hm_until paid = {.table = "promises", .key = (const uint8_t *)"p", .key_len = 1, .seen = NULL};
    uint64_t deadline_ns = 0;
    size_t index = 0;
    hm_value *value = NULL;

    int32_t status = hm_undo(ctx, "pay", (const uint8_t *)"undone", 6);
    if (status != HM_OK || (status = hm_sleep(ctx, DAY_MS)) != HM_OK ||
        (status = hm_after(ctx, DAY_MS, &deadline_ns)) != HM_OK) {
        return status;
    }

    status = hm_wait(ctx, &paid, 1, deadline_ns, &index, &value);
    if (status != HM_OK) {
        return status == HM_ABSENT ? hm_return(ctx, (const uint8_t *)"unpaid", 6) : status;
    }
    status = hm_return(ctx, hm_value_data(value), hm_value_len(value));
    hm_value_free(value);
    return status;
}

int main(void) {
    hm_app *app = hm_app_new();
    if (hm_app_watched_table(app, "promises") != HM_OK ||
        hm_app_function(app, "pay", pay, NULL, NULL) != HM_OK || hm_app_waits(app, true) != HM_OK ||
        hm_app_function(app, "order", order, NULL, NULL) != HM_OK) {
        return EXIT_FAILURE;
    }
    return hm_serve(app);
}
