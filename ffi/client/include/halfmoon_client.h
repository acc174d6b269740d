/* The client of Halfmoon for C: it calls functions and reads feeds from outside a cluster.
 *
 * This file is generated from the sources of the package halfmoon-c-client. Do not edit it.
 *
 * Rules for all hm_client_ functions:
 * - A pointer points to what its type says, for as long as the call lasts. It may be null only where
 *   the comment says so. A pointer and a length stand for that many bytes; the pointer may be null
 *   if the length is 0. Texts are UTF-8 and end with a NUL.
 * - Fill a struct with zeros before you set its fields. Later versions add fields at the end.
 * - Any threads may use a client at once. It has a thread of its own, which takes no signals and
 *   runs none of your code. After a fork, the client is invalid in the child.
 * - All calls to one engine share one connection. If a server does not speak HTTP/2, each call under
 *   way has its own.
 * - Free each client, answer, reader and event once, and do not use it after that.
 */
#ifndef HALFMOON_CLIENT_H
#define HALFMOON_CLIENT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

/* The function has returned a result. From hm_client_submit: the call is under way. */
#define HM_CLIENT_OK 0

/* The deadline has passed. The call is durable, and goes on. The same key finds it again. */
#define HM_CLIENT_RUNNING 1

/* An engine has answered with an error. Its code says whether the call has had an effect. */
#define HM_CLIENT_ERROR 2

/* The call may or may not run. That is no failure: make it again, with the same key. */
#define HM_CLIENT_UNKNOWN 3

/* No engine has received the call, so it has had no effect. */
#define HM_CLIENT_NOT_SENT 4

/* Too much is under way, and the call was not begun. Take an answer, and submit it again. */
#define HM_CLIENT_FULL 5

/* An argument breaks the rules of this header, and the call was not begun. If an engine would refuse its
 * size, hm_client_submit takes the call, and its answer has this status. */
#define HM_CLIENT_INVALID 6

/* The default of calls_max: as many calls as an engine takes on one connection. */
#define HM_CLIENT_CALLS_MAX 1024

/* The default of bytes_max: 64 MiB, which is eight of the longest inputs. */
#define HM_CLIENT_BYTES_MAX 67108864

/* A client of the engines of one cluster. Free it with hm_client_free. */
typedef struct hm_client hm_client;

/* The settings of a client. Each field but the first may be null or 0. */
typedef struct hm_client_options {
    /* The engines, separated by commas. Each is a URL, or host:port, which means HTTPS if ca_file is set. */
    const char *servers;
    /* The token, or @ and the path of a file that has it. */
    const char *token;
    /* The file with the certificate authority to trust, such as ca.pem. Default: the public ones. */
    const char *ca_file;
    /* The most calls from hm_client_submit whose answers are not taken yet. Default: HM_CLIENT_CALLS_MAX. */
    size_t calls_max;
    /* No call is taken beyond so many bytes of their inputs and answers. Default: HM_CLIENT_BYTES_MAX. */
    size_t bytes_max;
    /* Whether calls go to all engines, by their keys. Default: to the first one, until it fails. */
    bool spread;
    /* Whether each call under way has a connection of its own, with HTTP/1.1. */
    bool without_http2;
} hm_client_options;

/* A call of a function. */
typedef struct hm_client_request {
    /* NAME or NAMESPACE.NAME. */
    const char *function;
    /* The idempotency key, of 1 to 256 bytes. All requests to one function with the same key are one call. */
    const char *key;
    /* The input of the function, of 8 MiB at most. */
    const void *input;
    /* Its number of bytes. */
    size_t input_len;
    /* How long to wait for the result; 0 for as long as it takes. A silent engine adds some seconds. */
    uint64_t deadline_ms;
    /* Any number. The answer has it again. */
    uint64_t tag;
} hm_client_request;

/* How a call has ended. No pointer in it is null. All are valid until hm_client_answer_free. */
typedef struct hm_client_answer {
    /* The tag of the request. */
    uint64_t tag;
    /* One of the HM_CLIENT_ statuses. */
    int32_t status;
    /* With HM_CLIENT_OK, the result of the function. No NUL follows it. */
    const uint8_t *data;
    /* Its number of bytes. */
    size_t len;
    /* With HM_CLIENT_ERROR or an invalid size, the code of the error, such as "too_large". Otherwise empty. */
    const char *code;
    /* What has happened, for people. Empty with HM_CLIENT_OK. */
    const char *message;
    /* The id of the call, or empty if no engine has named it. */
    const char *id;
} hm_client_answer;

/* A reader of the feed of a table. Free it with hm_client_feed_free, before its client. */
typedef struct hm_client_feed hm_client_feed;

/* What a reader wants. Each field but the first may be null or 0. */
typedef struct hm_client_feed_request {
    /* NAME or NAMESPACE/NAME. */
    const char *table;
    /* Only this key. Default: all keys. */
    const void *key;
    /* Its number of bytes. */
    size_t key_len;
    /* Whether all keys count that begin with it. */
    bool is_prefix;
    /* The cursor of the last event that the program has got. Default: the feed begins now. */
    const char *after;
    /* Whether a reader without a cursor first gets the objects that exist. */
    bool snapshot;
} hm_client_feed_request;

/* A write of one object. */
typedef struct hm_client_change {
    /* The key. No NUL follows it. */
    const uint8_t *key;
    /* Its number of bytes. */
    size_t key_len;
    /* The new value, or null if the object is deleted or the value is long. No NUL follows it. */
    const uint8_t *value;
    /* Its number of bytes. */
    size_t value_len;
    /* Whether the object is deleted. */
    bool is_deleted;
    /* Whether the value has more than 32 KiB, and so is left out. */
    bool is_long;
} hm_client_change;

/* An event of a feed, or an error. No text in it is null. All of it is valid until hm_client_event_free. */
typedef struct hm_client_event {
    /* HM_CLIENT_OK for an event. With any other status, only the code and the message are set. */
    int32_t status;
    /* "commit", "snapshot" or "heartbeat". */
    const char *kind;
    /* A reader that begins after this cursor gets exactly the later events. */
    const char *cursor;
    /* The position in the log. */
    uint64_t position;
    /* The time of a commit, in ms since 1970. */
    uint64_t time_ms;
    /* Whether a snapshot is whole with this event. */
    bool complete;
    /* The changes. */
    const hm_client_change *changes;
    /* Their number. */
    size_t count;
    /* With HM_CLIENT_ERROR, the code of the error, such as "cursor_gone". */
    const char *code;
    /* What has happened, for people. */
    const char *message;
} hm_client_event;

/* Makes a client, and starts its thread. It resolves names now, which blocks, and connects at its first
 * call. If it fails, it returns null, and writes the reason to `error`, which has room for `error_len`
 * bytes. */
hm_client *hm_client_new(const hm_client_options *options, char *error, size_t error_len);

/* Frees a client, and the answers that were not taken. Calls under way may go on in the cluster, and their
 * keys find them again. No other thread may still use the client. It may be null. */
void hm_client_free(hm_client *client);

/* Makes a call, and waits for its answer, which is never null. The request is sent again with its key, to
 * any engine, until its deadline, or until no engine has taken it for a minute. */
hm_client_answer *hm_client_call(const hm_client *client, const hm_client_request *request);

/* Begins a call as hm_client_call does, and returns at once. It copies the request. After HM_CLIENT_OK,
 * hm_client_next gives exactly one answer for it. After HM_CLIENT_FULL or HM_CLIENT_INVALID, it gives none.
 * Calls run in any order. A client with nothing under way is never full. */
int32_t hm_client_submit(const hm_client *client, const hm_client_request *request);

/* A descriptor for poll or epoll, which is readable while answers wait. Call hm_client_next then, until that
 * returns null. Do not read or close the descriptor. It is -1 for an invalid client. */
int hm_client_fd(const hm_client *client);

/* Takes the oldest answer that waits, or returns null. It never blocks. */
hm_client_answer *hm_client_next(const hm_client *client);

/* Frees an answer, before or after its client. It may be null. */
void hm_client_answer_free(hm_client_answer *answer);

/* Begins to read a feed, on a connection of its own. With a cursor or a snapshot, it returns at once. With
 * neither, it waits for the first event or error, so that the feed has each later commit. It copies the
 * request. If an engine fails, the reader goes on at another one. Returns null if an argument is invalid, or
 * the system refuses a descriptor. */
hm_client_feed *hm_client_changes(const hm_client *client, const hm_client_feed_request *request);

/* A descriptor for poll or epoll, which is readable while events wait. Do not read or close it. It is -1 for
 * an invalid reader. */
int hm_client_feed_fd(const hm_client_feed *feed);

/* Takes the oldest event. Returns null if none comes within `wait_ms`, or before a signal. An error comes if
 * an engine refuses the reader, or if none has sent anything for a minute. The reader tries again after it. */
hm_client_event *hm_client_feed_next(const hm_client_feed *feed, uint64_t wait_ms);

/* Frees an event, before or after its reader. It may be null. */
void hm_client_event_free(hm_client_event *event);

/* Frees a reader, and the events that were not taken. No other thread may still use it. It may be null. */
void hm_client_feed_free(hm_client_feed *feed);

#ifdef __cplusplus
}
#endif

#endif
