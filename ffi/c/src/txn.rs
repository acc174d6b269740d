//! Transactions, and the operations of their bodies.

use std::ffi::{c_char, c_void};

use halfmoon::{Error, Txn};

use crate::app::{HM_ABSENT, HM_FAILED, HM_OK, HM_RETRY};
use crate::buffers::{deliver_draft, deliver_value, deliver_values, hm_draft, hm_value};
use crate::ctx::{NOT_ALLOWED_HERE, hm_ctx};
use crate::errors::{Handle, LastError, context, parse, refuse, returned_alone};
use crate::pointers::{UserData, status_of_write, write_to};

/// The handle for the body of a transaction. Valid until the body returns.
pub struct hm_txn<'a, 'b> {
    txn: &'a mut Txn<'b>,
    last_error: LastError,
    /// What `hm_txn_fail` or `hm_txn_fail_expected` has set.
    failure: Option<Error>,
    /// The first operation that was refused for its arguments. The SDK knows of all other refusals.
    refusal: Option<Error>,
}

/// The body of a transaction. HM_OK commits, any other status drops its writes. It may run again.
pub type hm_body = Option<unsafe extern "C" fn(txn: *mut hm_txn<'_, '_>, user: *mut c_void) -> i32>;

impl Handle for hm_txn<'_, '_> {
    fn note_invalid(&mut self, error: Error) {
        self.last_error.note(error);
    }

    fn note_refusal(&mut self, error: Error) {
        self.refusal.get_or_insert(error);
    }
}

impl hm_txn<'_, '_> {
    /// Turns the status that the body has returned into its result. `ctx` is that of its function.
    fn into_result(self, status: i32, ctx: &mut hm_ctx<'_>) -> halfmoon::Result<()> {
        let is_misused = std::mem::take(&mut ctx.is_misused);
        match status {
            HM_OK if is_misused => Err(NOT_ALLOWED_HERE.into()),
            HM_OK => self.refusal.map_or(Ok(()), Err),
            HM_RETRY => {
                let without_reason = || Error::retry("a transaction's body wants another attempt");
                Err(ctx
                    .retry
                    .take()
                    .or(self.last_error.into_retry())
                    .unwrap_or_else(without_reason))
            }
            _ => Err(match (self.failure, self.last_error.error) {
                (_, Some(ended @ Error::Ended(_))) => ended,
                (Some(error), _) | (None, Some(error)) => error,
                (None, None) => returned_alone("the transaction's body", status, "hm_txn_fail"),
            }),
        }
    }
}

/// Runs `body` so that all its reads and writes happen at one moment, or not at all. If others have
/// changed what the body read, it runs again, until it commits. Use only hm_txn_ functions inside
/// it. If any operation of the body is refused, nothing is committed, even if the body returns HM_OK.
/// This then returns the status of that refusal.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_transaction(
    ctx: *mut hm_ctx<'_>,
    body: hm_body,
    user: *mut c_void,
) -> i32 {
    let Some(body) = body else { refuse!(ctx, "`body` is null") };
    let Some(inner) = context!(ctx).ctx.take() else {
        return context!(ctx).refuse_here();
    };

    context!(ctx).is_misused = false;
    let user = UserData(user);
    let mut status = HM_OK;
    let outcome = inner.transaction(|txn| {
        let mut handle =
            hm_txn { txn, last_error: LastError::default(), failure: None, refusal: None };
        // SAFETY: by the header's rules `body` is a function of this type. What it is given lives until it
        // returns.
        status = unsafe { body(&raw mut handle, user.pointer()) };
        // SAFETY: `ctx` was not null, and the body does not use it any more.
        handle.into_result(status, unsafe { &mut *ctx })
    });

    let ctx = context!(ctx);
    ctx.ctx = Some(inner);
    match outcome {
        Ok(()) => HM_OK,
        // If the body has failed, the caller gets its status. Otherwise, the transaction itself has failed.
        Err(error) => {
            let status_of_error = ctx.last_error.note(error);
            if status == HM_OK { status_of_error } else { status }
        }
    }
}

/// Like hm_error_text, for the operations of a transaction's body.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_error_text(txn: *const hm_txn<'_, '_>) -> *const c_char {
    // SAFETY: as for `context!`, and nothing is changed.
    unsafe { txn.as_ref() }.map_or(c"".as_ptr(), |txn| txn.last_error.text())
}

/// Sets the error of a transaction's body. Returns HM_FAILED, and the body has to return it, too. Its
/// writes are then dropped, and hm_transaction fails with this error. If the function returns that
/// status, the error is its own, as after hm_fail.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_fail(txn: *mut hm_txn<'_, '_>, data: *const u8, len: usize) -> i32 {
    let data = parse!(txn, bytes(data, len));
    context!(txn).failure = Some(Error::app_bytes(data.to_vec()));
    HM_FAILED
}

/// Like hm_txn_fail, for an error that is a normal end: see hm_fail_expected.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_fail_expected(
    txn: *mut hm_txn<'_, '_>,
    data: *const u8,
    len: usize,
) -> i32 {
    let data = parse!(txn, bytes(data, len));
    context!(txn).failure = Some(Error::Expected(data.to_vec()));
    HM_FAILED
}

/// Reads an object inside a transaction. Returns HM_OK and a value, or HM_ABSENT.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_read(
    txn: *mut hm_txn<'_, '_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (table, key) = (parse!(txn, text(table)), parse!(txn, bytes(key, key_len)));
    let txn = context!(txn);
    let read = txn.txn.read(table, key);
    // SAFETY: by the header's rules `out` is null or may be written.
    txn.last_error
        .finish(read, |value| value.map_or(HM_ABSENT, |value| unsafe { deliver_value(value, out) }))
}

/// Like hm_read_many, inside a transaction.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_read_many(
    txn: *mut hm_txn<'_, '_>,
    table: *const c_char,
    keys: *const *const u8,
    key_lens: *const usize,
    count: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (table, keys) = (parse!(txn, text(table)), parse!(txn, many_keys(keys, key_lens, count)));
    if count > 0 && out.is_null() {
        refuse!(txn, "`out` is null");
    }
    let txn = context!(txn);
    let read = txn.txn.read_many(table, &keys);
    // SAFETY: by the header's rules `out` has room for one entry for each key.
    txn.last_error.finish(read, |values| unsafe { deliver_values(values, out) })
}

/// Writes an object when the transaction commits.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_write(
    txn: *mut hm_txn<'_, '_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    data: *const u8,
    len: usize,
) -> i32 {
    let (table, key) = (parse!(txn, text(table)), parse!(txn, bytes(key, key_len)));
    let data = parse!(txn, bytes(data, len));
    let txn = context!(txn);
    let written = txn.txn.write(table, key, data);
    txn.last_error.finish(written, |()| HM_OK)
}

/// Writes a range of an object when the transaction commits. Only the change travels and is flushed. The
/// value grows if the range ends after it, and an object that does not exist counts as empty. If the range
/// begins after the value's end, the transaction is refused.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_write_at(
    txn: *mut hm_txn<'_, '_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    offset: usize,
    data: *const u8,
    len: usize,
) -> i32 {
    let (table, key) = (parse!(txn, text(table)), parse!(txn, bytes(key, key_len)));
    let data = parse!(txn, bytes(data, len));
    let txn = context!(txn);
    let written = txn.txn.write_at(table, key, offset, data);
    txn.last_error.finish(written, |()| HM_OK)
}

/// Like hm_draft_new, inside a transaction.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_draft_new(
    txn: *mut hm_txn<'_, '_>,
    len: usize,
    out: *mut *mut hm_draft,
) -> i32 {
    let txn = context!(txn);
    let draft = txn.txn.draft(len);
    // SAFETY: by the header's rules `out` is null or may be written.
    txn.last_error.finish(draft, |draft| unsafe { deliver_draft(draft, out) })
}

/// Writes an object from a draft when the transaction commits. This frees the draft, whatever it returns.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_write_draft(
    txn: *mut hm_txn<'_, '_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
    draft: *mut hm_draft,
) -> i32 {
    let draft = parse!(txn, take(draft)).into_draft();
    let (table, key) = (parse!(txn, text(table)), parse!(txn, bytes(key, key_len)));
    let txn = context!(txn);
    let written = txn.txn.write_draft(table, key, draft);
    txn.last_error.finish(written, |()| HM_OK)
}

/// Deletes an object when the transaction commits.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_delete(
    txn: *mut hm_txn<'_, '_>,
    table: *const c_char,
    key: *const u8,
    key_len: usize,
) -> i32 {
    let (table, key) = (parse!(txn, text(table)), parse!(txn, bytes(key, key_len)));
    let txn = context!(txn);
    let deleted = txn.txn.delete(table, key);
    txn.last_error.finish(deleted, |()| HM_OK)
}

/// Calls a function that takes part in the transaction. Returns HM_OK and a value, or HM_FAILED.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_call(
    txn: *mut hm_txn<'_, '_>,
    function: *const c_char,
    input: *const u8,
    input_len: usize,
    out: *mut *mut hm_value,
) -> i32 {
    let (function, input) = (parse!(txn, text(function)), parse!(txn, bytes(input, input_len)));
    let txn = context!(txn);
    let called = txn.txn.call(function, input);
    // SAFETY: by the header's rules `out` is null or may be written.
    txn.last_error.finish(called, |value| unsafe { deliver_value(value, out) })
}

/// Gives the time of the transaction's snapshot, in ns since 1970.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_txn_now_ns(txn: *mut hm_txn<'_, '_>, out: *mut u64) -> i32 {
    let txn = context!(txn);
    let now = txn.txn.now_ns();
    // SAFETY: by the header's rules `out` is null or may be written.
    txn.last_error.finish(now, |ns| status_of_write(unsafe { write_to(out, ns) }))
}
