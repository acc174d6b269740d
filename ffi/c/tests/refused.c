/* A program for a test: its functions do what their declarations do not allow. */
#include <stdio.h>
#include <stdlib.h>

#include "halfmoon.h"

/* Writes an object of the table that the input names. */
static int32_t write_one(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)user;
    char table[65];
    snprintf(table, sizeof table, "%.*s", (int)input_len, (const char *)input);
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

int main(void) {
    const hm_options reading = {.read_only = true};
    hm_app *app = hm_app_new();
    if (hm_app_table(app, "plain", HM_PROTOCOL_AUTO, false, false) != HM_OK ||
        hm_app_function(app, "write", write_one, NULL, NULL) != HM_OK ||
        hm_app_function(app, "look", write_one, NULL, &reading) != HM_OK ||
        hm_app_function(app, "transact", transact, NULL, NULL) != HM_OK) {
        return EXIT_FAILURE;
    }
    return hm_serve(app);
}
