//! Checks that `include/halfmoon_client.h` matches the sources. `HALFMOON_BLESS=1 cargo test -p
//! halfmoon-c-client` writes it anew.
#![expect(clippy::unwrap_used, reason = "tests")]

#[path = "../../c/tests/header/generator.rs"]
mod generator;

const PREAMBLE: &str = "\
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
extern \"C\" {
#endif
";

#[test]
fn the_header_matches_the_sources() {
    generator::check(
        "include/halfmoon_client.h",
        PREAMBLE,
        &[include_str!("../src/abi.rs"), include_str!("../src/abi/feeds.rs")],
    );
}
