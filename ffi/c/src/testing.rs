//! Tests in C, on the engine in memory.

use std::ffi::c_char;
use std::time::Duration;

use halfmoon::Error;
use halfmoon::testing::{Ended, FakeEngine, FakeError, harness};

use crate::app::{HM_ABSENT, HM_OK, hm_app, print_cause};
use crate::buffers::hm_value;
use crate::errors::{Handle, LastError, check, context, refusal};
use crate::pointers::{take, write_to};

/// An engine in memory, for tests. It refuses what a cluster refuses. Functions run on other threads of
/// this process, so they all have the same global variables. Free it with hm_test_free.
pub struct hm_test {
    engine: FakeEngine,
    last_error: LastError,
}

impl Handle for hm_test {
    fn note_invalid(&mut self, error: Error) {
        self.last_error.note(error);
    }
}

impl hm_test {
    /// Gives the end of a call to C. Returns the status for C.
    unsafe fn deliver(&mut self, ended: Result<Ended, FakeError>, out: *mut *mut hm_value) -> i32 {
        match ended {
            // SAFETY: the caller promises the same.
            Ok(Ended::Returned(result)) => unsafe { deliver_copy(&result, out) },
            Ok(Ended::Failed(error)) => self.last_error.note(Error::App(error)),
            Err(error) => self.status_of(Err(error)),
        }
    }

    fn status_of(&mut self, outcome: Result<(), FakeError>) -> i32 {
        outcome.map_or_else(|error| self.last_error.note(refusal(error.to_string())), |()| HM_OK)
    }
}

/// Gives C a value with these bytes, unless `out` is null.
unsafe fn deliver_copy(bytes: &[u8], out: *mut *mut hm_value) -> i32 {
    if !out.is_null() {
        // SAFETY: `out` is not null, so by the header's rules it may be written.
        unsafe { out.write(hm_value::give_copy(bytes)) };
    }
    HM_OK
}

/// Makes an engine in memory that runs the functions of `app`, and frees `app`. If hm_serve would refuse
/// the app, this prints why on standard error, and returns null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_new(app: *mut hm_app) -> *mut hm_test {
    // SAFETY: by the header's rules `app` came from `hm_app_new` and is not used again.
    let Some(app) = (unsafe { take(app) }) else { return std::ptr::null_mut() };
    halfmoon_crash::note_allocator();
    halfmoon_crash::report_crashes();
    halfmoon_crash::survive_broken_pipes();
    let engine = harness(&app.app).inspect_err(|error| print_cause(error));
    let test = engine.map(|engine| hm_test { engine, last_error: LastError::default() });
    test.map_or(std::ptr::null_mut(), |test| Box::into_raw(Box::new(test)))
}

/// Frees an engine in memory. Null is allowed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_free(test: *mut hm_test) {
    // SAFETY: by the header's rules `test` came from `hm_test_new` and is not used again.
    drop(unsafe { take(test) });
}

/// Like hm_error_text, for the hm_test_ functions.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_error_text(test: *const hm_test) -> *const c_char {
    // SAFETY: as for `context!`, and nothing is changed.
    let test = unsafe { test.as_ref() };
    test.map_or(c"hm_test_new has returned null".as_ptr(), |test| test.last_error.text())
}

/// Runs a function to its end. While it waits, the clock moves on from deadline to deadline. What it starts
/// runs until that ends or waits, and a later start waits for hm_test_advance. Returns HM_OK and the
/// result, or HM_FAILED for the function's error. Returns HM_REFUSED if the call has no end, for example
/// because each attempt fails, or because it is a loop. `out` may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_call(
    test: *mut hm_test,
    function: *const c_char,
    input: *const u8,
    input_len: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (function, input) = (check!(test, text(function)), check!(test, bytes(input, input_len)));
    let test = context!(test);
    let ended = test.engine.invoke(function, input);
    // SAFETY: by the header's rules `out` is null or may be written.
    unsafe { test.deliver(ended, out) }
}

/// Like hm_test_call, and checks that a crash changes nothing. The call is made again from the same state
/// for each of its operations, with a crash before that one. Returns HM_REFUSED if that leads to other
/// operations, objects or results. Afterwards, the objects are as after one call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_call_with_crashes(
    test: *mut hm_test,
    function: *const c_char,
    input: *const u8,
    input_len: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (function, input) = (check!(test, text(function)), check!(test, bytes(input, input_len)));
    let test = context!(test);
    let ended = test.engine.call_with_crashes(function, input);
    // SAFETY: by the header's rules `out` is null or may be written.
    unsafe { test.deliver(ended, out) }
}

/// Runs a function, and all that it starts, until each has ended or waits. No time passes. `call` gets a
/// number for hm_test_result and hm_test_cancel, and may be null. Returns HM_OK or HM_REFUSED.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_start(
    test: *mut hm_test,
    function: *const c_char,
    input: *const u8,
    input_len: usize,
    call: *mut u64,
) -> i32 {
    let (function, input) = (check!(test, text(function)), check!(test, bytes(input, input_len)));
    let test = context!(test);
    let started = test.engine.start(function, input);
    // SAFETY: by the header's rules `call` is null or may be written.
    test.status_of(started.map(|id| _ = unsafe { write_to(call, id as u64) }))
}

/// Gives the end of a call of hm_test_start, as hm_test_call does. Returns HM_ABSENT while it has none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_result(
    test: *mut hm_test,
    call: u64,
    out: *mut *mut hm_value,
) -> i32 {
    let test = context!(test);
    let ended = test.engine.result(call.into()).cloned();
    // SAFETY: by the header's rules `out` is null or may be written.
    ended.map_or(HM_ABSENT, |ended| unsafe { test.deliver(Ok(ended), out) })
}

/// Moves the clock on by `ms` milliseconds. Each sleep, deadline and later start in that time goes on, the
/// earliest first. Schedules do not run: call their functions yourself. Returns HM_OK or HM_REFUSED.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_advance(test: *mut hm_test, ms: u64) -> i32 {
    let test = context!(test);
    let advanced = test.engine.advance(Duration::from_millis(ms));
    test.status_of(advanced)
}

/// Gives a promise a value, unless it has one. The functions that wait for it go on.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_resolve(
    test: *mut hm_test,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    data: *const u8,
    len: usize,
) -> i32 {
    let (table, key) = (check!(test, text(table)), check!(test, bytes(key, key_len)));
    let (data, test) = (check!(test, bytes(data, len)), context!(test));
    let resolved = test.engine.resolve(table, key, data);
    test.status_of(resolved)
}

/// Cancels a call of hm_test_start. A function that waits gets HM_CANCELLED, and goes on.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_cancel(test: *mut hm_test, call: u64) -> i32 {
    let test = context!(test);
    let cancelled = test.engine.cancel(call.into());
    test.status_of(cancelled)
}

/// Reads an object of the engine in memory. Returns HM_OK and a value, or HM_ABSENT. `out` may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_read(
    test: *mut hm_test,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (table, key) = (check!(test, text(table)), check!(test, bytes(key, key_len)));
    let value = context!(test).engine.object(table, key);
    // SAFETY: by the header's rules `out` is null or may be written.
    value.map_or(HM_ABSENT, |value| unsafe { deliver_copy(value, out) })
}

/// Writes an object of the engine in memory.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_write(
    test: *mut hm_test,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    data: *const u8,
    len: usize,
) -> i32 {
    let (table, key) = (check!(test, text(table)), check!(test, bytes(key, key_len)));
    let data = check!(test, bytes(data, len));
    context!(test).engine.set_object(table, key, data);
    HM_OK
}

/// Sets a secret of the engine in memory.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_test_set_secret(
    test: *mut hm_test,
    name: *const c_char,
    data: *const u8,
    len: usize,
) -> i32 {
    let (name, data) = (check!(test, text(name)), check!(test, bytes(data, len)));
    context!(test).engine.set_secret(name, data);
    HM_OK
}
