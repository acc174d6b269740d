/* A program whose workers get ready once the file exists that GATE names. Its function returns that name. */
#define _GNU_SOURCE /* NOLINT */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include <halfmoon.h>

static int32_t name_gate(hm_ctx *ctx, const uint8_t *input, size_t len, void *gate) {
    (void)input, (void)len;
    return hm_return(ctx, gate, gate == NULL ? 0 : strlen(gate));
}

int main(void) {
    if (getenv("CRASH") != NULL) {
        abort();
    }
    char *gate = getenv("GATE");
    if (gate != NULL && getenv("HALFMOON_DESCRIBE") == NULL) {
        (void)fputs(*gate == 0 ? "there is no gate\n" : "waiting at the gate\n", stderr);
        if (*gate == 0) {
            return EXIT_FAILURE;
        }
        while (access(gate, R_OK) != 0) {
            usleep(10000);
        }
    }
    hm_app *app = hm_app_new();
    hm_app_function(app, "gate", name_gate, gate, NULL);
    return hm_serve(app);
}
