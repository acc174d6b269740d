/* The C interface of Halfmoon: exactly-once stateful functions.
 *
 * This file is generated from the sources of the package halfmoon-c. Do not edit it.
 *
 * Rules for all hm_ functions:
 * - A pointer points to what its type says, for as long as the call lasts. It may be null only where
 *   the comment says so. A pointer and a length stand for that many bytes; the pointer may be null
 *   if the length is 0. Texts are UTF-8 and end with a NUL.
 * - Use a handle on the thread that got it, in one call at a time. Your functions run on the thread
 *   that called hm_serve, unless hm_app_thread_safe says otherwise.
 * - Handles are opaque. If you have to free a handle, its comment says so. Free it once, and do not
 *   use it after that.
 * - An int32_t result is one of the HM_ statuses below, except that of hm_serve. If it is not
 *   HM_OK, the output parameters are undefined, unless the comment says otherwise.
 * - No hm_ function unwinds or jumps over its caller: a fault inside aborts the process, and the
 *   engine attempts the invocation again. Callbacks must not unwind or jump over this library,
 *   except over hm_watch_throws.
 *
 * Your functions may be attempted more than once. Each attempt must do the same operations with the
 * same arguments. Time, random numbers and results of side effects are the same in every attempt.
 *
 * An engine runs your program in several processes, and each of them serves many invocations. So a
 * global variable has what earlier invocations have left there, and is lost at any time. Keep only
 * caches and connections in it.
 */
#ifndef HALFMOON_H
#define HALFMOON_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
/* From gcc 13 on, only the new library sets up std::cout by itself. The host may have an older one. */
extern "C++" {
#include <cstddef>
#if defined(_GLIBCXX_RELEASE) && _GLIBCXX_RELEASE >= 13
#include <ios>
static const std::ios_base::Init hm_streams; /* NOLINT(cert-err58-cpp) */
#endif
}

extern "C" {
#endif

/* The operation has succeeded. */
#define HM_OK 0

/* The object does not exist. */
#define HM_ABSENT 1

/* The called function returned an error. To return an error of your own, use hm_fail. */
#define HM_FAILED 2

/* The engine refused the operation. The function may go on. */
#define HM_REFUSED 3

/* The attempt is over: return this status at once. */
#define HM_ENDED 4

/* A pointer, length, text or number is not allowed. */
#define HM_INVALID 5

/* The function cannot go on now. A function that returns this is attempted again later, and
 * nothing is recorded as its answer. If an operation returns this, the attempt is over: return
 * this status at once. */
#define HM_RETRY 6

/* Somebody has cancelled the call. A wait, a side effect or a call returns this, and only once. The
 * function may go on. */
#define HM_CANCELLED 7

/* A side effect has reached the limits of hm_limit_next, and may have happened. The function may go on. */
#define HM_IN_DOUBT 8

/* The table names no protocol. Its writes are logged, and no update is lost. */
#define HM_PROTOCOL_AUTO 0

/* Reads append nothing to the log, a write is one record. */
#define HM_PROTOCOL_HALFMOON_READ 1

/* Writes append nothing to the log, a read is one record. */
#define HM_PROTOCOL_HALFMOON_WRITE 2

/* Everything is logged. */
#define HM_PROTOCOL_BOKI 3

/* Nothing is logged and nothing is promised. */
#define HM_PROTOCOL_UNLOGGED 4

/* The system chooses the protocol that leaves fewer bytes in the log. */
#define HM_PROTOCOL_AUTO_SPACE 5

/* An app: the functions and tables of a program. If an hm_app_ function returns HM_INVALID, it has
 * printed why on standard error. */
typedef struct hm_app hm_app;

/* The settings of a function. Zero lets the engine choose. */
typedef struct hm_options {
    /* Time that one attempt may take, in milliseconds. */
    uint64_t timeout_ms;
    /* Attempts before an instance waits for an operator. Zero: hm_app_retry_for is the limit. */
    uint32_t max_attempts;
    /* Invocations of the function that one engine runs at once. */
    uint32_t concurrency;
    /* Whether the function has no effect. Such a function may read, and call read-only functions. */
    bool read_only;
} hm_options;

/* A value that came from the engine. Free it with hm_value_free. */
typedef struct hm_value hm_value;

/* Memory in which a function builds a value. Write it, or free it with hm_draft_free. */
typedef struct hm_draft hm_draft;

/* The handle for all operations of a function. Valid until the function returns. */
typedef struct hm_ctx hm_ctx;

/* Some keys of a table: see hm_scan. */
typedef struct hm_page hm_page;

/* A call that was begun. Join it with hm_join. */
typedef struct hm_pending hm_pending;

/* Where a side effect puts its result. */
typedef struct hm_output hm_output;

/* A condition of hm_wait: an object of a watched table has another value than the function has seen. */
typedef struct hm_until {
    /* The table. */
    const char *table;
    /* The key. */
    const uint8_t *key;
    /* The number of bytes of the key. */
    size_t key_len;
    /* The value that the function has seen. Null: there was no such object, as for a promise. */
    const hm_value *seen;
    /* If not null: the condition is instead that this call has ended. Its function waits, or has a queue. */
    const hm_pending *ended;
} hm_until;

/* The handle for the body of a transaction. Valid until the body returns. */
typedef struct hm_txn hm_txn;

/* An engine in memory, for tests. It refuses what a cluster refuses. Functions run on other threads of
 * this process, so they all have the same global variables. Free it with hm_test_free. */
typedef struct hm_test hm_test;

/* A function. To succeed, it sets its result with hm_return, and returns HM_OK. To fail, it sets
 * its error with hm_fail, and returns HM_FAILED. If an operation has failed and the function cannot
 * go on, it returns the status of that operation. `input` begins at a multiple of 64 bytes, and is
 * valid until the function returns. Never write to it. */
typedef int32_t (*hm_function)(hm_ctx *ctx, const uint8_t *input, size_t input_len, void *user);

/* Does something to the world outside, and puts its result into `output`. */
typedef void (*hm_effect)(hm_output *output, void *user);

/* Does something to the world outside. With HM_OK, `output` has the result. Any other status means
 * that it cannot be done now, and `output` may have a text that says why. */
typedef int32_t (*hm_try_effect)(hm_output *output, void *user);

/* The body of a transaction. HM_OK commits, any other status drops its writes. It may run again. */
typedef int32_t (*hm_body)(hm_txn *txn, void *user);

/* Code that may throw an exception of C++. */
typedef int32_t (*hm_throwing)(void *user);

/* Makes an app without functions and tables. Never returns null. */
hm_app *hm_app_new(void);

/* Frees an app that is not served. Null is allowed. */
void hm_app_free(hm_app *app);

/* Adds a table. `protocol` is an HM_PROTOCOL_ number. If the table is `relaxed`, others may see
 * writes to different objects in another order than they were made. A call of hm_fence between two
 * writes keeps their order. Only a `transactional` table can be used in transactions. */
int32_t hm_app_table(hm_app *app, const char *name, int32_t protocol, bool relaxed,
    bool transactional);

/* Keeps tables in PostgreSQL or MongoDB. The secret with this name has the address. This applies to
 * tables that hm_app_table adds after this call. Null, the default, keeps them in the cluster. */
int32_t hm_app_store(hm_app *app, const char *secret);

/* Gives the table that is added next a feed, which keeps each commit for this time. The table is
 * transactional, too. A time of 0 ends the feed that the table has. */
int32_t hm_app_feed(hm_app *app, uint64_t time_ms);

/* Adds a watched table: functions can wait on its objects. It is transactional, too. */
int32_t hm_app_watched_table(hm_app *app, const char *name);

/* Says whether functions may wait. Only such functions can call each other. This applies
 * to functions that are added after this call. The default is false. */
int32_t hm_app_waits(hm_app *app, bool waits);

/* Says whether the writes of functions may return before they are durable, so that many share one
 * flush. They are durable before the answer, and before any operation but a read or a write. This
 * applies to functions that are added after this call. The default is false. */
int32_t hm_app_batched(hm_app *app, bool batched);

/* Says whether the history of each call is kept for as long as results are. Without this, that is
 * done only for calls that wait or fail. This applies to functions that are added after this call.
 * The default is false. */
int32_t hm_app_history(hm_app *app, bool history);

/* Says whether only other functions and schedules may start a function. This applies to functions
 * that are added after this call. The default is false. */
int32_t hm_app_private(hm_app *app, bool is_private);

/* Lets the function that is added next run by itself, at the times of a cron expression such as
 * "30 2 * * *", in a time zone such as "Europe/Berlin". Its input is the planned time, by RFC 3339.
 * Each time that was missed gets its run, in order. */
int32_t hm_app_schedule(hm_app *app, const char *cron, const char *zone);

/* Lets only the latest of the times run that the schedule of the next function has missed. */
int32_t hm_app_latest_only(hm_app *app);

/* Sets for how long the idempotency key and the result of a call are kept after its end, from a
 * second to a year. This applies to functions that are added after this call. Zero: the cluster's
 * `keep_results_s`, and for a webhook at least a week. */
int32_t hm_app_keep_keys(hm_app *app, uint64_t time_ms);

/* Puts the function that is added next into a queue, whose limits hold for the whole cluster. `by` is
 * a JSON pointer to the key in the input, such as "/account". Null: all calls have the same key. For
 * each key, `at_once` calls run at once, from 1 to 1024, and at most `rate_calls` attempts begin in
 * `rate_period_ms`. If both are zero, there is no rate. Functions that name the same queue share it,
 * and declare the same limits. hm_serve refuses a wrong declaration, with an error that says why. */
int32_t hm_app_queue(hm_app *app, const char *name, const char *by, uint32_t at_once,
    uint32_t rate_calls, uint64_t rate_period_ms);

/* Makes the function that is added next a webhook. Its input is the body of a request. `headers` has
 * the names of the headers that it gets, separated by commas. `key_header` names the header with the
 * idempotency key. If it is null, a deployment needs hm_app_key_field or hm_app_without_key. If
 * `public_per_s` is not zero, each engine takes that many requests a second without a token. */
int32_t hm_app_webhook(hm_app *app, const char *headers, const char *key_header,
    uint32_t public_per_s);

/* Lets the webhook that is added next take its idempotency key from this field of the body, in
 * place of a header. The body is JSON or a form. In JSON, dots lead into objects: "data.id". Call
 * this after hm_app_webhook. */
int32_t hm_app_key_field(hm_app *app, const char *path);

/* Says that the senders of the webhook that is added next name no event. Each request is then a new
 * call. Once that may have had an effect, its sender gets 202 in place of any error. Call this after
 * hm_app_webhook. */
int32_t hm_app_without_key(hm_app *app);

/* Sets for how long a function is attempted again while its attempts fail. The pause between two
 * attempts grows with the number of failures. After `time_ms`, the instance is parked with its
 * error: it waits until an operator resumes or cancels it.
 * The limit applies to functions that are added after this call. Zero: an hour. */
int32_t hm_app_retry_for(hm_app *app, uint64_t time_ms);

/* Says whether functions may run on several threads at once. If so, one process runs many
 * invocations, each on a thread of its own. Otherwise, a process runs one invocation at a time.
 * This applies to functions that are added after this call. The default is false. */
int32_t hm_app_thread_safe(hm_app *app, bool thread_safe);

/* Adds a function. It gets `user` with each call. `options` may be null. */
int32_t hm_app_function(hm_app *app, const char *name, hm_function function, void *user,
    const hm_options *options);

/* Serves the functions of `app` to the engine that started this process, until the engine ends
 * the process. Frees `app`. Returns the exit status for the process. Names of functions and
 * tables have 1 to 64 letters, digits, '_' and '-', and begin with a letter or '_'. An app with
 * other names is refused here, with an error that says why. From now on, stdout has no buffer, and
 * SIGPIPE does not end the process. A deployment first runs the program only for its declarations.
 * Then this returns at once, and what `main` does afterwards does not count. */
int32_t hm_serve(hm_app *app);

/* The bytes of a value. They begin at a multiple of 64 bytes, and stay valid until the value is freed.
 * Never write to them: other calls may read the same memory, so a write may end the process. */
const uint8_t *hm_value_data(const hm_value *value);

/* The number of bytes of a value. */
size_t hm_value_len(const hm_value *value);

/* Frees a value. Null is allowed. */
void hm_value_free(hm_value *value);

/* From now on, the bytes that hm_value_data gives outlive the value: they are valid until your function
 * returns, as those of hm_keep are. They may be a copy. halfmoon.hpp does this for temporaries. */
void hm_value_keep(const hm_value *value);

/* Gives a copy of bytes that is valid until your function returns, or outside of functions until the
 * thread ends. It begins at a multiple of 64 bytes. A function keeps its last 64 MiB of such copies,
 * and a use of an older one is a crash. halfmoon.hpp does this for temporaries. */
const uint8_t *hm_keep(const uint8_t *data, size_t len);

/* The bytes of a draft. They begin at a multiple of 64 bytes, and are zero at first. */
uint8_t *hm_draft_data(hm_draft *draft);

/* Frees a draft that is not written. Null is allowed. */
void hm_draft_free(hm_draft *draft);

/* Gives the id of this invocation, 16 bytes. It is the same in every attempt, and for later
 * calls with the same idempotency key. hm_uuid gives an id that does not repeat. */
int32_t hm_instance(hm_ctx *ctx, uint8_t *out);

/* Gives the number of this attempt, from 1. It differs between attempts, so it must not decide
 * which operations the function does. */
int32_t hm_attempt(hm_ctx *ctx, uint32_t *out);

/* The text of the last error of an operation, valid until the next error. Empty if there is none.
 * Each status has a text, except HM_OK and HM_ABSENT. */
const char *hm_error_text(const hm_ctx *ctx);

/* Sets the result of the function. It counts if the function returns HM_OK. */
int32_t hm_return(hm_ctx *ctx, const uint8_t *data, size_t len);

/* The method of the request to a webhook, valid until the function returns. Null in other functions. */
const char *hm_request_method(const hm_ctx *ctx);

/* The query of the request to a webhook, without the '?', as hm_request_method gives the method. */
const char *hm_request_query(const hm_ctx *ctx);

/* A declared header of the request to a webhook, valid until the function returns. Null if there is none. */
const char *hm_request_header(const hm_ctx *ctx, const char *name);

/* Sets the HTTP status, 200 to 599, and the content type of a webhook's answer. hm_return sets its
 * body. The default is 200 and "application/octet-stream". */
int32_t hm_respond(hm_ctx *ctx, uint32_t status, const char *content_type);

/* Adds a header to a webhook's answer. A name may be added several times. hm_respond sets the
 * content type. */
int32_t hm_respond_header(hm_ctx *ctx, const char *name, const char *value);

/* Sets the error of the function. It counts if the function does not return HM_OK. Returns
 * HM_FAILED. The error is a result: it is recorded, and the function is not attempted again. */
int32_t hm_fail(hm_ctx *ctx, const uint8_t *data, size_t len);

/* Like hm_fail, for an error that is a normal end of the function. The call is not listed as failed. */
int32_t hm_fail_expected(hm_ctx *ctx, const uint8_t *data, size_t len);

/* Ends this round of a loop. Returns HM_ENDED, and the function has to return it, too. It then begins
 * anew with this input, under the same id. See hm_app_waits. */
int32_t hm_next_round(hm_ctx *ctx, const uint8_t *input, size_t input_len);

/* Says why the function has to be attempted again, and after how many milliseconds. Zero lets the
 * engine choose. Returns HM_RETRY. The function has to return it, too. */
int32_t hm_retry(hm_ctx *ctx, const char *why, uint64_t after_ms);

/* Reads an object. Returns HM_OK and a value, or HM_ABSENT. A function sees what others have
 * written up to its own last step (a write, a transaction, a side effect). So a loop that only
 * reads finds the same value for ever. Use hm_read_latest in such a loop. */
int32_t hm_read(hm_ctx *ctx, const char *table, const uint8_t *key, size_t key_len, hm_value **out);

/* Reads `count` objects of one table at once. `keys`, `key_lens` and `out` each have `count`
 * entries. On HM_OK, an entry of `out` is a value, or null if the object does not exist. Up to 256
 * objects take one round trip to storage and at most one step, and may have 8 MiB together. */
int32_t hm_read_many(hm_ctx *ctx, const char *table, const uint8_t *const *keys,
    const size_t *key_lens, size_t count, hm_value **out);

/* Gives the value of a secret of the function's namespace. The value is not recorded, so a later
 * attempt may get another one. Returns HM_RETRY if the secret is not set. */
int32_t hm_secret(hm_ctx *ctx, const char *name, hm_value **out);

/* Reads an object as it is now, with everything that was written before this call. It costs one
 * record of the log, so a loop that waits for a value should pause between two reads. */
int32_t hm_read_latest(hm_ctx *ctx, const char *table, const uint8_t *key, size_t key_len,
    hm_value **out);

/* Writes an object. Returns HM_REFUSED if the call has read it before its last effect, and somebody
 * else has written it since. Read it again then. */
int32_t hm_write(hm_ctx *ctx, const char *table, const uint8_t *key, size_t key_len,
    const uint8_t *data, size_t len);

/* Gives a draft of `len` bytes. From there, a long value goes to storage without a copy. */
int32_t hm_draft_new(hm_ctx *ctx, size_t len, hm_draft **out);

/* Writes an object from a draft. This frees the draft, whatever it returns. */
int32_t hm_write_draft(hm_ctx *ctx, const char *table, const uint8_t *key, size_t key_len,
    hm_draft *draft);

/* Deletes an object. It is no error if the object does not exist. */
int32_t hm_delete(hm_ctx *ctx, const char *table, const uint8_t *key, size_t key_len);

/* Calls a function and waits for its result. Returns HM_OK and a value, or HM_FAILED. A function that
 * waits or is in a queue becomes a child, so only a function that waits can call it. */
int32_t hm_call(hm_ctx *ctx, const char *function, const uint8_t *input, size_t input_len,
    hm_value **out);

/* Begins to call a function, and does not wait for its end. */
int32_t hm_call_async(hm_ctx *ctx, const char *function, const uint8_t *input, size_t input_len,
    hm_pending **out);

/* Waits for the result of a call, and frees `pending`. Returns HM_OK and a value, or HM_FAILED. */
int32_t hm_join(hm_ctx *ctx, hm_pending *pending, hm_value **out);

/* Starts a function exactly once, without waiting for its end. `out` gets the id of its instance,
 * 16 bytes. `out` may be null. */
int32_t hm_spawn(hm_ctx *ctx, const char *function, const uint8_t *input, size_t input_len,
    uint8_t *out);

/* Gives the next spawn an idempotency key of 1 to 256 bytes. If a call of the function has that key
 * already, the spawn starts nothing, and gets the id of that call. It is refused if that call has
 * another input. */
int32_t hm_key_next_spawn(hm_ctx *ctx, const uint8_t *key, size_t key_len);

/* Starts a function as hm_spawn does, but not before the time `at_ns`, in ns since 1970. It runs the
 * version that is deployed then. */
int32_t hm_spawn_at(hm_ctx *ctx, uint64_t at_ns, const char *function, const uint8_t *input,
    size_t input_len, uint8_t *out);

/* Lists keys that begin with a prefix, in the order of their bytes. `page` points to null for the first
 * page, and gets that page. If it points to a page, that one is freed, and the next one takes its place.
 * After the last page, this returns HM_ABSENT and leaves null. A page has up to 1,000 keys, and may be
 * empty. Each costs one record of the log. */
int32_t hm_scan(hm_ctx *ctx, const char *table, const uint8_t *prefix, size_t prefix_len,
    hm_page **page);

/* The key of a page with this index, and its length. Null: the page has no further key. */
const uint8_t *hm_page_key(const hm_page *page, size_t index, size_t *len);

/* Frees the page of a scan that is not carried on to its end. Null is fine. */
void hm_page_free(hm_page *page);

/* Gives the time that is `ms` milliseconds from now, in ns since 1970, for a deadline. It is the
 * same in every attempt. */
int32_t hm_after(hm_ctx *ctx, uint64_t ms, uint64_t *out);

/* Waits for `ms` milliseconds. Returns HM_OK or HM_CANCELLED. A call that waits takes no memory:
 * the wait returns HM_ENDED, and a later attempt gets its outcome. See hm_app_waits. */
int32_t hm_sleep(hm_ctx *ctx, uint64_t ms);

/* Waits, as hm_sleep does, until one of up to 16 conditions holds, or until `deadline_ns`. Zero:
 * there is no deadline. Returns HM_OK, the index of the first condition that holds, and the new
 * value of its object, which is null if it was deleted. Returns HM_ABSENT at the deadline. */
int32_t hm_wait(hm_ctx *ctx, const hm_until *conditions, size_t count, uint64_t deadline_ns,
    size_t *index, hm_value **out);

/* Gives a promise, an object of a watched table, a value unless it has one. Returns HM_OK if it has
 * this value now, and HM_ABSENT if it keeps another one. */
int32_t hm_resolve(hm_ctx *ctx, const char *table, const uint8_t *key, size_t key_len,
    const uint8_t *data, size_t len);

/* Notes a call that makes up for what the function has just done. If the function ends with an
 * error, these calls are made first, the last one first. */
int32_t hm_undo(hm_ctx *ctx, const char *function, const uint8_t *input, size_t input_len);

/* Gives the time, in ns since 1970. It is the same in every attempt. */
int32_t hm_now_ns(hm_ctx *ctx, uint64_t *out);

/* Gives a random number. It is the same in every attempt. */
int32_t hm_random(hm_ctx *ctx, uint64_t *out);

/* Gives a random UUID (version 4), 16 bytes. It is the same in every attempt. */
int32_t hm_uuid(hm_ctx *ctx, uint8_t *out);

/* Sets the result of a side effect. */
int32_t hm_output_set(hm_output *output, const uint8_t *data, size_t len);

/* Gives the next side effect a name of at most 1024 bytes. If an earlier attempt has recorded a
 * side effect with another name at that place, the call is parked. Without names, side effects
 * that come in another order get each other's results. */
int32_t hm_name_next_effect(hm_ctx *ctx, const uint8_t *name, size_t name_len);

/* Sets the limits of the next side effect: how often it is sent, for how many milliseconds after its
 * first try, and how long one try may take. Zero is no limit. At one of the first two, the side effect
 * returns HM_IN_DOUBT. If a call comes first, the limits are for each side effect below it that has none. */
int32_t hm_limit_next(hm_ctx *ctx, uint32_t max_attempts, uint64_t retry_for_ms,
    uint64_t timeout_ms);

/* Runs `effect` and records its result. `out` gets the recorded result. Once the result is
 * recorded, no attempt runs `effect` again. Until then, it may run more than once. */
int32_t hm_side_effect(hm_ctx *ctx, hm_effect effect, void *user, hm_value **out);

/* Like hm_side_effect, for an effect that may have to be tried again later. If `effect` does not
 * return HM_OK, nothing is recorded, this attempt is over, and your function is attempted again
 * later. In that case, hm_try_side_effect returns HM_RETRY. Your function has to return HM_RETRY
 * at once. */
int32_t hm_try_side_effect(hm_ctx *ctx, hm_try_effect effect, void *user, hm_value **out);

/* Makes earlier writes visible to others before anything that comes after this call. */
int32_t hm_fence(hm_ctx *ctx);

/* Writes a line to the engine's output. `level`: 1 error, 2 warning, 3 information, 4 debugging. */
int32_t hm_log(hm_ctx *ctx, int32_t level, const char *line);

/* Runs `body` so that all its reads and writes happen at one moment, or not at all. If others have
 * changed what the body read, it runs again, until it commits. Use only hm_txn_ functions inside
 * it. If any operation of the body is refused, nothing is committed, even if the body returns HM_OK.
 * This then returns the status of that refusal. */
int32_t hm_transaction(hm_ctx *ctx, hm_body body, void *user);

/* Like hm_error_text, for the operations of a transaction's body. */
const char *hm_txn_error_text(const hm_txn *txn);

/* Sets the error of a transaction's body. Returns HM_FAILED, and the body has to return it, too. Its
 * writes are then dropped, and hm_transaction fails with this error. If the function returns that
 * status, the error is its own, as after hm_fail. */
int32_t hm_txn_fail(hm_txn *txn, const uint8_t *data, size_t len);

/* Like hm_txn_fail, for an error that is a normal end: see hm_fail_expected. */
int32_t hm_txn_fail_expected(hm_txn *txn, const uint8_t *data, size_t len);

/* Reads an object inside a transaction. Returns HM_OK and a value, or HM_ABSENT. */
int32_t hm_txn_read(hm_txn *txn, const char *table, const uint8_t *key, size_t key_len,
    hm_value **out);

/* Like hm_read_many, inside a transaction. */
int32_t hm_txn_read_many(hm_txn *txn, const char *table, const uint8_t *const *keys,
    const size_t *key_lens, size_t count, hm_value **out);

/* Writes an object when the transaction commits. */
int32_t hm_txn_write(hm_txn *txn, const char *table, const uint8_t *key, size_t key_len,
    const uint8_t *data, size_t len);

/* Writes a range of an object when the transaction commits. Only the change travels and is flushed. The
 * value grows if the range ends after it, and an object that does not exist counts as empty. If the range
 * begins after the value's end, the transaction is refused. */
int32_t hm_txn_write_at(hm_txn *txn, const char *table, const uint8_t *key, size_t key_len,
    size_t offset, const uint8_t *data, size_t len);

/* Like hm_draft_new, inside a transaction. */
int32_t hm_txn_draft_new(hm_txn *txn, size_t len, hm_draft **out);

/* Writes an object from a draft when the transaction commits. This frees the draft, whatever it returns. */
int32_t hm_txn_write_draft(hm_txn *txn, const char *table, const uint8_t *key, size_t key_len,
    hm_draft *draft);

/* Deletes an object when the transaction commits. */
int32_t hm_txn_delete(hm_txn *txn, const char *table, const uint8_t *key, size_t key_len);

/* Calls a function that takes part in the transaction. Returns HM_OK and a value, or HM_FAILED. */
int32_t hm_txn_call(hm_txn *txn, const char *function, const uint8_t *input, size_t input_len,
    hm_value **out);

/* Gives the time of the transaction's snapshot, in ns since 1970. */
int32_t hm_txn_now_ns(hm_txn *txn, uint64_t *out);

/* Makes an engine in memory that runs the functions of `app`, and frees `app`. If hm_serve would refuse
 * the app, this prints why on standard error, and returns null. */
hm_test *hm_test_new(hm_app *app);

/* Frees an engine in memory. Null is allowed. */
void hm_test_free(hm_test *test);

/* Like hm_error_text, for the hm_test_ functions. */
const char *hm_test_error_text(const hm_test *test);

/* Runs a function to its end. While it waits, the clock moves on from deadline to deadline. What it starts
 * runs until that ends or waits, and a later start waits for hm_test_advance. Returns HM_OK and the
 * result, or HM_FAILED for the function's error. Returns HM_REFUSED if the call has no end, for example
 * because each attempt fails, or because it is a loop. `out` may be null. */
int32_t hm_test_call(hm_test *test, const char *function, const uint8_t *input, size_t input_len,
    hm_value **out);

/* Like hm_test_call, and checks that a crash changes nothing. The call is made again from the same state
 * for each of its operations, with a crash before that one. Returns HM_REFUSED if that leads to other
 * operations, objects or results. Afterwards, the objects are as after one call. */
int32_t hm_test_call_with_crashes(hm_test *test, const char *function, const uint8_t *input,
    size_t input_len, hm_value **out);

/* Runs a function, and all that it starts, until each has ended or waits. No time passes. `call` gets a
 * number for hm_test_result and hm_test_cancel, and may be null. Returns HM_OK or HM_REFUSED. */
int32_t hm_test_start(hm_test *test, const char *function, const uint8_t *input, size_t input_len,
    uint64_t *call);

/* Gives the end of a call of hm_test_start, as hm_test_call does. Returns HM_ABSENT while it has none. */
int32_t hm_test_result(hm_test *test, uint64_t call, hm_value **out);

/* Moves the clock on by `ms` milliseconds. Each sleep, deadline and later start in that time goes on, the
 * earliest first. Schedules do not run: call their functions yourself. Returns HM_OK or HM_REFUSED. */
int32_t hm_test_advance(hm_test *test, uint64_t ms);

/* Gives a promise a value, unless it has one. The functions that wait for it go on. */
int32_t hm_test_resolve(hm_test *test, const char *table, const uint8_t *key, size_t key_len,
    const uint8_t *data, size_t len);

/* Cancels a call of hm_test_start. A function that waits gets HM_CANCELLED, and goes on. */
int32_t hm_test_cancel(hm_test *test, uint64_t call);

/* Reads an object of the engine in memory. Returns HM_OK and a value, or HM_ABSENT. `out` may be null. */
int32_t hm_test_read(hm_test *test, const char *table, const uint8_t *key, size_t key_len,
    hm_value **out);

/* Writes an object of the engine in memory. */
int32_t hm_test_write(hm_test *test, const char *table, const uint8_t *key, size_t key_len,
    const uint8_t *data, size_t len);

/* Sets a secret of the engine in memory. */
int32_t hm_test_set_secret(hm_test *test, const char *name, const uint8_t *data, size_t len);

/* Returns `run(user)`. An exception passes through this function, and leaves its backtrace for
 * hm_report_throw. halfmoon.hpp does this for all of your code that it calls. */
int32_t hm_watch_throws(hm_throwing run, void *user);

/* Prints `what`, and the backtrace of the exception that has last passed through hm_watch_throws on this
 * thread. Returns `what` with the place of the throw, as UTF-8, and valid as the bytes of hm_keep are. */
const char *hm_report_throw(const char *what);

#ifdef __cplusplus
}
#endif

#endif
