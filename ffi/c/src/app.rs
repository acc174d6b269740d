//! Programs: their tables and functions, and how they are served to an engine.

use std::ffi::{c_char, c_void};
use std::time::Duration;

use halfmoon::webhook::{Request, Webhook};
use halfmoon::{App, Ctx, DESCRIBE_ENV, Function, Order, Prefer, Protocol, ServeError, Table};
use halfmoon_channel::CHANNEL_FD_ENV;

use crate::buffers::{HeapBytes, has_sanitizer};
use crate::ctx::hm_ctx;
use crate::errors::{Handle, check, context, in_words_of_c, invalid};
use crate::kept;
use crate::pointers::{UserData, take};

/// The operation has succeeded.
pub const HM_OK: i32 = 0;
/// The object does not exist.
pub const HM_ABSENT: i32 = 1;
/// The called function returned an error. To return an error of your own, use hm_fail.
pub const HM_FAILED: i32 = 2;
/// The engine refused the operation. The function may go on.
pub const HM_REFUSED: i32 = 3;
/// The attempt is over: return this status at once.
pub const HM_ENDED: i32 = 4;
/// A pointer, length, text or number is not allowed.
pub const HM_INVALID: i32 = 5;
/// The function cannot go on now. A function that returns this is attempted again later, and
/// nothing is recorded as its answer. If an operation returns this, the attempt is over: return
/// this status at once.
pub const HM_RETRY: i32 = 6;

/// Somebody has cancelled the call. A wait, a side effect or a call returns this, and only once. The
/// function may go on.
pub const HM_CANCELLED: i32 = 7;

/// A side effect has reached the limits of hm_limit_next, and may have happened. The function may go on.
pub const HM_IN_DOUBT: i32 = 8;

/// The table names no protocol. Its writes are logged, and no update is lost.
pub const HM_PROTOCOL_AUTO: i32 = 0;
/// Reads append nothing to the log, a write is one record.
pub const HM_PROTOCOL_HALFMOON_READ: i32 = 1;
/// Writes append nothing to the log, a read is one record.
pub const HM_PROTOCOL_HALFMOON_WRITE: i32 = 2;
/// Everything is logged.
pub const HM_PROTOCOL_BOKI: i32 = 3;
/// Nothing is logged and nothing is promised.
pub const HM_PROTOCOL_UNLOGGED: i32 = 4;
/// The system chooses the protocol that leaves fewer bytes in the log.
pub const HM_PROTOCOL_AUTO_SPACE: i32 = 5;

/// An app: the functions and tables of a program. If an hm_app_ function returns HM_INVALID, it has
/// printed why on standard error.
pub struct hm_app {
    pub(crate) app: App,
    /// How long a failing function is attempted again. This applies to functions that are added from now on.
    retry_for: Option<Duration>,
    /// Whether a function may run on several threads at once. This applies to functions that are added from
    /// now on.
    thread_safe: bool,
    /// Whether a function may wait. This applies to functions that are added from now on.
    waits: bool,
    /// Whether the writes of a function are batched. This applies to functions that are added from now on.
    batched: bool,
    /// Whether the history of each call is kept. This applies to functions that are added from now on.
    history: bool,
    /// Whether functions are private. This applies to functions that are added from now on.
    is_private: bool,
    /// The secret with the address of a store. This applies to tables that are added from now on.
    store: Option<String>,
    /// How long the feed of the next table keeps commits.
    feed: Option<Duration>,
    /// The cron expression and the time zone for the next function.
    schedule: Option<(String, String)>,
    /// Whether only the latest missed time of the next function runs.
    is_latest_only: bool,
    /// How long a function keeps its keys. This applies to functions that are added from now on.
    keep_keys: Option<Duration>,
    /// What makes the next function a webhook.
    webhook: Option<Webhook>,
    /// The queue of the next function.
    queue: Option<QueueParts>,
}

/// The arguments of `hm_app_queue`.
struct QueueParts {
    name: String,
    by: Option<String>,
    at_once: u32,
    rate: Option<(u32, Duration)>,
}

/// The settings of a function. Zero lets the engine choose.
#[derive(Clone, Copy, Default, Debug)]
#[repr(C)]
pub struct hm_options {
    /// Time that one attempt may take, in milliseconds.
    pub timeout_ms: u64,
    /// Attempts before an instance waits for an operator. Zero: hm_app_retry_for is the limit.
    pub max_attempts: u32,
    /// Invocations of the function that one engine runs at once.
    pub concurrency: u32,
    /// Whether the function has no effect. Such a function may read, and call read-only functions.
    pub read_only: bool,
}

/// A function. To succeed, it sets its result with hm_return, and returns HM_OK. To fail, it sets
/// its error with hm_fail, and returns HM_FAILED. If an operation has failed and the function cannot
/// go on, it returns the status of that operation. `input` begins at a multiple of 64 bytes, and is
/// valid until the function returns. Never write to it.
pub type hm_function = Option<
    unsafe extern "C" fn(
        ctx: *mut hm_ctx<'_>,
        input: *const u8,
        input_len: usize,
        user: *mut c_void,
    ) -> i32,
>;

/// Makes an app without functions and tables. Never returns null.
#[unsafe(no_mangle)]
pub extern "C" fn hm_app_new() -> *mut hm_app {
    Box::into_raw(Box::new(hm_app {
        app: App::new(),
        retry_for: None,
        thread_safe: false,
        waits: false,
        batched: false,
        history: false,
        is_private: false,
        store: None,
        feed: None,
        schedule: None,
        is_latest_only: false,
        keep_keys: None,
        webhook: None,
        queue: None,
    }))
}

/// Frees an app that is not served. Null is allowed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_free(app: *mut hm_app) {
    // SAFETY: by the header's rules `app` came from `hm_app_new` and is not used again.
    drop(unsafe { take(app) });
}

/// Adds a table. `protocol` is an HM_PROTOCOL_ number. If the table is `relaxed`, others may see
/// writes to different objects in another order than they were made. A call of hm_fence between two
/// writes keeps their order. Only a `transactional` table can be used in transactions.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_table(
    app: *mut hm_app,
    name: *const c_char,
    protocol: i32,
    relaxed: bool,
    transactional: bool,
) -> i32 {
    let name = check!(app, text(name));

    let prefers_space = protocol == HM_PROTOCOL_AUTO_SPACE;
    let protocol = match protocol {
        HM_PROTOCOL_AUTO | HM_PROTOCOL_AUTO_SPACE => Protocol::Auto,
        HM_PROTOCOL_HALFMOON_READ => Protocol::HalfmoonRead,
        HM_PROTOCOL_HALFMOON_WRITE => Protocol::HalfmoonWrite,
        HM_PROTOCOL_BOKI => Protocol::Boki,
        HM_PROTOCOL_UNLOGGED => Protocol::Unlogged,
        _ => invalid!(app, "`protocol` is no HM_PROTOCOL_ number"),
    };

    let app = context!(app);
    let order = if relaxed { Order::Relaxed } else { Order::Sequential };
    let table = Table::new(name).protocol(protocol).order(order);
    let table = if prefers_space { table.prefer(Prefer::Space) } else { table };
    let table = if transactional { table.transactional() } else { table };
    let table = if let Some(secret) = &app.store { table.store(secret) } else { table };
    let table = app.feed.take().into_iter().fold(table, Table::feed);
    app.app = std::mem::take(&mut app.app).table(table);
    HM_OK
}

/// Keeps tables in PostgreSQL or MongoDB. The secret with this name has the address. This applies to
/// tables that hm_app_table adds after this call. Null, the default, keeps them in the cluster.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_store(app: *mut hm_app, secret: *const c_char) -> i32 {
    let secret = check!(app, text_or_null(secret));
    context!(app).store = secret.map(str::to_owned);
    HM_OK
}

/// Gives the table that is added next a feed, which keeps each commit for this time. The table is
/// transactional, too. A time of 0 ends the feed that the table has.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_feed(app: *mut hm_app, time_ms: u64) -> i32 {
    context!(app).feed = Some(Duration::from_millis(time_ms));
    HM_OK
}

/// Adds a watched table: functions can wait on its objects. It is transactional, too.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_watched_table(app: *mut hm_app, name: *const c_char) -> i32 {
    let (name, app) = (check!(app, text(name)), context!(app));
    let table = app.feed.take().into_iter().fold(Table::new(name).watched(), Table::feed);
    app.app = std::mem::take(&mut app.app).table(table);
    HM_OK
}

/// Says whether functions may wait. Only such functions can call each other. This applies
/// to functions that are added after this call. The default is false.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_waits(app: *mut hm_app, waits: bool) -> i32 {
    context!(app).waits = waits;
    HM_OK
}

/// Says whether the writes of functions may return before they are durable, so that many share one
/// flush. They are durable before the answer, and before any operation but a read or a write. This
/// applies to functions that are added after this call. The default is false.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_batched(app: *mut hm_app, batched: bool) -> i32 {
    context!(app).batched = batched;
    HM_OK
}

/// Says whether the history of each call is kept for as long as results are. Without this, that is
/// done only for calls that wait or fail. This applies to functions that are added after this call.
/// The default is false.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_history(app: *mut hm_app, history: bool) -> i32 {
    context!(app).history = history;
    HM_OK
}

/// Says whether only other functions and schedules may start a function. This applies to functions
/// that are added after this call. The default is false.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_private(app: *mut hm_app, is_private: bool) -> i32 {
    context!(app).is_private = is_private;
    HM_OK
}

/// Lets the function that is added next run by itself, at the times of a cron expression such as
/// "30 2 * * *", in a time zone such as "Europe/Berlin". Its input is the planned time, by RFC 3339.
/// Each time that was missed gets its run, in order.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_schedule(
    app: *mut hm_app,
    cron: *const c_char,
    zone: *const c_char,
) -> i32 {
    let (cron, zone) = (check!(app, text(cron)), check!(app, text(zone)));
    context!(app).schedule = Some((cron.to_owned(), zone.to_owned()));
    HM_OK
}

/// Lets only the latest of the times run that the schedule of the next function has missed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_latest_only(app: *mut hm_app) -> i32 {
    context!(app).is_latest_only = true;
    HM_OK
}

/// Sets for how long the idempotency key and the result of a call are kept after its end, from a
/// second to a year. This applies to functions that are added after this call. Zero: the cluster's
/// `keep_results_s`, and for a webhook at least a week.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_keep_keys(app: *mut hm_app, time_ms: u64) -> i32 {
    context!(app).keep_keys = (time_ms != 0).then(|| Duration::from_millis(time_ms));
    HM_OK
}

/// Puts the function that is added next into a queue, whose limits hold for the whole cluster. `by` is
/// a JSON pointer to the key in the input, such as "/account". Null: all calls have the same key. For
/// each key, `at_once` calls run at once, from 1 to 1024, and at most `rate_calls` attempts begin in
/// `rate_period_ms`. If both are zero, there is no rate. Functions that name the same queue share it,
/// and declare the same limits. hm_serve refuses a wrong declaration, with an error that says why.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_queue(
    app: *mut hm_app,
    name: *const c_char,
    by: *const c_char,
    at_once: u32,
    rate_calls: u32,
    rate_period_ms: u64,
) -> i32 {
    let (name, by) = (check!(app, text(name)), check!(app, text_or_null(by)));
    let has_rate = rate_calls != 0 || rate_period_ms != 0;
    let rate = has_rate.then(|| (rate_calls, Duration::from_millis(rate_period_ms)));
    let (name, by) = (name.to_owned(), by.map(str::to_owned));
    context!(app).queue = Some(QueueParts { name, by, at_once, rate });
    HM_OK
}

/// Makes the function that is added next a webhook. Its input is the body of a request. `headers` has
/// the names of the headers that it gets, separated by commas. `key_header` names the header with the
/// idempotency key. If it is null, a deployment needs hm_app_key_field or hm_app_without_key. If
/// `public_per_s` is not zero, each engine takes that many requests a second without a token.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_webhook(
    app: *mut hm_app,
    headers: *const c_char,
    key_header: *const c_char,
    public_per_s: u32,
) -> i32 {
    let (headers, key) = (check!(app, text(headers)), check!(app, text_or_null(key_header)));
    let headers = headers.split(',').map(str::trim).filter(|name| !name.is_empty());
    let webhook =
        key.into_iter().fold(headers.fold(Webhook::new(), Webhook::header), Webhook::key_header);
    context!(app).webhook =
        Some(if public_per_s == 0 { webhook } else { webhook.public(public_per_s) });
    HM_OK
}

/// Lets the webhook that is added next take its idempotency key from this field of the body, in
/// place of a header. The body is JSON or a form. In JSON, dots lead into objects: "data.id". Call
/// this after hm_app_webhook.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_key_field(app: *mut hm_app, path: *const c_char) -> i32 {
    let path = check!(app, text(path));
    let Some(webhook) = context!(app).webhook.take() else {
        invalid!(app, "hm_app_webhook has to come first")
    };
    context!(app).webhook = Some(webhook.key_field(path));
    HM_OK
}

/// Says that the senders of the webhook that is added next name no event. Each request is then a new
/// call. Once that may have had an effect, its sender gets 202 in place of any error. Call this after
/// hm_app_webhook.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_without_key(app: *mut hm_app) -> i32 {
    let Some(webhook) = context!(app).webhook.take() else {
        invalid!(app, "hm_app_webhook has to come first")
    };
    context!(app).webhook = Some(webhook.without_key());
    HM_OK
}

/// Sets for how long a function is attempted again while its attempts fail. The pause between two
/// attempts grows with the number of failures. After `time_ms`, the instance is parked with its
/// error: it waits until an operator resumes or cancels it.
/// The limit applies to functions that are added after this call. Zero: an hour.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_retry_for(app: *mut hm_app, time_ms: u64) -> i32 {
    context!(app).retry_for = (time_ms != 0).then(|| Duration::from_millis(time_ms));
    HM_OK
}

/// Says whether functions may run on several threads at once. If so, one process runs many
/// invocations, each on a thread of its own. Otherwise, a process runs one invocation at a time.
/// This applies to functions that are added after this call. The default is false.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_thread_safe(app: *mut hm_app, thread_safe: bool) -> i32 {
    context!(app).thread_safe = thread_safe;
    HM_OK
}

/// Adds a function. It gets `user` with each call. `options` may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_app_function(
    app: *mut hm_app,
    name: *const c_char,
    function: hm_function,
    user: *mut c_void,
    options: *const hm_options,
) -> i32 {
    let name = check!(app, text(name));
    let Some(function) = function else { invalid!(app, "`function` is null") };
    let app = context!(app);

    // SAFETY: by the header's rules `options` is null or points to options.
    let options = unsafe { options.as_ref() }.copied().unwrap_or_default();

    let user = UserData(user);
    let run = move |handle: &mut hm_ctx<'_>, input: &[u8]| {
        // SAFETY: by the header's rules `function` is a function of this type. What it is given lives until
        // it returns.
        kept::during(|| unsafe { function(handle, input.as_ptr(), input.len(), user.pointer()) })
    };
    let mut added = match app.webhook.take() {
        Some(webhook) => {
            Function::webhook(name, webhook, move |ctx: &mut Ctx, request: Request| {
                let mut handle = hm_ctx::of_webhook(ctx, &request);
                let status = run(&mut handle, &HeapBytes::copy_of(&request.body));
                handle.into_response(status)
            })
        }
        None => Function::new(name, move |ctx: &mut Ctx, input: &[u8]| {
            let mut handle = hm_ctx::new(ctx);
            let copy = has_sanitizer().then(|| HeapBytes::copy_of(input));
            let status = run(&mut handle, copy.as_deref().unwrap_or(input));
            handle.into_result(status)
        }),
    };

    if options.timeout_ms != 0 {
        added = added.timeout(Duration::from_millis(options.timeout_ms));
    }
    if options.max_attempts != 0 {
        added = added.max_attempts(options.max_attempts);
    }
    if let Some(time) = app.retry_for {
        added = added.retry_for(time);
    }
    if !app.thread_safe {
        added = added.isolated();
    }
    if options.concurrency != 0 {
        added = added.concurrency(options.concurrency);
    }
    if app.is_private {
        added = added.private();
    }
    if app.history {
        added = added.history();
    }
    if app.batched {
        added = added.batched();
    }
    if app.waits {
        added = added.waits();
    }
    if let Some((cron, zone)) = app.schedule.take() {
        added = added.schedule(&cron, &zone);
    }
    if std::mem::take(&mut app.is_latest_only) {
        added = added.latest_only();
    }
    added = app.keep_keys.into_iter().fold(added, Function::keep_keys);
    if let Some(QueueParts { name, by, at_once, rate }) = app.queue.take() {
        added = added.queue_from_parts(&name, by.as_deref(), at_once, rate);
    }
    if options.read_only {
        added = added.read_only();
    }

    app.app = std::mem::take(&mut app.app).function_with(added);
    HM_OK
}

/// Serves the functions of `app` to the engine that started this process, until the engine ends
/// the process. Frees `app`. Returns the exit status for the process. Names of functions and
/// tables have 1 to 64 letters, digits, '_' and '-', and begin with a letter or '_'. An app with
/// other names is refused here, with an error that says why. From now on, stdout has no buffer, and
/// SIGPIPE does not end the process. A deployment first runs the program only for its declarations.
/// Then this returns at once, and what `main` does afterwards does not count.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_serve(app: *mut hm_app) -> i32 {
    // SAFETY: by the header's rules `app` came from `hm_app_new` and is not used again.
    let Some(app) = (unsafe { take(app) }) else { return HM_INVALID };
    print_at_once();
    halfmoon_crash::note_allocator();
    halfmoon_crash::survive_broken_pipes();
    match halfmoon::serve_worker(&app.app, concat!("c ", env!("CARGO_PKG_VERSION"))) {
        Ok(()) => 0,
        Err(error) => {
            print_error(&error);
            error.exit_code()
        }
    }
}

/// The loader calls this before `main`.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = before_main;

/// Gives a crash of `main` its place, if an engine runs the program.
extern "C" fn before_main() {
    if [DESCRIBE_ENV, CHANNEL_FD_ENV].iter().any(|name| std::env::var_os(name).is_some()) {
        halfmoon_crash::report_crashes_of_start();
    }
}

/// Takes the buffer from C's standard output. What a function prints must reach the engine while its call
/// runs, and before a crash or a kill.
fn print_at_once() {
    unsafe extern "C" {
        static mut stdout: *mut libc::FILE;
    }
    // SAFETY: `stdout` is the C library's own stream. Without a buffer, the stream borrows no memory.
    unsafe {
        libc::fflush(stdout);
        libc::setvbuf(stdout, std::ptr::null_mut(), libc::_IONBF, 0);
    }
}

/// Prints why the program cannot serve its functions.
#[expect(clippy::print_stderr, reason = "the program ends with this error")]
fn print_error(error: &ServeError) {
    if matches!(error, ServeError::NoEngine) {
        eprintln!(
            "This program holds Halfmoon functions and is run by an engine, not by hand.\n\
             Deploy it with `halfmoon deploy PROGRAM`; {DESCRIBE_ENV}=1 shows what it holds."
        );
    } else {
        print_cause(error);
    }
}

/// Prints why a declaration is refused. An app has no other place for a text.
#[expect(clippy::print_stderr, reason = "`halfmoon deploy` shows this")]
pub(crate) fn print_cause(error: &dyn std::error::Error) {
    eprintln!("halfmoon: {}", in_words_of_c(error.to_string()));
}

impl Handle for hm_app {
    fn note_invalid(&mut self, error: halfmoon::Error) {
        print_cause(&error);
    }
}
