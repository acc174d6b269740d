/* A program for a test: its functions do what their declarations do not allow. */
#include <stdio.h>
#include <stdlib.h>

#include "halfmoon.h"

/* Writes an object of the table that the input names. */
static int32_t write_one(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)user;
    char table[65];
    (void)snprintf(table, sizeof table, "%.*s", (int)input_len, (const char *)input);
    return hm_write(ctx, table, (const uint8_t *)"k", 1, (const uint8_t *)"v", 1);
}

static int32_t body(hm_txn *txn, void *user) {
    (void)user;
    return hm_txn_write(txn, "plain", (const uint8_t *)"k", 1, (const uint8_t *)"v", 1);
}

/* Uses a table in a transaction that is not transactional. */
static int32_t transact(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)input, (void)input_len, (void)user;
    return hm_transaction(ctx, body, NULL);
}

struct trade {
    hm_ctx *ctx;
    uint8_t mistake;
};

/* Writes a debit, makes a mistake, and ignores its status. */
static int32_t careless_body(hm_txn *txn, void *user) {
    static uint8_t long_value[(16 << 20) + 1];
    const struct trade *trade = user;
    const uint8_t *key = (const uint8_t *)"k";
    hm_value *value = NULL;
    hm_txn_write(txn, "accounts", &trade->mistake, 1, key, 1);
    switch (trade->mistake) {
    case 'v': hm_txn_write(txn, "accounts", key, 1, long_value, sizeof long_value); break;
    case 'k': hm_txn_delete(txn, "accounts", long_value, 2000); break;
    case 'n': hm_txn_write(txn, "accounts", key, 1, NULL, 1); break;
    case 'u': hm_txn_delete(txn, "\xff", key, 1); break;
    case 'r': hm_txn_read(txn, "plain", key, 1, &value); break;
    case 'c': hm_write(trade->ctx, "accounts", key, 1, key, 1); break;
    default: hm_log(trade->ctx, 3, "a line is no operation");
    }
    return HM_OK;
}

/* The input names the mistake, and is the key of the debit. */
static int32_t careless(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)input_len, (void)user;
    struct trade trade = {ctx, input[0]};
    return hm_transaction(ctx, careless_body, &trade);
}

int main(void) {
    const hm_options reading = {.read_only = true};
    hm_app *app = hm_app_new();
    if (hm_app_table(app, "plain", HM_PROTOCOL_AUTO, false, false) != HM_OK ||
        hm_app_table(app, "accounts", HM_PROTOCOL_AUTO, false, true) != HM_OK ||
        hm_app_function(app, "careless", careless, NULL, NULL) != HM_OK ||
        hm_app_function(app, "write", write_one, NULL, NULL) != HM_OK ||
        hm_app_function(app, "look", write_one, NULL, &reading) != HM_OK ||
        hm_app_function(app, "transact", transact, NULL, NULL) != HM_OK) {
        return EXIT_FAILURE;
    }
    return hm_serve(app);
}
