//! Checks that `include/halfmoon.h` matches the sources. `HALFMOON_BLESS=1 cargo test -p halfmoon-c` writes
//! it anew.
#![expect(clippy::unwrap_used, reason = "tests")]

#[path = "header/generator.rs"]
mod generator;

const PREAMBLE: &str = "\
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
extern \"C++\" {
#include <cstddef>
#if defined(_GLIBCXX_RELEASE) && _GLIBCXX_RELEASE >= 13
#include <ios>
static const std::ios_base::Init hm_streams; /* NOLINT(cert-err58-cpp) */
#endif
}

extern \"C\" {
#endif
";

#[test]
fn the_header_matches_the_sources() {
    let sources = [
        include_str!("../src/app.rs"),
        include_str!("../src/buffers.rs"),
        include_str!("../src/ctx.rs"),
        include_str!("../src/txn.rs"),
        include_str!("../src/testing.rs"),
        include_str!("../src/errors.rs"),
    ];
    generator::check("include/halfmoon.h", PREAMBLE, &sources);
}
