/* A program for a test: its functions cannot go on at first, and ask for another attempt. */
#include <stdlib.h>
#include <string.h>

#include "halfmoon.h"

/* Returns HM_RETRY in the first two attempts, and a result in the third. */
static int32_t later(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)input, (void)input_len, (void)user;
    uint32_t attempt = 0;
    if (hm_attempt(ctx, &attempt) == HM_OK && attempt < 3) {
        return hm_retry(ctx, "the provider is away", 5);
    }
    return hm_return(ctx, (const uint8_t *)"paid", 4);
}

/* A side effect. In the first attempt it fails, and its output is the reason. Later it succeeds. */
static int32_t pay(hm_output *output, void *user) {
    uint32_t *attempt = user;
    const char *text = *attempt == 1 ? "away" : "paid";
    hm_output_set(output, (const uint8_t *)text, 4);
    return *attempt == 1 ? HM_RETRY : HM_OK;
}

/* Returns the output of the side effect. */
static int32_t charge(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)input, (void)input_len, (void)user;
    uint32_t attempt = 0;
    hm_value *receipt = NULL;
    hm_attempt(ctx, &attempt);
    int32_t status = hm_try_side_effect(ctx, pay, &attempt, &receipt);
    if (status != HM_OK) {
        return status;
    }
    status = hm_return(ctx, hm_value_data(receipt), hm_value_len(receipt));
    hm_value_free(receipt);
    return status;
}

/* Gives its side effect another name in each attempt, and asks for a second attempt. */
static int32_t renamed(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)input, (void)input_len, (void)user;
    uint32_t attempt = 0, succeeds = 2;
    hm_value *receipt = NULL;
    hm_attempt(ctx, &attempt);
    hm_name_next_effect(ctx, (const uint8_t *)(attempt == 1 ? "ada" : "bob"), 3);
    int32_t status = hm_try_side_effect(ctx, pay, &succeeds, &receipt);
    if (status != HM_OK) {
        return status;
    }
    hm_value_free(receipt);
    return attempt == 1 ? hm_retry(ctx, "once more", 5) : HM_OK;
}

/* Has one try, in which the side effect fails. In its second round, it ends with an expected error. */
static int32_t limited(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user) {
    (void)user;
    if (input_len > 0) {
        return hm_fail_expected(ctx, input, input_len);
    }
    uint32_t fails = 1;
    hm_value *receipt = NULL;
    hm_limit_next(ctx, 1, 0, 1000);
    int32_t status = hm_try_side_effect(ctx, pay, &fails, &receipt);
    if (status != HM_IN_DOUBT) {
        return status;
    }
    const char *why = hm_error_text(ctx);
    return hm_next_round(ctx, (const uint8_t *)why, strlen(why));
}

int main(void) {
    hm_app *app = hm_app_new();
    if (hm_app_retry_for(app, 60000) != HM_OK ||
        hm_app_function(app, "later", later, NULL, NULL) != HM_OK ||
        hm_app_function(app, "renamed", renamed, NULL, NULL) != HM_OK ||
        hm_app_thread_safe(app, true) != HM_OK ||
        hm_app_function(app, "charge", charge, NULL, NULL) != HM_OK || hm_app_waits(app, true) != HM_OK ||
        hm_app_function(app, "limited", limited, NULL, NULL) != HM_OK) {
        return EXIT_FAILURE;
    }
    return hm_serve(app);
}
