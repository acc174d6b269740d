//! The operations of a function.

use std::ffi::{CString, c_char, c_void};
use std::time::{Duration, SystemTime};

use halfmoon::webhook::{Request, Response};
use halfmoon::{Ctx, Error, Level, Limits, Pending, Result, Until, Value};

use crate::app::{HM_ABSENT, HM_ENDED, HM_FAILED, HM_OK, HM_RETRY};
use crate::buffers::{deliver_draft, deliver_value, deliver_values, hm_draft, hm_value};
use crate::errors::{Handle, LastError, check, context, invalid, parse, refuse, returned_alone};
use crate::pointers::{status_of_write, text, write_to};

/// The handle for all operations of a function. Valid until the function returns.
pub struct hm_ctx<'a> {
    /// The SDK's handle. `None` while a transaction's body or a side effect runs, so that these cannot use
    /// it.
    pub(crate) ctx: Option<&'a mut Ctx>,
    /// What `hm_return` has set.
    result: Vec<u8>,
    /// What `hm_fail`, `hm_fail_expected` or `hm_next_round` has set.
    failure: Option<Error>,
    /// What `hm_retry` has set.
    pub(crate) retry: Option<Error>,
    pub(crate) last_error: LastError,
    /// Whether the body of a transaction has asked this handle for an operation.
    pub(crate) is_misused: bool,
    /// `None` if the function is no webhook.
    exchange: Option<Exchange>,
}

/// The request to a webhook, and what `hm_respond` and `hm_respond_header` have set.
struct Exchange {
    method: CString,
    query: CString,
    headers: Vec<(String, CString)>,
    answer: (u16, String),
    answer_headers: Vec<(String, String)>,
}

/// Some keys of a table: see hm_scan.
pub struct hm_page(halfmoon::Page);

/// A call that was begun. Join it with hm_join.
pub struct hm_pending(Pending);

/// Where a side effect puts its result.
pub struct hm_output(Vec<u8>);

/// A condition of hm_wait: an object of a watched table has another value than the function has seen.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct hm_until {
    /// The table.
    pub table: *const c_char,
    /// The key.
    pub key: *const u8,
    /// The number of bytes of the key.
    pub key_len: usize,
    /// The value that the function has seen. Null: there was no such object, as for a promise.
    pub seen: *const hm_value,
    /// If not null: the condition is instead that this call has ended. Its function waits, or has a queue.
    pub ended: *const hm_pending,
}

/// Does something to the world outside, and puts its result into `output`.
pub type hm_effect = Option<unsafe extern "C" fn(output: *mut hm_output, user: *mut c_void)>;

/// Does something to the world outside. With HM_OK, `output` has the result. Any other status means
/// that it cannot be done now, and `output` may have a text that says why.
pub type hm_try_effect =
    Option<unsafe extern "C" fn(output: *mut hm_output, user: *mut c_void) -> i32>;

impl<'a> hm_ctx<'a> {
    pub(crate) fn new(ctx: &'a mut Ctx) -> Self {
        Self {
            ctx: Some(ctx),
            result: Vec::new(),
            failure: None,
            retry: None,
            last_error: LastError::default(),
            is_misused: false,
            exchange: None,
        }
    }

    pub(crate) fn of_webhook(ctx: &'a mut Ctx, request: &Request) -> Self {
        let for_c = |text: &str| CString::new(text).unwrap_or_default();
        let exchange = Exchange {
            method: for_c(&request.method),
            query: for_c(&request.query),
            headers: request
                .headers
                .iter()
                .map(|(name, value)| (name.clone(), for_c(value)))
                .collect(),
            answer: (200, "application/octet-stream".to_owned()),
            answer_headers: Vec::new(),
        };
        Self { exchange: Some(exchange), ..Self::new(ctx) }
    }

    /// Turns the status that a webhook has returned into its answer or error.
    pub(crate) fn into_response(mut self, status: i32) -> Result<Response> {
        let answer =
            self.exchange.take().map(|exchange| (exchange.answer, exchange.answer_headers));
        let ((code, content_type), headers) = answer.unwrap_or_default();
        let response = Response::new(code, &content_type, self.into_result(status)?);
        Ok(headers.iter().fold(response, |response, (name, value)| response.header(name, value)))
    }

    /// Turns the status that the function has returned into its result or error.
    pub(crate) fn into_result(self, status: i32) -> Result<Vec<u8>> {
        if status == HM_OK {
            return Ok(self.result);
        }

        if status == HM_RETRY {
            let without_reason = || Error::retry("the function wants another attempt");
            return Err(self.retry.or(self.last_error.into_retry()).unwrap_or_else(without_reason));
        }

        match (self.failure, self.last_error.error) {
            // The engine has ended the attempt, so an error of the function does not count.
            (_, Some(ended @ Error::Ended(_))) => Err(ended),
            (Some(failure), _) => Err(failure),
            (None, Some(error)) => Err(error),
            (None, None) => Err(returned_alone("the function", status, "hm_fail")),
        }
    }

    /// Refuses an operation in a transaction's body or a side effect. Returns the status for it.
    pub(crate) fn refuse_here(&mut self) -> i32 {
        self.is_misused = true;
        self.last_error.note(NOT_ALLOWED_HERE.into())
    }

    /// Runs an operation, and passes its result to `deliver`, which gives it to C. Returns the status for C.
    fn run<T>(
        &mut self,
        operation: impl FnOnce(&mut Ctx) -> Result<T>,
        deliver: impl FnOnce(T) -> i32,
    ) -> i32 {
        let Some(ctx) = self.ctx.as_deref_mut() else {
            return self.refuse_here();
        };
        self.last_error.finish(operation(ctx), deliver)
    }
}

/// The error of an operation that a transaction's body or a side effect may not use.
pub(crate) const NOT_ALLOWED_HERE: &str =
    "this operation is not allowed in a transaction or side effect";

const NO_WEBHOOK: &str = "this function is no webhook; see hm_app_webhook";

impl Handle for hm_ctx<'_> {
    fn note_invalid(&mut self, error: Error) {
        self.last_error.note(error);
    }

    /// The function may take part in its caller's transaction.
    fn note_refusal(&mut self, error: Error) {
        match &mut self.ctx {
            Some(ctx) => halfmoon::note_refusal(ctx, error),
            None => self.is_misused = true,
        }
    }
}

impl hm_ctx<'_> {
    /// Runs a side effect, unless its result is recorded already. Passes the recorded result to `deliver`,
    /// which gives it to C. Returns the status for C.
    fn run_side_effect(
        &mut self,
        effect: impl FnOnce(*mut hm_output) -> i32,
        deliver: impl FnOnce(Value) -> i32,
    ) -> i32 {
        let Some(inner) = self.ctx.take() else {
            return self.refuse_here();
        };

        let recorded = inner.try_side_effect(|| {
            let mut output = hm_output(Vec::new());
            match effect(&raw mut output) {
                HM_OK => Ok(output.0),
                _ if output.0.is_empty() => Err(Error::retry("a side effect has failed")),
                _ => Err(Error::retry(String::from_utf8_lossy(&output.0))),
            }
        });
        self.ctx = Some(inner);
        self.last_error.finish(recorded, deliver)
    }
}

/// Gives the id of this invocation, 16 bytes. It is the same in every attempt, and for later
/// calls with the same idempotency key. hm_uuid gives an id that does not repeat.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_instance(ctx: *mut hm_ctx<'_>, out: *mut u8) -> i32 {
    let ctx = context!(ctx);
    // SAFETY: by the header's rules `out` is null or has room for 16 bytes.
    let write_id = |id: u128| unsafe { write_to(out.cast::<[u8; 16]>(), id.to_le_bytes()) };
    ctx.run(|ctx| Ok(ctx.instance()), |id| status_of_write(write_id(id)))
}

/// Gives the number of this attempt, from 1. It differs between attempts, so it must not decide
/// which operations the function does.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_attempt(ctx: *mut hm_ctx<'_>, out: *mut u32) -> i32 {
    let ctx = context!(ctx);
    // SAFETY: by the header's rules `out` is null or may be written.
    ctx.run(|ctx| Ok(ctx.attempt()), |attempt| status_of_write(unsafe { write_to(out, attempt) }))
}

/// The text of the last error of an operation, valid until the next error. Empty if there is none.
/// Each status has a text, except HM_OK and HM_ABSENT.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_error_text(ctx: *const hm_ctx<'_>) -> *const c_char {
    // SAFETY: as for `context!`, and nothing is changed.
    unsafe { ctx.as_ref() }.map_or(c"".as_ptr(), |ctx| ctx.last_error.text())
}

/// Sets the result of the function. It counts if the function returns HM_OK.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_return(ctx: *mut hm_ctx<'_>, data: *const u8, len: usize) -> i32 {
    let data = check!(ctx, bytes(data, len));
    context!(ctx).result = data.to_vec();
    HM_OK
}

/// The method of the request to a webhook, valid until the function returns. Null in other functions.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_request_method(ctx: *const hm_ctx<'_>) -> *const c_char {
    // SAFETY: as in `hm_error_text`.
    let exchange = unsafe { ctx.as_ref() }.and_then(|ctx| ctx.exchange.as_ref());
    exchange.map_or(std::ptr::null(), |exchange| exchange.method.as_ptr())
}

/// The query of the request to a webhook, without the '?', as hm_request_method gives the method.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_request_query(ctx: *const hm_ctx<'_>) -> *const c_char {
    // SAFETY: as in `hm_error_text`.
    let exchange = unsafe { ctx.as_ref() }.and_then(|ctx| ctx.exchange.as_ref());
    exchange.map_or(std::ptr::null(), |exchange| exchange.query.as_ptr())
}

/// A declared header of the request to a webhook, valid until the function returns. Null if there is none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_request_header(
    ctx: *const hm_ctx<'_>,
    name: *const c_char,
) -> *const c_char {
    // SAFETY: as in `hm_error_text`, and as for `parse!`.
    let (Some(ctx), Some(name)) = (unsafe { (ctx.as_ref(), text(name)) }) else {
        return std::ptr::null();
    };
    let mut headers = ctx.exchange.iter().flat_map(|exchange| &exchange.headers);
    let found = headers.find(|(known, _)| known.eq_ignore_ascii_case(name));
    found.map_or(std::ptr::null(), |(_, value)| value.as_ptr())
}

/// Sets the HTTP status, 200 to 599, and the content type of a webhook's answer. hm_return sets its
/// body. The default is 200 and "application/octet-stream".
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_respond(
    ctx: *mut hm_ctx<'_>,
    status: u32,
    content_type: *const c_char,
) -> i32 {
    let content_type = check!(ctx, text(content_type));
    let Ok(status) = u16::try_from(status) else { invalid!(ctx, "`status` is no HTTP status") };
    let Some(exchange) = &mut context!(ctx).exchange else { invalid!(ctx, NO_WEBHOOK) };
    exchange.answer = (status, content_type.to_owned());
    HM_OK
}

/// Adds a header to a webhook's answer. A name may be added several times. hm_respond sets the
/// content type.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_respond_header(
    ctx: *mut hm_ctx<'_>,
    name: *const c_char,
    value: *const c_char,
) -> i32 {
    let (name, value) = (check!(ctx, text(name)), check!(ctx, text(value)));
    let Some(exchange) = &mut context!(ctx).exchange else { invalid!(ctx, NO_WEBHOOK) };
    exchange.answer_headers.push((name.to_owned(), value.to_owned()));
    HM_OK
}

/// Sets the error of the function. It counts if the function does not return HM_OK. Returns
/// HM_FAILED. The error is a result: it is recorded, and the function is not attempted again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_fail(ctx: *mut hm_ctx<'_>, data: *const u8, len: usize) -> i32 {
    let data = check!(ctx, bytes(data, len));
    context!(ctx).failure = Some(Error::app_bytes(data.to_vec()));
    HM_FAILED
}

/// Like hm_fail, for an error that is a normal end of the function. The call is not listed as failed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_fail_expected(
    ctx: *mut hm_ctx<'_>,
    data: *const u8,
    len: usize,
) -> i32 {
    let data = check!(ctx, bytes(data, len));
    context!(ctx).failure = Some(Error::Expected(data.to_vec()));
    HM_FAILED
}

/// Ends this round of a loop. Returns HM_ENDED, and the function has to return it, too. It then begins
/// anew with this input, under the same id. See hm_app_waits.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_next_round(
    ctx: *mut hm_ctx<'_>,
    input: *const u8,
    input_len: usize,
) -> i32 {
    let input = check!(ctx, bytes(input, input_len));
    context!(ctx).failure = Some(Error::next_round(input));
    HM_ENDED
}

/// Says why the function has to be attempted again, and after how many milliseconds. Zero lets the
/// engine choose. Returns HM_RETRY. The function has to return it, too.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_retry(ctx: *mut hm_ctx<'_>, why: *const c_char, after_ms: u64) -> i32 {
    let why = check!(ctx, text(why));
    context!(ctx).retry = Some(match after_ms {
        0 => Error::retry(why),
        ms => Error::retry_after(Duration::from_millis(ms), why),
    });
    HM_RETRY
}

/// Reads an object. Returns HM_OK and a value, or HM_ABSENT. A function sees what others have
/// written up to its own last step (a write, a transaction, a side effect). So a loop that only
/// reads finds the same value for ever. Use hm_read_latest in such a loop.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_read(
    ctx: *mut hm_ctx<'_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (table, key) = (parse!(ctx, text(table)), parse!(ctx, bytes(key, key_len)));
    context!(ctx).run(
        |ctx| ctx.read(table, key),
        // SAFETY: by the header's rules `out` is null or may be written.
        |value| value.map_or(HM_ABSENT, |value| unsafe { deliver_value(value, out) }),
    )
}

/// Reads `count` objects of one table at once. `keys`, `key_lens` and `out` each have `count`
/// entries. On HM_OK, an entry of `out` is a value, or null if the object does not exist. Up to 256
/// objects take one round trip to storage and at most one step, and may have 8 MiB together.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_read_many(
    ctx: *mut hm_ctx<'_>,
    table: *const c_char,
    keys: *const *const u8,
    key_lens: *const usize,
    count: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (table, keys) = (parse!(ctx, text(table)), parse!(ctx, many_keys(keys, key_lens, count)));
    if count > 0 && out.is_null() {
        refuse!(ctx, "`out` is null");
    }
    // SAFETY: by the header's rules `out` has room for one entry for each key.
    context!(ctx)
        .run(|ctx| ctx.read_many(table, &keys), |values| unsafe { deliver_values(values, out) })
}

/// Gives the value of a secret of the function's namespace. The value is not recorded, so a later
/// attempt may get another one. Returns HM_RETRY if the secret is not set.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_secret(
    ctx: *mut hm_ctx<'_>,
    name: *const c_char,
    out: *mut *mut hm_value,
) -> i32 {
    let name = check!(ctx, text(name));
    // SAFETY: by the header's rules `out` is null or may be written.
    context!(ctx).run(|ctx| ctx.secret(name), |secret| unsafe { deliver_value(secret.into(), out) })
}

/// Reads an object as it is now, with everything that was written before this call. It costs one
/// record of the log, so a loop that waits for a value should pause between two reads.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_read_latest(
    ctx: *mut hm_ctx<'_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (table, key) = (parse!(ctx, text(table)), parse!(ctx, bytes(key, key_len)));
    context!(ctx).run(
        |ctx| ctx.read_latest(table, key),
        // SAFETY: by the header's rules `out` is null or may be written.
        |value| value.map_or(HM_ABSENT, |value| unsafe { deliver_value(value, out) }),
    )
}

/// Writes an object. Returns HM_REFUSED if the call has read it before its last effect, and somebody
/// else has written it since. Read it again then.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_write(
    ctx: *mut hm_ctx<'_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    data: *const u8,
    len: usize,
) -> i32 {
    let (table, key) = (parse!(ctx, text(table)), parse!(ctx, bytes(key, key_len)));
    let data = parse!(ctx, bytes(data, len));
    context!(ctx).run(|ctx| ctx.write(table, key, data), |()| HM_OK)
}

/// Gives a draft of `len` bytes. From there, a long value goes to storage without a copy.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_draft_new(
    ctx: *mut hm_ctx<'_>,
    len: usize,
    out: *mut *mut hm_draft,
) -> i32 {
    // SAFETY: by the header's rules `out` is null or may be written.
    context!(ctx).run(|ctx| ctx.draft(len), |draft| unsafe { deliver_draft(draft, out) })
}

/// Writes an object from a draft. This frees the draft, whatever it returns.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_write_draft(
    ctx: *mut hm_ctx<'_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    draft: *mut hm_draft,
) -> i32 {
    let draft = parse!(ctx, take(draft)).into_draft();
    let (table, key) = (parse!(ctx, text(table)), parse!(ctx, bytes(key, key_len)));
    context!(ctx).run(|ctx| ctx.write_draft(table, key, draft), |()| HM_OK)
}

/// Deletes an object. It is no error if the object does not exist.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_delete(
    ctx: *mut hm_ctx<'_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
) -> i32 {
    let (table, key) = (parse!(ctx, text(table)), parse!(ctx, bytes(key, key_len)));
    context!(ctx).run(|ctx| ctx.delete(table, key), |()| HM_OK)
}

/// Calls a function and waits for its result. Returns HM_OK and a value, or HM_FAILED. A function that
/// waits or is in a queue becomes a child, so only a function that waits can call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_call(
    ctx: *mut hm_ctx<'_>,
    function: *const c_char,
    input: *const u8,
    input_len: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (function, input) = (parse!(ctx, text(function)), parse!(ctx, bytes(input, input_len)));
    context!(ctx).run(
        |ctx| ctx.call(function, input),
        // SAFETY: by the header's rules `out` is null or may be written.
        |value| unsafe { deliver_value(value, out) },
    )
}

/// Begins to call a function, and does not wait for its end.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_call_async(
    ctx: *mut hm_ctx<'_>,
    function: *const c_char,
    input: *const u8,
    input_len: usize,
    out: *mut *mut hm_pending,
) -> i32 {
    let (function, input) = (parse!(ctx, text(function)), parse!(ctx, bytes(input, input_len)));
    if out.is_null() {
        refuse!(ctx, "`out` is null");
    }
    let boxed = |pending| Box::into_raw(Box::new(hm_pending(pending)));
    context!(ctx).run(
        |ctx| ctx.begin_call(function, input),
        // SAFETY: by the header's rules `out` is null or may be written.
        |pending| status_of_write(unsafe { write_to(out, boxed(pending)) }),
    )
}

/// Waits for the result of a call, and frees `pending`. Returns HM_OK and a value, or HM_FAILED.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_join(
    ctx: *mut hm_ctx<'_>,
    pending: *mut hm_pending,
    out: *mut *mut hm_value,
) -> i32 {
    if pending.is_null() {
        refuse!(ctx, "`pending` is null");
    }
    // SAFETY: by the header's rules `pending` came from `hm_call_async` and is not used again.
    let pending = unsafe { Box::from_raw(pending) }.0;
    context!(ctx).run(
        |ctx| ctx.join(pending),
        // SAFETY: by the header's rules `out` is null or may be written.
        |value| unsafe { deliver_value(value, out) },
    )
}

/// Starts a function exactly once, without waiting for its end. `out` gets the id of its instance,
/// 16 bytes. `out` may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_spawn(
    ctx: *mut hm_ctx<'_>,
    function: *const c_char,
    input: *const u8,
    input_len: usize,
    out: *mut u8,
) -> i32 {
    let (function, input) = (parse!(ctx, text(function)), parse!(ctx, bytes(input, input_len)));
    context!(ctx).run(
        |ctx| ctx.spawn(function, input),
        // SAFETY: by the header's rules `out` is null or has room for 16 bytes.
        |id| unsafe { deliver_id(id, out) },
    )
}

/// Gives the next spawn an idempotency key of 1 to 256 bytes. If a call of the function has that key
/// already, the spawn starts nothing, and gets the id of that call. It is refused if that call has
/// another input.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_key_next_spawn(
    ctx: *mut hm_ctx<'_>,
    key: *const u8,
    key_len: usize,
) -> i32 {
    let key = check!(ctx, bytes(key, key_len));
    let give_key = |ctx: &mut Ctx| {
        ctx.key_next_spawn(key);
        Ok(())
    };
    context!(ctx).run(give_key, |()| HM_OK)
}

/// Starts a function as hm_spawn does, but not before the time `at_ns`, in ns since 1970. It runs the
/// version that is deployed then.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_spawn_at(
    ctx: *mut hm_ctx<'_>,
    at_ns: u64,
    function: *const c_char,
    input: *const u8,
    input_len: usize,
    out: *mut u8,
) -> i32 {
    let (function, input) = (parse!(ctx, text(function)), parse!(ctx, bytes(input, input_len)));
    context!(ctx).run(
        |ctx| ctx.spawn_at(SystemTime::UNIX_EPOCH + Duration::from_nanos(at_ns), function, input),
        // SAFETY: by the header's rules `out` is null or has room for 16 bytes.
        |id| unsafe { deliver_id(id, out) },
    )
}

/// Writes the id of an instance to `out`, unless that is null.
///
/// # Safety
/// `out` is null, or has room for 16 bytes.
unsafe fn deliver_id(id: u128, out: *mut u8) -> i32 {
    // SAFETY: as the caller promises.
    let _: bool = unsafe { write_to(out.cast::<[u8; 16]>(), id.to_le_bytes()) };
    HM_OK
}

/// Lists keys that begin with a prefix, in the order of their bytes. `page` points to null for the first
/// page, and gets that page. If it points to a page, that one is freed, and the next one takes its place.
/// After the last page, this returns HM_ABSENT and leaves null. A page has up to 1,000 keys, and may be
/// empty. Each costs one record of the log.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_scan(
    ctx: *mut hm_ctx<'_>,
    table: *const c_char,
    prefix: *const u8,
    prefix_len: usize,
    page: *mut *mut hm_page,
) -> i32 {
    let (table, prefix) = (parse!(ctx, text(table)), parse!(ctx, bytes(prefix, prefix_len)));
    // SAFETY: by the header's rules `page` is null or may be read and written.
    let Some(page) = (unsafe { page.as_mut() }) else { refuse!(ctx, "`page` is null") };
    let last = std::mem::replace(page, std::ptr::null_mut());
    // SAFETY: by the header's rules a page came from this function, and was not freed.
    let after = match (!last.is_null()).then(|| unsafe { Box::from_raw(last) }.0.next) {
        Some(None) => return HM_ABSENT,
        after => after.flatten(),
    };

    context!(ctx).run(
        |ctx| ctx.scan(table, prefix, after.as_deref()),
        |next| {
            *page = Box::into_raw(Box::new(hm_page(next)));
            HM_OK
        },
    )
}

/// The key of a page with this index, and its length. Null: the page has no further key.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_page_key(
    page: *const hm_page,
    index: usize,
    len: *mut usize,
) -> *const u8 {
    // SAFETY: by the header's rules `page` is null or was not freed.
    let key = unsafe { page.as_ref() }.and_then(|page| page.0.keys.get(index));
    // SAFETY: by the header's rules `len` is null or may be written.
    let _: bool = unsafe { write_to(len, key.map_or(0, Vec::len)) };
    key.map_or(std::ptr::null(), Vec::as_ptr)
}

/// Frees the page of a scan that is not carried on to its end. Null is fine.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_page_free(page: *mut hm_page) {
    if !page.is_null() {
        // SAFETY: by the header's rules `page` came from `hm_scan` and is not used again.
        drop(unsafe { Box::from_raw(page) });
    }
}

/// Gives the time that is `ms` milliseconds from now, in ns since 1970, for a deadline. It is the
/// same in every attempt.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_after(ctx: *mut hm_ctx<'_>, ms: u64, out: *mut u64) -> i32 {
    let in_ns = |time: SystemTime| {
        let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
    };
    context!(ctx).run(
        |ctx| ctx.after(Duration::from_millis(ms)),
        // SAFETY: by the header's rules `out` is null or may be written.
        |time| status_of_write(unsafe { write_to(out, in_ns(time)) }),
    )
}

/// Waits for `ms` milliseconds. Returns HM_OK or HM_CANCELLED. A call that waits takes no memory:
/// the wait returns HM_ENDED, and a later attempt gets its outcome. See hm_app_waits.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_sleep(ctx: *mut hm_ctx<'_>, ms: u64) -> i32 {
    context!(ctx).run(|ctx| ctx.sleep(Duration::from_millis(ms)), |()| HM_OK)
}

/// Waits, as hm_sleep does, until one of up to 16 conditions holds, or until `deadline_ns`. Zero:
/// there is no deadline. Returns HM_OK, the index of the first condition that holds, and the new
/// value of its object, which is null if it was deleted. Returns HM_ABSENT at the deadline.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_wait(
    ctx: *mut hm_ctx<'_>,
    conditions: *const hm_until,
    count: usize,
    deadline_ns: u64,
    index: *mut usize,
    out: *mut *mut hm_value,
) -> i32 {
    if (conditions.is_null() && count > 0) || index.is_null() || out.is_null() {
        refuse!(ctx, "`conditions`, `index` or `out` is null");
    }
    let mut all = Vec::new();
    for number in 0..count {
        // SAFETY: by the header's rules `conditions` points to `count` conditions.
        let until = unsafe { conditions.wrapping_add(number).read() };
        // SAFETY: by the header's rules `ended` is null or was not joined.
        if let Some(call) = unsafe { until.ended.as_ref() } {
            all.push(Until::ended(&call.0));
            continue;
        }
        let hm_until { table, key, key_len, .. } = until;
        let (table, key) = (parse!(ctx, text(table)), parse!(ctx, bytes(key, key_len)));
        // SAFETY: by the header's rules `seen` is null or was not freed.
        let seen = unsafe { until.seen.as_ref() };
        all.push(Until::changed(table, key, seen.map(hm_value::bytes)));
    }

    let deadline =
        (deadline_ns > 0).then(|| SystemTime::UNIX_EPOCH + Duration::from_nanos(deadline_ns));
    context!(ctx).run(
        |ctx| ctx.wait(&all, deadline),
        |changed| {
            let Some((first, value)) = changed else { return HM_ABSENT };
            let value = value.map_or(std::ptr::null_mut(), hm_value::give);
            // SAFETY: by the header's rules `index` may be written.
            let has_index = unsafe { write_to(index, first) };
            // SAFETY: by the header's rules `out` may be written.
            status_of_write(has_index && unsafe { write_to(out, value) })
        },
    )
}

/// Gives a promise, an object of a watched table, a value unless it has one. Returns HM_OK if it has
/// this value now, and HM_ABSENT if it keeps another one.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_resolve(
    ctx: *mut hm_ctx<'_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    data: *const u8,
    len: usize,
) -> i32 {
    let (table, key) = (parse!(ctx, text(table)), parse!(ctx, bytes(key, key_len)));
    let data = parse!(ctx, bytes(data, len));
    context!(ctx)
        .run(|ctx| ctx.resolve(table, key, data), |now| if now == data { HM_OK } else { HM_ABSENT })
}

/// Notes a call that makes up for what the function has just done. If the function ends with an
/// error, these calls are made first, the last one first.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_undo(
    ctx: *mut hm_ctx<'_>,
    function: *const c_char,
    input: *const u8,
    input_len: usize,
) -> i32 {
    let (function, input) = (parse!(ctx, text(function)), parse!(ctx, bytes(input, input_len)));
    let undo = |ctx: &mut Ctx| {
        ctx.undo(function, input);
        Ok(())
    };
    context!(ctx).run(undo, |()| HM_OK)
}

/// Gives the time, in ns since 1970. It is the same in every attempt.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_now_ns(ctx: *mut hm_ctx<'_>, out: *mut u64) -> i32 {
    // SAFETY: by the header's rules `out` is null or may be written.
    context!(ctx).run(Ctx::now_ns, |ns| status_of_write(unsafe { write_to(out, ns) }))
}

/// Gives a random number. It is the same in every attempt.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_random(ctx: *mut hm_ctx<'_>, out: *mut u64) -> i32 {
    // SAFETY: by the header's rules `out` is null or may be written.
    context!(ctx).run(Ctx::random, |number| status_of_write(unsafe { write_to(out, number) }))
}

/// Gives a random UUID (version 4), 16 bytes. It is the same in every attempt.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_uuid(ctx: *mut hm_ctx<'_>, out: *mut u8) -> i32 {
    // SAFETY: by the header's rules `out` is null or has room for 16 bytes.
    let write_id = |id: u128| unsafe { write_to(out.cast::<[u8; 16]>(), id.to_be_bytes()) };
    context!(ctx).run(Ctx::uuid, |uuid| status_of_write(write_id(uuid.0)))
}

/// Sets the result of a side effect.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_output_set(output: *mut hm_output, data: *const u8, len: usize) -> i32 {
    context!(output).0 = check!(bytes(data, len)).to_vec();
    HM_OK
}

/// Gives the next side effect a name of at most 1024 bytes. If an earlier attempt has recorded a
/// side effect with another name at that place, the call is parked. Without names, side effects
/// that come in another order get each other's results.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_name_next_effect(
    ctx: *mut hm_ctx<'_>,
    name: *const u8,
    name_len: usize,
) -> i32 {
    let name = check!(ctx, bytes(name, name_len));
    let give_name = |ctx: &mut Ctx| {
        ctx.name_next_effect(name);
        Ok(())
    };
    context!(ctx).run(give_name, |()| HM_OK)
}

/// Sets the limits of the next side effect: how often it is sent, for how many milliseconds after its
/// first try, and how long one try may take. Zero is no limit. At one of the first two, the side effect
/// returns HM_IN_DOUBT. If a call comes first, the limits are for each side effect below it that has none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_limit_next(
    ctx: *mut hm_ctx<'_>,
    max_attempts: u32,
    retry_for_ms: u64,
    timeout_ms: u64,
) -> i32 {
    let mut limits = Limits::new().max_attempts(max_attempts);
    if retry_for_ms > 0 {
        limits = limits.retry_for(Duration::from_millis(retry_for_ms));
    }
    if timeout_ms > 0 {
        limits = limits.timeout(Duration::from_millis(timeout_ms));
    }
    let set_limits = |ctx: &mut Ctx| {
        ctx.limit_next(limits);
        Ok(())
    };
    context!(ctx).run(set_limits, |()| HM_OK)
}

/// Runs `effect` and records its result. `out` gets the recorded result. Once the result is
/// recorded, no attempt runs `effect` again. Until then, it may run more than once.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_side_effect(
    ctx: *mut hm_ctx<'_>,
    effect: hm_effect,
    user: *mut c_void,
    out: *mut *mut hm_value,
) -> i32 {
    let Some(effect) = effect else { refuse!(ctx, "`effect` is null") };
    context!(ctx).run_side_effect(
        |output| {
            // SAFETY: by the header's rules `effect` is a function of this type. What it is given lives until
            // it returns.
            unsafe { effect(output, user) };
            HM_OK
        },
        // SAFETY: by the header's rules `out` is null or may be written.
        |value| unsafe { deliver_value(value, out) },
    )
}

/// Like hm_side_effect, for an effect that may have to be tried again later. If `effect` does not
/// return HM_OK, nothing is recorded, this attempt is over, and your function is attempted again
/// later. In that case, hm_try_side_effect returns HM_RETRY. Your function has to return HM_RETRY
/// at once.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_try_side_effect(
    ctx: *mut hm_ctx<'_>,
    effect: hm_try_effect,
    user: *mut c_void,
    out: *mut *mut hm_value,
) -> i32 {
    let Some(effect) = effect else { refuse!(ctx, "`effect` is null") };
    context!(ctx).run_side_effect(
        // SAFETY: as in `hm_side_effect`.
        |output| unsafe { effect(output, user) },
        // SAFETY: by the header's rules `out` is null or may be written.
        |value| unsafe { deliver_value(value, out) },
    )
}

/// Makes earlier writes visible to others before anything that comes after this call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_fence(ctx: *mut hm_ctx<'_>) -> i32 {
    context!(ctx).run(Ctx::fence, |()| HM_OK)
}

/// Writes a line to the engine's output. `level`: 1 error, 2 warning, 3 information, 4 debugging.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_log(ctx: *mut hm_ctx<'_>, level: i32, line: *const c_char) -> i32 {
    let line = check!(ctx, text(line));
    let level = u8::try_from(level).ok().and_then(Level::from_code);
    let Some(level) = level else { invalid!(ctx, "`level` is not from 1 to 4") };
    let ctx = context!(ctx);
    // A line is no part of a transaction, which may commit without it.
    if ctx.ctx.is_none() {
        return ctx.last_error.note(NOT_ALLOWED_HERE.into());
    }
    ctx.run(|ctx| ctx.log(level, line), |()| HM_OK)
}
