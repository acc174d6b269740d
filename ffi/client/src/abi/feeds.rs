//! The functions and types with which C reads feeds. Their comments become those of the header.

use std::ffi::{CString, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::time::Duration;

use halfmoon_api::Error;
use halfmoon_api::feeds::{Change, ChangesQuery, Event, NewValue};

use super::{bytes, c_texts, driver, hm_client, text};
use crate::answers::Answer;
use crate::feeds::Feed;

/// A reader of the feed of a table. Free it with hm_client_feed_free, before its client.
pub struct hm_client_feed(Feed);

/// What a reader wants. Each field but the first may be null or 0.
#[repr(C)]
pub struct hm_client_feed_request {
    /// NAME or NAMESPACE/NAME.
    pub table: *const c_char,
    /// Only this key. Default: all keys.
    pub key: *const c_void,
    /// Its number of bytes.
    pub key_len: usize,
    /// Whether all keys count that begin with it.
    pub is_prefix: bool,
    /// The cursor of the last event that the program has got. Default: the feed begins now.
    pub after: *const c_char,
    /// Whether a reader without a cursor first gets the objects that exist.
    pub snapshot: bool,
}

/// A write of one object.
#[repr(C)]
pub struct hm_client_change {
    /// The key. No NUL follows it.
    pub key: *const u8,
    /// Its number of bytes.
    pub key_len: usize,
    /// The new value, or null if the object is deleted or the value is long. No NUL follows it.
    pub value: *const u8,
    /// Its number of bytes.
    pub value_len: usize,
    /// Whether the object is deleted.
    pub is_deleted: bool,
    /// Whether the value has more than 32 KiB, and so is left out.
    pub is_long: bool,
}

/// An event of a feed, or an error. No text in it is null. All of it is valid until hm_client_event_free.
#[repr(C)]
pub struct hm_client_event {
    /// HM_CLIENT_OK for an event. With any other status, only the code and the message are set.
    pub status: i32,
    /// "commit", "snapshot" or "heartbeat".
    pub kind: *const c_char,
    /// A reader that begins after this cursor gets exactly the later events.
    pub cursor: *const c_char,
    /// The position in the log.
    pub position: u64,
    /// The time of a commit, in ms since 1970.
    pub time_ms: u64,
    /// Whether a snapshot is whole with this event.
    pub complete: bool,
    /// The changes.
    pub changes: *const hm_client_change,
    /// Their number.
    pub count: usize,
    /// With HM_CLIENT_ERROR, the code of the error, such as "cursor_gone".
    pub code: *const c_char,
    /// What has happened, for people.
    pub message: *const c_char,
}

/// An event with all that it points to. C gets a pointer to the first field.
#[repr(C)]
struct OwnedEvent {
    event: hm_client_event,
    _changes: (Vec<hm_client_change>, Vec<Change>),
    _texts: [CString; 4],
}

/// Begins to read a feed, on a connection of its own. With a cursor or a snapshot, it returns at once. With
/// neither, it waits for the first event or error, so that the feed has each later commit. It copies the
/// request. If an engine fails, the reader goes on at another one. Returns null if an argument is invalid, or
/// the system refuses a descriptor.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_changes(
    client: *const hm_client,
    request: *const hm_client_feed_request,
) -> *mut hm_client_feed {
    // SAFETY: by the header's rules, both are valid during this call.
    let wanted = unsafe { driver(client).zip(parse(request)) };
    let feed = wanted.and_then(|(driver, (table, query))| driver.changes(table, query).ok());
    feed.map_or(null_mut(), |feed| Box::into_raw(Box::new(hm_client_feed(feed))))
}

/// A descriptor for poll or epoll, which is readable while events wait. Do not read or close it. It is -1 for
/// an invalid reader.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_feed_fd(feed: *const hm_client_feed) -> c_int {
    // SAFETY: by the header's rules, the reader is valid during this call.
    unsafe { reader(feed) }.map_or(-1, Feed::descriptor)
}

/// Takes the oldest event. Returns null if none comes within `wait_ms`, or before a signal. An error comes if
/// an engine refuses the reader, or if none has sent anything for a minute. The reader tries again after it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_feed_next(
    feed: *const hm_client_feed,
    wait_ms: u64,
) -> *mut hm_client_event {
    // SAFETY: by the header's rules, the reader is valid during this call.
    let taken = unsafe { reader(feed) }.and_then(|feed| feed.take(Duration::from_millis(wait_ms)));
    taken.map_or(null_mut(), hand_out)
}

/// Frees an event, before or after its reader. It may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_event_free(event: *mut hm_client_event) {
    if !event.is_null() {
        // SAFETY: by the header's rules, the event came from `hand_out`, and is not used again.
        drop(unsafe { Box::from_raw(event.cast::<OwnedEvent>()) });
    }
}

/// Frees a reader, and the events that were not taken. No other thread may still use it. It may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_client_feed_free(feed: *mut hm_client_feed) {
    // SAFETY: by the header's rules, the reader came from `hm_client_changes`, and is not used again.
    unsafe {
        if reader(feed).is_some() {
            drop(Box::from_raw(feed));
        }
    }
}

fn hand_out(event: Result<Event, Error>) -> *mut hm_client_event {
    let (Event { cursor, kind, position, time_ms, complete, changes }, error) = match event {
        Ok(event) => (event, Answer::default()),
        Err(error) => (Event::default(), Answer::of(0, Err(error))),
    };
    let texts = c_texts([kind.to_string(), cursor, error.code, error.message]);
    let [kind, cursor, code, message] = texts.each_ref().map(|text| text.as_ptr());
    let shown = Vec::from_iter(changes.iter().map(show));
    let event = hm_client_event {
        status: error.status,
        kind,
        cursor,
        position,
        time_ms: time_ms.unwrap_or(0),
        complete,
        changes: shown.as_ptr(),
        count: shown.len(),
        code,
        message,
    };
    Box::into_raw(Box::new(OwnedEvent { event, _changes: (shown, changes), _texts: texts })).cast()
}

fn show(Change { key, value }: &Change) -> hm_client_change {
    let (is_deleted, is_long) = (*value == NewValue::Deleted, *value == NewValue::Long);
    let (value, value_len) = match value {
        NewValue::Bytes(bytes) => (bytes.as_ptr(), bytes.len()),
        NewValue::Deleted | NewValue::Long => (null(), 0),
    };
    hm_client_change {
        key: key.as_ptr(),
        key_len: key.len(),
        value,
        value_len,
        is_deleted,
        is_long,
    }
}

/// `None` if the reader is null, or is that of another process.
unsafe fn reader<'a>(feed: *const hm_client_feed) -> Option<&'a Feed> {
    // SAFETY: the caller promises that a reader which is not null lives for as long as the result is used.
    unsafe { feed.as_ref() }.map(|feed| &feed.0).filter(|feed| feed.is_here())
}

/// The table and the query. `None` if the request breaks the rules of the header.
unsafe fn parse(request: *const hm_client_feed_request) -> Option<(String, ChangesQuery)> {
    // SAFETY: the caller promises that a request which is not null is valid during this call.
    let request = unsafe { request.as_ref() }?;
    // SAFETY: the caller promises the same of its texts, and of its key.
    let (table, after, key) = unsafe {
        (text(request.table)?.ok()?, text(request.after), bytes(request.key, request.key_len)?)
    };

    let after = after.transpose().ok()?.map(str::to_owned);
    let query = ChangesQuery {
        after,
        snapshot: request.snapshot.then_some(true),
        ..ChangesQuery::default()
    };
    let query = match (request.key.is_null(), request.is_prefix) {
        (true, _) => query,
        (false, true) => query.prefix(key),
        (false, false) => query.key(key),
    };
    (!table.is_empty()).then(|| (table.to_owned(), query))
}
