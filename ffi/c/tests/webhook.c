/* A webhook that compares a header with a secret, and answers with the query. */
#include <stdlib.h>
#include <string.h>

#include "halfmoon.h"

static int32_t hook(hm_ctx *ctx, const uint8_t *body, size_t body_len, void *user) {
    (void)user;
    hm_value *secret = NULL;
    int32_t status = hm_secret(ctx, "word", &secret);
    if (status != HM_OK) {
        return status;
    }
    const char *word = hm_request_header(ctx, "X-Word");
    bool is_right = word != NULL && strlen(word) == hm_value_len(secret) &&
                    memcmp(word, hm_value_data(secret), strlen(word)) == 0;
    hm_value_free(secret);

    hm_respond(ctx, is_right ? 201 : 401, "text/csv");
    if (strcmp(hm_request_method(ctx), "GET") == 0) {
        hm_respond_header(ctx, "WWW-Authenticate", "Word");
        const char *query = hm_request_query(ctx);
        return hm_return(ctx, (const uint8_t *)query, strlen(query));
    }
    return hm_return(ctx, body, body_len);
}

int main(void) {
    hm_app *app = hm_app_new();
    if (hm_app_key_field(app, "id") != HM_INVALID ||
        hm_app_webhook(app, "x-word, x-other", NULL, 5) != HM_OK ||
        hm_app_key_field(app, "data.Id") != HM_OK ||
        hm_app_function(app, "hook", hook, NULL, NULL) != HM_OK ||
        hm_app_without_key(app) != HM_INVALID || hm_app_webhook(app, "", NULL, 0) != HM_OK ||
        hm_app_without_key(app) != HM_OK || hm_app_keep_keys(app, 1500) != HM_OK ||
        hm_app_schedule(app, "@daily", "UTC") != HM_OK || hm_app_latest_only(app) != HM_OK ||
        hm_app_function(app, "other", hook, NULL, NULL) != HM_OK) {
        return EXIT_FAILURE;
    }
    return hm_serve(app);
}
