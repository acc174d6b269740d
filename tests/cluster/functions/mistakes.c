/* Functions that make the usual mistakes of C. A comment at the end of a line names its mistake, so that the
 * test finds the line. */
/* NOLINTBEGIN */
#define _GNU_SOURCE
#include <assert.h>
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include <halfmoon.h>

#define FUNCTION(name) static int32_t name(hm_ctx *ctx, const uint8_t *input, size_t len, void *user)
#define KEY(text) (const uint8_t *)(text), strlen(text)

FUNCTION(speak) {
    if (len > 0) {
        printf("said %.*s", (int)len, (const char *)input);
    }
    return HM_OK;
}

FUNCTION(null) {
    printf("last words");
    return *(volatile int *)user; /* null */
}

FUNCTION(callback) {
    hm_function volatile none = NULL;
    return none(ctx, input, len, user) + 1; /* callback */
}

FUNCTION(asserts) {
    assert(len > 1000); /* asserts */
    return HM_OK;
}

FUNCTION(recurses) { return len > 1000 ? HM_OK : recurses(ctx, input, len, user) + 1; /* recurses */ }

FUNCTION(heap) {
    for (;;) {
        memset(malloc(5000), 0xff, 5100); /* heap */
    }
}

FUNCTION(wild) { return *(volatile int *)0x4141414141414141; /* wild */ }

FUNCTION(overruns) {
    volatile char symbol[8];
    for (volatile int at = 0; at < 200; at++) symbol[at] = 'A';
    return 0; } /* overruns */

static void *frees_twice(void *unused) {
    void *volatile book = malloc(5000), *volatile next = malloc(5000);
    free(book);
    free(book); /* in_thread */
    return next;
}

FUNCTION(in_thread) {
    pthread_t thread;
    return pthread_create(&thread, NULL, frees_twice, NULL) + pthread_join(thread, NULL);
}

/* No mistake: the write fails. */
FUNCTION(broken_pipe) {
    int ends[2];
    pipe(ends), close(ends[0]);
    return write(ends[1], "a", 1) == -1 && errno == EPIPE ? hm_return(ctx, KEY("EPIPE")) : HM_FAILED;
}

static int32_t body(hm_txn *txn, void *user) {
    return hm_txn_write(txn, (const char *)8, KEY("k"), KEY("v")); /* pointer */
}

FUNCTION(pointer) { return hm_transaction(ctx, body, NULL); }

/* Uses the value `a` after it is freed, and after another one may have taken its place. */
FUNCTION(freed) {
    hm_value *a, *b;
    hm_read(ctx, "t", KEY("a"), &a);
    const uint8_t *bytes = hm_value_data(a);
    hm_value_free(a);
    hm_read(ctx, "t", KEY("b"), &b);
    return bytes[0]; /* freed */
}

FUNCTION(past_value) {
    hm_value *a;
    hm_read(ctx, "t", KEY("a"), &a);
    return hm_value_data(a)[hm_value_len(a)]; /* past_value */
}

FUNCTION(past_input) { return input[len]; /* past_input */ }

FUNCTION(past_draft) {
    hm_draft *draft;
    hm_draft_new(ctx, 100001, &draft);
    return hm_draft_data(draft)[100001] = 1; /* past_draft */
}

/* Makes the values `a` and `b`, and returns the last byte of `b`. */
FUNCTION(fill) {
    for (const char *key = "ab"; *key; key++) {
        hm_draft *draft;
        hm_draft_new(ctx, 100001, &draft);
        memset(hm_draft_data(draft), *key, 100001);
        hm_write_draft(ctx, "t", (const uint8_t *)key, 1, draft);
    }
    hm_value *b;
    hm_read(ctx, "t", KEY("b"), &b);
    hm_return(ctx, hm_value_data(b) + 100000, 1);
    hm_value_free(b);
    return HM_OK;
}

FUNCTION(nap) { return usleep(200000); }

#ifdef TAKES_MIB
FUNCTION(take) {
    volatile char *bytes = malloc(TAKES_MIB << 20);
    for (size_t at = 0; at < TAKES_MIB << 20; at += 4096) {
        bytes[at] = 1;
    }
    usleep(500000);
    free((void *)bytes);
    return HM_OK;
}
#endif

#ifdef THREADS_MAX
/* Plays a host that gives each process only so many threads. */
int pthread_create(pthread_t *thread, const pthread_attr_t *options, void *(*run)(void *), void *user) {
    static _Atomic int count = 1;
    __typeof__(pthread_create) *create = dlsym(RTLD_NEXT, "pthread_create");
    return count++ < THREADS_MAX ? create(thread, options, run, user) : EAGAIN;
}
#endif

#define ADD(name) hm_app_function(app, #name, name, NULL, &once)

int main(void) {
    printf("starting {\n");
#ifdef NEEDS
    if (access(NEEDS, R_OK) != 0) {
        return 127;
    }
#endif
    const hm_options once = {.max_attempts = 1};
    hm_app *app = hm_app_new();
    hm_app_table(app, "t", HM_PROTOCOL_HALFMOON_READ, false, true);
    ADD(speak), ADD(null), ADD(callback), ADD(asserts), ADD(recurses), ADD(heap), ADD(pointer);
    ADD(freed), ADD(past_value), ADD(past_input), ADD(past_draft), ADD(fill);
    ADD(wild), ADD(overruns), ADD(in_thread), ADD(broken_pipe);
#ifdef TAKES_MIB
    ADD(take);
#endif
    hm_app_thread_safe(app, true);
    ADD(nap);
    int status = hm_serve(app);
    printf("ended }\n");
    return status;
}
/* NOLINTEND */
