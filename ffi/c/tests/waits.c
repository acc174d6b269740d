/* A program for a test: its function waits. */
#include <stdlib.h>

#include "halfmoon.h"

#define DAY_MS (24ULL * 3600 * 1000)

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

/* Has the promise resolved in 36 hours, and waits for an order. Returns the keys of all promises. */
static int32_t nightly(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)input, (void)input_len, (void)user;
    uint64_t at_ns = 0;
    size_t index = 0, len = 0;
    hm_pending *child = NULL;
    hm_value *value = NULL;
    hm_page *page = NULL;

    int32_t status = hm_after(ctx, DAY_MS + DAY_MS / 2, &at_ns);
    if (status != HM_OK || (status = hm_key_next_spawn(ctx, (const uint8_t *)"k", 1)) != HM_OK ||
        (status = hm_spawn_at(ctx, at_ns, "pay", (const uint8_t *)"paid", 4, NULL)) != HM_OK ||
        (status = hm_call_async(ctx, "order", NULL, 0, &child)) != HM_OK) {
        return status;
    }

    /* The key belongs to a call with another input. */
    hm_key_next_spawn(ctx, (const uint8_t *)"k", 1);
    if (hm_spawn(ctx, "pay", (const uint8_t *)"other", 5, NULL) != HM_REFUSED) {
        return HM_INVALID;
    }

    hm_until ended = {.ended = child};
    int32_t waited = hm_wait(ctx, &ended, 1, 0, &index, &value);
    if ((status = hm_join(ctx, child, &value)) != HM_OK || waited != HM_OK) {
        return status;
    }
    hm_value_free(value);

    /* The promise has the value "paid" by now, and there is no object "q". */
    const uint8_t *keys[] = {(const uint8_t *)"q", (const uint8_t *)"p"};
    const size_t key_lens[] = {1, 1};
    hm_value *values[2];
    if ((status = hm_read_many(ctx, "promises", keys, key_lens, 2, values)) != HM_OK) {
        return status;
    }
    if (values[0] != NULL || hm_value_len(values[1]) != 4) {
        return HM_INVALID;
    }
    hm_value_free(values[1]);

    while ((status = hm_scan(ctx, "promises", NULL, 0, &page)) == HM_OK) {
        const uint8_t *key = hm_page_key(page, 0, &len);
        if (key != NULL && hm_page_key(page, 1, NULL) == NULL) {
            hm_return(ctx, key, len);
        }
    }
    return status == HM_ABSENT ? HM_OK : status;
}

int main(void) {
    hm_app *app = hm_app_new();
    if (hm_app_watched_table(app, "promises") != HM_OK || hm_app_store(app, "db") != HM_OK ||
        hm_app_table(app, "carts", HM_PROTOCOL_AUTO, false, false) != HM_OK ||
        hm_app_store(app, NULL) != HM_OK ||
        hm_app_table(app, "notes", HM_PROTOCOL_AUTO, false, false) != HM_OK ||
        hm_app_function(app, "pay", pay, NULL, NULL) != HM_OK || hm_app_waits(app, true) != HM_OK ||
        hm_app_function(app, "order", order, NULL, NULL) != HM_OK ||
        hm_app_schedule(app, "30 2 * * *", "Europe/Berlin") != HM_OK ||
        hm_app_history(app, true) != HM_OK ||
        hm_app_function(app, "nightly", nightly, NULL, NULL) != HM_OK) {
        return EXIT_FAILURE;
    }
    return hm_serve(app);
}
