/* A program with three functions in C: `count` adds one to a counter, `look` returns its count, and `twice`
 * calls both.
 *
 *     cargo build --release -p halfmoon-c
 *     cc -g -I ffi/c/include ffi/examples/c/counter.c target/release/libhalfmoon_c.a -lm -lpthread -ldl -o counter
 *     halfmoon deploy ./counter
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "halfmoon.h"

struct counter {
    /* The counter's key in the table. */
    const uint8_t *key;
    size_t key_len;
    unsigned long new_count;
};

/* The body of a transaction: adds one to the counter. The body may run more than once, so it begins by
 * reading the old count. */
static int32_t add_one(hm_txn *txn, void *user) {
    struct counter *counter = user;
    hm_value *old = NULL;
    int32_t status = hm_txn_read(txn, "counters", counter->key, counter->key_len, &old);
    if (status != HM_OK && status != HM_ABSENT) {
        return status;
    }

    /* The count is stored as text. A counter that does not exist yet stands at 0. */
    char text[32] = "0";
    if (status == HM_OK && hm_value_len(old) < sizeof text) {
        memcpy(text, hm_value_data(old), hm_value_len(old));
        text[hm_value_len(old)] = '\0';
    }
    hm_value_free(old);

    counter->new_count = strtoul(text, NULL, 10) + 1;
    int len = snprintf(text, sizeof text, "%lu", counter->new_count);
    return hm_txn_write(txn, "counters", counter->key, counter->key_len, (const uint8_t *)text,
                        (size_t)len);
}

/* Adds one to the counter that the input names. The result is the new count, as text. */
static int32_t count(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)user;
    if (input_len == 0) {
        static const char why[] = "name a counter";
        return hm_fail(ctx, (const uint8_t *)why, sizeof why - 1);
    }

    struct counter counter = {input, input_len, 0};
    int32_t status = hm_transaction(ctx, add_one, &counter);
    if (status != HM_OK) {
        return status;
    }

    char text[32];
    int len = snprintf(text, sizeof text, "%lu", counter.new_count);
    return hm_return(ctx, (const uint8_t *)text, (size_t)len);
}

/* The result is the count, as text. It does not change. */
static int32_t look(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)user;
    hm_value *value = NULL;
    int32_t status = hm_read(ctx, "counters", input, input_len, &value);
    if (status == HM_ABSENT) {
        return hm_return(ctx, (const uint8_t *)"0", 1);
    }
    if (status != HM_OK) {
        return status;
    }

    hm_return(ctx, hm_value_data(value), hm_value_len(value));
    hm_value_free(value);
    return HM_OK;
}

/* Calls `count` twice. Both calls run at the same time. */
static int32_t add_two(hm_ctx *ctx, const uint8_t *input, size_t input_len) {
    hm_pending *pending[2] = {NULL, NULL};
    int32_t status = HM_OK;
    for (int i = 0; i < 2 && status == HM_OK; i++) {
        status = hm_call_async(ctx, "count", input, input_len, &pending[i]);
    }

    /* A call that was begun is joined, even if the other one has failed. The first error counts. */
    for (int i = 0; i < 2; i++) {
        if (pending[i] == NULL) {
            continue;
        }
        hm_value *value = NULL;
        int32_t joined = hm_join(ctx, pending[i], &value);
        if (joined == HM_OK) {
            hm_value_free(value);
        } else if (status == HM_OK) {
            status = joined;
        }
    }
    return status;
}

/* A side effect that makes a receipt. A real one would ask a service for it. */
static void make_receipt(hm_output *output, void *user) {
    const char *text = user;
    hm_output_set(output, (const uint8_t *)text, strlen(text));
}

/* Makes one receipt, however often the function is attempted, and stores it under a random key. */
static int32_t store_receipt(hm_ctx *ctx, void *user) {
    uint8_t id[16];
    int32_t status = hm_uuid(ctx, id);
    if (status != HM_OK) {
        return status;
    }

    hm_value *receipt = NULL;
    status = hm_side_effect(ctx, make_receipt, user, &receipt);
    if (status != HM_OK) {
        return status;
    }

    status = hm_write(ctx, "receipts", id, sizeof id, hm_value_data(receipt), hm_value_len(receipt));
    hm_value_free(receipt);
    return status;
}

/* Adds two to the counter, and stores a receipt. The result is the new count, as text. */
static int32_t twice(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    int32_t status = add_two(ctx, input, input_len);
    if (status != HM_OK) {
        return status;
    }
    status = store_receipt(ctx, user);
    if (status != HM_OK) {
        return status;
    }

    hm_value *value = NULL;
    status = hm_call(ctx, "look", input, input_len, &value);
    if (status != HM_OK) {
        return status;
    }
    hm_return(ctx, hm_value_data(value), hm_value_len(value));
    hm_value_free(value);
    return HM_OK;
}

int main(void) {
    const hm_options reading = {.read_only = true};
    hm_app *app = hm_app_new();
    if (hm_app_table(app, "counters", HM_PROTOCOL_AUTO, false, true) != HM_OK ||
        hm_app_table(app, "receipts", HM_PROTOCOL_AUTO, false, false) != HM_OK ||
        hm_app_function(app, "count", count, NULL, NULL) != HM_OK ||
        hm_app_function(app, "look", look, NULL, &reading) != HM_OK ||
        hm_app_function(app, "twice", twice, "made in C", NULL) != HM_OK) {
        return EXIT_FAILURE;
    }
    return hm_serve(app);
}
