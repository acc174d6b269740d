/* A program for a test: it builds a value in drafts, and changes it by ranges. */
#include <stdlib.h>

#include "halfmoon.h"

#define KEY (const uint8_t *)"k", 1

enum { BOOK_BYTES = 100000, ALIGNMENT = 64 };

/* Fills a draft with one byte. Returns HM_FAILED if the draft is not aligned. */
static int32_t fill(hm_draft *draft, uint8_t byte) {
    uint8_t *data = hm_draft_data(draft);
    for (size_t index = 0; index < BOOK_BYTES; index++) {
        data[index] = byte;
    }
    return (uintptr_t)data % ALIGNMENT == 0 ? HM_OK : HM_FAILED;
}

/* Writes a book of the letter a. */
static int32_t create(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)input, (void)input_len, (void)user;
    hm_draft *unused = NULL;
    hm_draft *draft = NULL;
    hm_draft_new(ctx, BOOK_BYTES, &unused);
    hm_draft_free(unused);
    int32_t status = hm_draft_new(ctx, BOOK_BYTES, &draft);
    status = status == HM_OK ? fill(draft, 'a') : status;
    return status == HM_OK ? hm_write_draft(ctx, "books", KEY, draft) : status;
}

/* Writes a book of the letter b, and a range at the offset behind `user`. It ignores that range's status. */
static int32_t body(hm_txn *txn, void *user) {
    hm_draft *draft = NULL;
    int32_t status = hm_txn_draft_new(txn, BOOK_BYTES, &draft);
    status = status == HM_OK ? fill(draft, 'b') : status;
    status = status == HM_OK ? hm_txn_write_draft(txn, "books", KEY, draft) : status;
    hm_txn_write_at(txn, "books", KEY, *(const size_t *)user, (const uint8_t *)"cd", 2);
    return status;
}

/* The length of the input is the offset of the range. */
static int32_t change(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)input, (void)user;
    return hm_transaction(ctx, body, &input_len);
}

int main(void) {
    hm_app *app = hm_app_new();
    if (hm_app_table(app, "books", HM_PROTOCOL_AUTO, false, true) != HM_OK ||
        hm_app_function(app, "create", create, NULL, NULL) != HM_OK ||
        hm_app_function(app, "change", change, NULL, NULL) != HM_OK) {
        return EXIT_FAILURE;
    }
    return hm_serve(app);
}
