//! The functions and types that C sees. Their comments become those of the header.

mod feeds;

use std::error::Error as _;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::path::Path;
use std::ptr::null_mut;
use std::str::Utf8Error;
use std::time::Duration;

use bytes::Bytes;
use halfmoon_api::{Client, Credentials, SetupError, Token};

use crate::answers::{Answer, Load};
use crate::driver::{Call, Driver};
pub use feeds::*;

/// The function has returned a result. From hm_client_submit: the call is under way.
pub const HM_CLIENT_OK: i32 = 0;
/// The deadline has passed. The call is durable, and goes on. The same key finds it again.
pub const HM_CLIENT_RUNNING: i32 = 1;
/// An engine has answered with an error. Its code says whether the call has had an effect.
pub const HM_CLIENT_ERROR: i32 = 2;
/// The call may or may not run. That is no failure: make it again, with the same key.
pub const HM_CLIENT_UNKNOWN: i32 = 3;
/// No engine has received the call, so it has had no effect.
pub const HM_CLIENT_NOT_SENT: i32 = 4;
/// Too much is under way, and the call was not begun. Take an answer, and submit it again.
pub const HM_CLIENT_FULL: i32 = 5;
/// An argument breaks the rules of this header, and the call was not begun. If an engine would refuse its
/// size, hm_client_submit takes the call, and its answer has this status.
pub const HM_CLIENT_INVALID: i32 = 6;

/// The default of calls_max: as many calls as an engine takes on one connection.
pub const HM_CLIENT_CALLS_MAX: i32 = 1024;
/// The default of bytes_max: 64 MiB, which is eight of the longest inputs.
pub const HM_CLIENT_BYTES_MAX: i32 = 67108864;

/// A client of the engines of one cluster. Free it with hm_client_free.
pub struct hm_client(Driver);

/// The settings of a client. Each field but the first may be null or 0.
#[repr(C)]
pub struct hm_client_options {
    /// The engines, separated by commas. Each is a URL, or host:port, which means HTTPS if ca_file is set.
    pub servers: *const c_char,
    /// The token, or @ and the path of a file that has it.
    pub token: *const c_char,
    /// The file with the certificate authority to trust, such as ca.pem. Default: the public ones.
    pub ca_file: *const c_char,
    /// The most calls from hm_client_submit whose answers are not taken yet. Default: HM_CLIENT_CALLS_MAX.
    pub calls_max: usize,
    /// No call is taken beyond so many bytes of their inputs and answers. Default: HM_CLIENT_BYTES_MAX.
    pub bytes_max: usize,
    /// Whether calls go to all engines, by their keys. Default: to the first one, until it fails.
    pub spread: bool,
    /// Whether each call under way has a connection of its own, with HTTP/1.1.
    pub without_http2: bool,
}

/// A call of a function.
#[repr(C)]
pub struct hm_client_request {
    /// NAME or NAMESPACE.NAME.
    pub function: *const c_char,
    /// The idempotency key, of 1 to 256 bytes. All requests to one function with the same key are one call.
    pub key: *const c_char,
    /// The input of the function, of 8 MiB at most.
    pub input: *const c_void,
    /// Its number of bytes.
    pub input_len: usize,
    /// How long to wait for the result; 0 for as long as it takes. A silent engine adds some seconds.
    pub deadline_ms: u64,
    /// Any number. The answer has it again.
    pub tag: u64,
}

/// How a call has ended. No pointer in it is null. All are valid until hm_client_answer_free.
#[repr(C)]
pub struct hm_client_answer {
    /// The tag of the request.
    pub tag: u64,
    /// One of the HM_CLIENT_ statuses.
    pub status: i32,
    /// With HM_CLIENT_OK, the result of the function. No NUL follows it.
    pub data: *const u8,
    /// Its number of bytes.
    pub len: usize,
    /// With HM_CLIENT_ERROR or an invalid size, the code of the error, such as "too_large". Otherwise empty.
    pub code: *const c_char,
    /// What has happened, for people. Empty with HM_CLIENT_OK.
    pub message: *const c_char,
    /// The id of the call, or empty if no engine has named it.
    pub id: *const c_char,
}

/// An answer with all that it points to. C gets a pointer to the first field.
#[repr(C)]
struct OwnedAnswer {
    answer: hm_client_answer,
    _data: Bytes,
    _texts: [CString; 3],
}

/// Why a client cannot be made.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("the options name no server")]
    NoServer,
    #[error("a text of the options is not UTF-8")]
    Text(#[from] Utf8Error),
    #[error(transparent)]
    Setup(#[from] SetupError),
    #[error("the system refuses a thread or a descriptor")]
    System(#[from] std::io::Error),
}

/// Makes a client, and starts its thread. It resolves names now, which blocks, and connects at its first
/// call. If it fails, it returns null, and writes the reason to `error`, which has room for `error_len`
/// bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_new(
    options: *const hm_client_options,
    error: *mut c_char,
    error_len: usize,
) -> *mut hm_client {
    // SAFETY: by the header's rules, the options and their texts are valid during this call.
    let mut why = match unsafe { start(options) } {
        Ok(driver) => return Box::into_raw(Box::new(hm_client(driver))),
        Err(why) => why.source().map_or_else(|| why.to_string(), |cause| format!("{why}: {cause}")),
    };

    if !error.is_null() && error_len > 0 {
        why.truncate(why.floor_char_boundary(error_len - 1));
        why.push('\0');
        // SAFETY: by the header's rules, `error` has room for `error_len` bytes, and `why` has no more.
        unsafe { error.copy_from_nonoverlapping(why.as_ptr().cast(), why.len()) };
    }
    null_mut()
}

/// Frees a client, and the answers that were not taken. Calls under way may go on in the cluster, and their
/// keys find them again. No other thread may still use the client. It may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_free(client: *mut hm_client) {
    // SAFETY: by the header's rules, the client came from `hm_client_new`, and is not used again. After a
    // fork, it is left alone, because its thread is missing.
    unsafe {
        if driver(client).is_some() {
            drop(Box::from_raw(client));
        }
    }
}

/// Makes a call, and waits for its answer, which is never null. The request is sent again with its key, to
/// any engine, until its deadline, or until no engine has taken it for a minute.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_call(
    client: *const hm_client,
    request: *const hm_client_request,
) -> *mut hm_client_answer {
    // SAFETY: by the header's rules, both are valid during this call.
    hand_out(match unsafe { (driver(client), parse(request)) } {
        (Some(driver), Some(call)) => driver.call(&call),
        (driver, _) => {
            let message = match driver {
                Some(_) => "a request needs a function and a key in UTF-8, and its input",
                None => "the client is null, or belongs to the process before a fork",
            };
            // SAFETY: as above.
            let tag = unsafe { request.as_ref() }.map_or(0, |request| request.tag);
            Answer { tag, status: HM_CLIENT_INVALID, message: message.into(), ..Answer::default() }
        }
    })
}

/// Begins a call as hm_client_call does, and returns at once. It copies the request. After HM_CLIENT_OK,
/// hm_client_next gives exactly one answer for it. After HM_CLIENT_FULL or HM_CLIENT_INVALID, it gives none.
/// Calls run in any order. A client with nothing under way is never full.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_submit(
    client: *const hm_client,
    request: *const hm_client_request,
) -> i32 {
    // SAFETY: by the header's rules, both are valid during this call.
    match unsafe { driver(client).zip(parse(request)) } {
        Some((driver, call)) if driver.submit(&call) => HM_CLIENT_OK,
        Some(_) => HM_CLIENT_FULL,
        None => HM_CLIENT_INVALID,
    }
}

/// A descriptor for poll or epoll, which is readable while answers wait. Call hm_client_next then, until that
/// returns null. Do not read or close the descriptor. It is -1 for an invalid client.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_fd(client: *const hm_client) -> c_int {
    // SAFETY: by the header's rules, the client is valid during this call.
    unsafe { driver(client) }.map_or(-1, |driver| driver.answers.descriptor())
}

/// Takes the oldest answer that waits, or returns null. It never blocks.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_next(client: *const hm_client) -> *mut hm_client_answer {
    // SAFETY: by the header's rules, the client is valid during this call.
    unsafe { driver(client) }.and_then(|driver| driver.answers.take()).map_or(null_mut(), hand_out)
}

/// Frees an answer, before or after its client. It may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_answer_free(answer: *mut hm_client_answer) {
    if !answer.is_null() {
        // SAFETY: by the header's rules, the answer came from `hand_out`, and is not used again.
        drop(unsafe { Box::from_raw(answer.cast::<OwnedAnswer>()) });
    }
}

fn hand_out(Answer { tag, status, data, code, message, id }: Answer) -> *mut hm_client_answer {
    let texts = c_texts([code, message, id]);
    let [code, message, id] = texts.each_ref().map(|text| text.as_ptr());
    let answer =
        hm_client_answer { tag, status, data: data.as_ptr(), len: data.len(), code, message, id };
    Box::into_raw(Box::new(OwnedAnswer { answer, _data: data, _texts: texts })).cast()
}

fn c_texts<const N: usize>(texts: [String; N]) -> [CString; N] {
    // A function's error may have a NUL, which would cut the text.
    texts.map(|text| CString::new(text.replace('\0', "\\0")).unwrap_or_default())
}

/// The driver of a client. `None` if the client is null, or is that of another process.
unsafe fn driver<'a>(client: *const hm_client) -> Option<&'a Driver> {
    // SAFETY: the caller promises that a client which is not null lives for as long as the result is used.
    unsafe { client.as_ref() }.map(|client| &client.0).filter(|driver| driver.is_here())
}

unsafe fn start(options: *const hm_client_options) -> Result<Driver, StartError> {
    // SAFETY: the caller promises that options which are not null are valid.
    let options = unsafe { options.as_ref() }.ok_or(StartError::NoServer)?;
    let texts = [options.servers, options.token, options.ca_file];
    // SAFETY: the caller promises the same of their texts.
    let [servers, token, ca_file] = texts.map(|pointer| unsafe { text(pointer) }.transpose());
    let servers = servers?.filter(|list| !list.trim_matches([',', ' ']).is_empty());
    let Ok(token) = token?.map(str::parse::<Token>).transpose();
    let credentials = Credentials::new(token.as_ref(), ca_file?.map(Path::new))?;

    let client = Client::new(servers.ok_or(StartError::NoServer)?, &credentials)?;
    let client = if options.spread { client.spread() } else { client };
    let client = if options.without_http2 { client } else { client.multiplex() };
    let or = |given: usize, default: i32| if given == 0 { default as usize } else { given };
    let calls = or(options.calls_max, HM_CLIENT_CALLS_MAX);
    Ok(Driver::start(client, Load { calls, bytes: or(options.bytes_max, HM_CLIENT_BYTES_MAX) })?)
}

/// `None` if the request breaks the rules of the header.
unsafe fn parse<'a>(request: *const hm_client_request) -> Option<Call<'a>> {
    // SAFETY: the caller promises that a request which is not null is valid while the result is used.
    let &hm_client_request { function, key, input, input_len, deadline_ms, tag } =
        unsafe { request.as_ref() }?;
    // SAFETY: the caller promises the same of its texts.
    let [function, key] = [function, key].map(|pointer| unsafe { text(pointer) }?.ok());
    // SAFETY: the caller promises the same of its input.
    let input = unsafe { bytes(input, input_len) }?;

    let within = if deadline_ms == 0 { Duration::MAX } else { Duration::from_millis(deadline_ms) };
    // Without a key, each repetition of the request would be a call.
    let key = key.filter(|key| !key.trim_ascii().is_empty())?;
    Some(Call { function: function.filter(|name| !name.is_empty())?, key, input, within, tag })
}

/// `None` if the pointer is null.
unsafe fn text<'a>(pointer: *const c_char) -> Option<Result<&'a str, Utf8Error>> {
    // SAFETY: the caller promises that a text which is not null ends with a NUL, and stays as it is.
    (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer) }.to_str())
}

/// `None` if there are bytes, and the pointer is null.
unsafe fn bytes<'a>(pointer: *const c_void, len: usize) -> Option<&'a [u8]> {
    match len {
        0 => Some(&[]),
        _ if pointer.is_null() || isize::try_from(len).is_err() => None,
        // SAFETY: the caller promises that the bytes are valid while the result is used.
        _ => Some(unsafe { std::slice::from_raw_parts(pointer.cast(), len) }),
    }
}
