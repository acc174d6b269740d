/* Counts the visits of pages. */
#include "app.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

struct visit {
    const uint8_t *page;
    size_t page_len;
    uint64_t count;
};

/* The body of a transaction. It runs again if another call has changed the count meanwhile. */
static int32_t add_one(hm_txn *txn, void *user) {
    struct visit *visit = user;
    hm_value *old = NULL;
    int32_t status = hm_txn_read(txn, "visits", visit->page, visit->page_len, &old);
    if (status == HM_ABSENT) {
        visit->count = 1;
    } else if (status != HM_OK) {
        return status;
    } else if (hm_value_len(old) == sizeof visit->count) {
        visit->count = *(const uint64_t *)hm_value_data(old) + 1;
        hm_value_free(old);
    } else {
        hm_value_free(old);
        const char *why = "the stored value is no count";
        return hm_txn_fail(txn, (const uint8_t *)why, strlen(why));
    }
    return hm_txn_write(txn, "visits", visit->page, visit->page_len, (const uint8_t *)&visit->count,
                        sizeof visit->count);
}

/* Counts a visit of the page that the input names, and returns the new count. */
static int32_t count(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)user;
    struct visit visit = {input, input_len, 0};
    int32_t status = hm_transaction(ctx, add_one, &visit);
    if (status != HM_OK) {
        return status;
    }

    char text[24];
    int len = snprintf(text, sizeof text, "%" PRIu64, visit.count);
    return hm_return(ctx, (const uint8_t *)text, (size_t)len);
}

hm_app *make_app(void) {
    const bool relaxed = false;
    const bool transactional = true;
    hm_app *app = hm_app_new();
    if (hm_app_table(app, "visits", HM_PROTOCOL_AUTO, relaxed, transactional) != HM_OK ||
        hm_app_function(app, "count", count, NULL, NULL) != HM_OK) {
        hm_app_free(app);
        return NULL;
    }
    return app;
}
