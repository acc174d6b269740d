//! Errors as C gets them: a status, and a text. Also the places of the exceptions of C++.

use std::ffi::{CStr, CString, c_char, c_int, c_void};

use halfmoon::{Error, Refusal, Result};

use crate::app::{
    HM_ABSENT, HM_CANCELLED, HM_ENDED, HM_FAILED, HM_IN_DOUBT, HM_INVALID, HM_REFUSED, HM_RETRY,
};
use crate::kept::KeptCopy;

/// The engine and the SDK below this one give their advice for Rust, or for Rust and C.
const WORDS_OF_C: [(&str, &str); 8] = [
    ("Function::waits, ", ""),
    ("Table::watched, ", ""),
    ("App::table, ", ""),
    ("App::function", "hm_app_function"),
    ("`update` and transactions", "transactions"),
    ("HalfmoonRead, or Auto", "HM_PROTOCOL_HALFMOON_READ, or HM_PROTOCOL_AUTO"),
    ("use `start` and `resolve` for it", "use hm_test_start and hm_test_resolve for it"),
    ("use `start` and `advance`", "use hm_test_start and hm_test_advance"),
];

/// The last error of a handle's operations.
#[derive(Default)]
pub(crate) struct LastError {
    pub(crate) error: Option<Error>,
    text: CString,
}

/// A handle to which C passes arguments that may not be valid.
pub(crate) trait Handle {
    /// Keeps or prints the text of such an argument.
    fn note_invalid(&mut self, error: Error);

    /// Keeps a transaction from committing, because that operation was part of it.
    fn note_refusal(&mut self, _error: Error) {}
}

impl LastError {
    /// Notes an error. Returns the status for it.
    pub(crate) fn note(&mut self, mut error: Error) -> i32 {
        if let Error::Refused { text, .. } = &mut error {
            *text = in_words_of_c(std::mem::take(text));
        }
        let status = status_of(&error);
        self.text = CString::new(error.to_string().replace('\0', " ")).unwrap_or_default();
        self.error = Some(error);
        status
    }

    /// Passes the result of an operation to `deliver`, which gives it to C, or notes the operation's error.
    /// Returns the status for C.
    pub(crate) fn finish<T>(&mut self, result: Result<T>, deliver: impl FnOnce(T) -> i32) -> i32 {
        match result.map(deliver) {
            Ok(HM_INVALID) => {
                self.note(refusal("`out` is null".to_owned()));
                HM_INVALID
            }
            Ok(status) => status,
            Err(error) => self.note(error),
        }
    }

    pub(crate) fn text(&self) -> *const c_char {
        self.text.as_ptr()
    }

    /// The error, if it asks for another attempt.
    pub(crate) fn into_retry(self) -> Option<Error> {
        self.error.filter(|error| matches!(error, Error::Retry { .. }))
    }
}

/// The status that stands for an error in C.
#[expect(clippy::wildcard_enum_match_arm, reason = "future errors are refusals, too")]
const fn status_of(error: &Error) -> i32 {
    match error {
        Error::App(_) | Error::Expected(_) | Error::Callee { .. } => HM_FAILED,
        Error::InDoubt(_) => HM_IN_DOUBT,
        Error::Ended(_) | Error::Channel(_) => HM_ENDED,
        Error::Retry { .. } => HM_RETRY,
        Error::Cancelled => HM_CANCELLED,
        Error::TooLong(_) => HM_INVALID,
        _ => HM_REFUSED,
    }
}

pub(crate) fn in_words_of_c(text: String) -> String {
    let text = WORDS_OF_C.iter().fold(text, |text, (of_rust, of_c)| text.replace(of_rust, of_c));
    match text.split_once(" as Table::new(") {
        Some((before, _)) => format!("{before} as `transactional` in hm_app_table"),
        None => text,
    }
}

/// The error of a function or a body that has returned a status of its own accord, without a text.
pub(crate) fn returned_alone(who: &str, status: i32, setter: &str) -> Error {
    let name = match status {
        HM_ABSENT => " (HM_ABSENT)",
        HM_FAILED => " (HM_FAILED)",
        _ => "",
    };
    Error::app(format!("{who} returned {status}{name}, and has set no error with {setter}"))
}

pub(crate) const fn refusal(text: String) -> Error {
    Error::Refused { code: Refusal::NotAllowed, text }
}

/// The refusal of an argument. `within` is the name of a closure's type, and so has that of its function.
pub(crate) fn invalid_argument(within: &str, why: &str) -> Error {
    let function = within.split("::").find(|part| part.starts_with("hm_"));
    refusal(format!("{}: {why}", function.unwrap_or("an operation")))
}

/// Code that may throw an exception of C++.
pub type hm_throwing = Option<unsafe extern "C" fn(user: *mut c_void) -> i32>;

/// Returns `run(user)`. An exception passes through this function, and leaves its backtrace for
/// hm_report_throw. halfmoon.hpp does this for all of your code that it calls.
#[unsafe(no_mangle)]
#[unsafe(naked)]
pub unsafe extern "C" fn hm_watch_throws(run: hm_throwing, user: *mut c_void) -> i32 {
    // The unwinder searches for a handler before it unwinds anything, and asks each frame's personality.
    macro_rules! with_personality {
        ($($line:literal),+) => {
            std::arch::naked_asm!(
                ".pushsection .data.rel.ro.halfmoon_personality, \"aw\"",
                ".balign 8",
                ".Lhalfmoon_personality: .quad {}",
                ".popsection",
                ".cfi_startproc",
                ".cfi_personality 0x9b, .Lhalfmoon_personality",
                $($line,)+
                ".cfi_endproc",
                sym personality,
            )
        };
    }
    #[cfg(target_arch = "x86_64")]
    with_personality!(
        "push rax",
        ".cfi_def_cfa_offset 16",
        "xchg rdi, rsi",
        "call rsi",
        "pop rcx",
        ".cfi_def_cfa_offset 8",
        "ret"
    );
    #[cfg(target_arch = "aarch64")]
    with_personality!(
        "stp x29, x30, [sp, #-16]!",
        ".cfi_def_cfa_offset 16",
        ".cfi_offset x29, -16",
        ".cfi_offset x30, -8",
        "mov x2, x0",
        "mov x0, x1",
        "blr x2",
        "ldp x29, x30, [sp], #16",
        "ret"
    );
}

/// The personality of [`hm_watch_throws`], by the Itanium ABI. It catches nothing.
extern "C" fn personality(_version: c_int, actions: c_int) -> c_int {
    const SEARCH_PHASE: c_int = 1;
    const CONTINUE_UNWIND: c_int = 8;
    if actions & SEARCH_PHASE != 0 {
        halfmoon_crash::note_throw(personality as extern "C" fn(c_int, c_int) -> c_int as usize);
    }
    CONTINUE_UNWIND
}

/// Prints `what`, and the backtrace of the exception that has last passed through hm_watch_throws on this
/// thread. Returns `what` with the place of the throw, as UTF-8, and valid as the bytes of hm_keep are.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_report_throw(what: *const c_char) -> *const c_char {
    let what = if what.is_null() { c"".as_ptr() } else { what };
    // SAFETY: by the header's rules a text ends with a NUL.
    let what = unsafe { CStr::from_ptr(what) }.to_string_lossy();
    let place = halfmoon_crash::print_throw(&what).map(|place| format!(", {place}"));
    KeptCopy::of(format!("{what}{}\0", place.unwrap_or_default()).as_bytes()).first().cast()
}

/// Turns a handle from C into a reference. If the handle is null, the calling function returns `HM_INVALID`.
macro_rules! context {
    ($pointer:expr) => {{
        // SAFETY: by the header's rules the pointer is null or is a handle that is valid now, and no other
        // call uses it at the same time.
        let context = unsafe { $pointer.as_mut() };
        match context {
            Some(context) => context,
            None => return $crate::app::HM_INVALID,
        }
    }};
}

/// Lets the calling function return `HM_INVALID`, and gives the handle the reason.
macro_rules! invalid {
    ($handle:expr, $why:expr $(, $also:ident)?) => {{
        let (handle, within) = (context!($handle), std::any::type_name_of_val(&|| ()));
        $(handle.$also($crate::errors::invalid_argument(within, $why));)?
        handle.note_invalid($crate::errors::invalid_argument(within, $why));
        return $crate::app::HM_INVALID;
    }};
}

/// Like `invalid!`, for an operation that may be part of a transaction. That one then commits nothing.
macro_rules! refuse {
    ($handle:expr, $why:expr) => {
        $crate::errors::invalid!($handle, $why, note_refusal)
    };
}

/// Parses an argument with a function of `pointers`. If it is not valid, this goes on as `invalid!` does.
macro_rules! check {
    ($parse:ident($($argument:ident),+)) => {{
        // SAFETY: as below.
        let parsed = unsafe { $crate::pointers::$parse($($argument),+) };
        let Some(parsed) = parsed else { return $crate::app::HM_INVALID };
        parsed
    }};
    ($handle:expr, $parse:ident($first:ident $(, $more:ident)*) $(, $also:ident)?) => {{
        // SAFETY: by the header's rules texts end with a NUL, bytes are as many as their length says, and
        // both stay as they are during the call. A handle that is taken is not used again.
        let parsed = unsafe { $crate::pointers::$parse($first $(, $more)*) };
        let why = concat!("`", stringify!($first), "` ", $crate::errors::flaw!($parse));
        let Some(parsed) = parsed else { $crate::errors::invalid!($handle, why $(, $also)?) };
        parsed
    }};
}

/// Like `check!`, but this goes on as `refuse!` does.
macro_rules! parse {
    ($handle:expr, $parse:ident($($argument:ident),+)) => {
        $crate::errors::check!($handle, $parse($($argument),+), note_refusal)
    };
}

/// Why each function of `pointers` refuses an argument.
#[rustfmt::skip]
macro_rules! flaw {
    (text) => { "is null, or is not UTF-8" };
    (text_or_null) => { "is not UTF-8" };
    (bytes) => { "is null but has a length, or its length is negative" };
    (many_keys) => { "or `key_lens` is null, or a key is null but has a length" };
    (take) => { "is null" };
}

pub(crate) use {check, context, flaw, invalid, parse, refuse};
