//! The functions and tables of a program.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_channel::RunsAs;
use halfmoon_channel::limits::{FUNCTIONS_MAX, TABLES_MAX, TIMEOUT_MAX_MS};
use halfmoon_channel::names::{self, NAME_MAX_BYTES, RULE};

#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::ops::outside::StandIn;
#[cfg(feature = "async")]
use crate::tasks::AsyncHandler;
use crate::webhook::Webhook;
use crate::{Ctx, Result, queue};

/// How reads and writes of a table are logged. If a table names a protocol and is not transactional, each
/// read and each write is atomic only by itself.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Protocol {
    /// The table names no protocol. Its writes are logged, and [no update is lost](Ctx::write). With
    /// [`Table::prefer`], the system chooses a protocol instead.
    #[default]
    Auto,
    /// Reads append nothing to the log, a write is one record.
    HalfmoonRead,
    /// Writes append nothing to the log, a read is one record.
    HalfmoonWrite,
    /// Every read and write is logged, as in the system Boki. This protocol is for comparisons.
    Boki,
    /// Nothing is logged and nothing is promised: a crash may lose or double an effect.
    Unlogged,
}

impl Protocol {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::HalfmoonRead => "halfmoon-read",
            Self::HalfmoonWrite => "halfmoon-write",
            Self::Boki => "boki",
            Self::Unlogged => "unlogged",
        }
    }
}

/// In which order other calls may see those reads and writes of a call that append nothing to the log.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Order {
    /// The order is that of some sequential history.
    #[default]
    Sequential,
    /// Each object has one total order. [`Ctx::fence`] adds order between objects where it is called.
    Relaxed,
}

/// What the system minimizes when it chooses the protocol of a table.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Prefer {
    /// The time that operations take.
    #[default]
    Time,
    /// The bytes that operations leave in the log.
    Space,
}

/// A table that the program's functions use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    pub(crate) name: String,
    pub(crate) protocol: Protocol,
    pub(crate) order: Order,
    pub(crate) transactional: bool,
    pub(crate) watched: bool,
    pub(crate) reads: Vec<String>,
    pub(crate) prefer: Option<Prefer>,
    pub(crate) store: Option<String>,
    pub(crate) feed: Option<Duration>,
}

impl Table {
    /// A table that names no protocol.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            protocol: Protocol::default(),
            order: Order::default(),
            transactional: false,
            watched: false,
            reads: Vec::new(),
            prefer: None,
            store: None,
            feed: None,
        }
    }

    /// Sets how the table is logged.
    #[must_use]
    pub fn protocol(self, protocol: Protocol) -> Self {
        Self { protocol, ..self }
    }

    /// Lets the system choose the protocol, and sets what it minimizes. Each read and each write is then
    /// atomic only by itself. This has an effect only with [`Protocol::Auto`].
    #[must_use]
    pub fn prefer(self, prefer: Prefer) -> Self {
        Self { prefer: Some(prefer), ..self }
    }

    /// Sets the order in which others may see operations on the table.
    #[must_use]
    pub fn order(self, order: Order) -> Self {
        Self { order, ..self }
    }

    /// Lets transactions ([`Ctx::transaction`], [`Ctx::update`]) use the table. It is logged as
    /// [`Protocol::HalfmoonRead`].
    #[must_use]
    pub fn transactional(self) -> Self {
        Self { transactional: true, ..self }
    }

    /// Lets functions wait on the table's objects ([`Ctx::wait`], [`Ctx::promise`]). The table is then
    /// transactional, too. A table is watched from its first deployment on, or never.
    #[must_use]
    pub fn watched(self) -> Self {
        Self { watched: true, ..self.transactional() }
    }

    /// Lets clients read the table's commits as a feed, and keeps each for this time, a year at most. The
    /// table is then transactional, too. A later declaration without a feed leaves it as it is. A time of 0
    /// ends it.
    #[must_use]
    pub fn feed(self, keep: Duration) -> Self {
        Self { feed: Some(keep), ..self.transactional() }
    }

    /// Names the kinds of values that the program may be able to read. If the table is watched, engines
    /// refuse others for its promises. Typed tables do this by themselves.
    #[doc(hidden)]
    #[must_use]
    pub fn reads(self, kinds: &[impl AsRef<str>]) -> Self {
        Self { reads: kinds.iter().map(|kind| kind.as_ref().to_owned()).collect(), ..self }
    }

    /// Keeps the table's objects in PostgreSQL. The secret with this name has the address, and must be set
    /// before the table is first deployed. The table keeps its store and its protocol, and cannot be watched.
    #[must_use]
    pub fn store(self, secret: &str) -> Self {
        Self { store: Some(secret.to_owned()), ..self }
    }
}

impl From<&str> for Table {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

/// The code of a function.
#[derive(Clone)]
pub(crate) enum Handler {
    Blocking(Arc<BlockingHandler>),
    #[cfg(feature = "async")]
    Async(Arc<dyn AsyncHandler>),
}

type BlockingHandler = dyn Fn(&mut Ctx, &[u8]) -> Result<Vec<u8>> + Send + Sync;

/// A function and its settings. The engine chooses the settings that are not set.
///
/// An engine runs many invocations in one process, each on a thread of its own. [`Function::isolated`] gives
/// each a process instead.
#[derive(Clone)]
pub struct Function {
    pub(crate) name: String,
    pub(crate) handler: Handler,
    pub(crate) runs_as: RunsAs,
    pub(crate) read_only: bool,
    pub(crate) waits: bool,
    pub(crate) is_batched: bool,
    pub(crate) keeps_history: bool,
    pub(crate) is_private: bool,
    /// A cron expression, and its time zone.
    pub(crate) schedule: Option<(String, String)>,
    pub(crate) is_latest_only: bool,
    pub(crate) keep_keys: Option<Duration>,
    /// Whether the planned time of a schedule can be the function's input, as far as that is known.
    pub(crate) takes_planned_time: fn() -> bool,
    pub(crate) stand_in: Option<StandIn>,
    pub(crate) webhook: Option<Webhook>,
    pub(crate) queue: Option<queue::Declared>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) max_attempts: Option<u32>,
    pub(crate) retry_for: Option<Duration>,
    pub(crate) concurrency: Option<u32>,
}

impl Function {
    /// A function with this name.
    pub fn new<F>(name: &str, handler: F) -> Self
    where
        F: Fn(&mut Ctx, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static,
    {
        Self::with(name, Handler::Blocking(Arc::new(handler)), RunsAs::Thread)
    }

    /// An async function with this name. All async functions of a process share one thread, so thousands of
    /// them can wait for something at once. They run in a `tokio` runtime, where HTTP clients and timers
    /// work. None of them may block the thread, by computing for long or by a call that waits.
    #[cfg(feature = "async")]
    pub fn new_async<F>(name: &str, handler: F) -> Self
    where
        F: AsyncFn(&mut AsyncCtx, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static,
    {
        Self::with(name, Handler::Async(Arc::new(handler)), RunsAs::Task)
    }

    pub(crate) fn with(name: &str, handler: Handler, runs_as: RunsAs) -> Self {
        Self {
            name: name.to_owned(),
            handler,
            runs_as,
            read_only: false,
            waits: false,
            is_batched: false,
            keeps_history: false,
            is_private: false,
            schedule: None,
            is_latest_only: false,
            keep_keys: None,
            takes_planned_time: || true,
            stand_in: None,
            webhook: None,
            queue: None,
            timeout: None,
            max_attempts: None,
            retry_for: None,
            concurrency: None,
        }
    }

    /// Runs each invocation in a process of its own. Use this for code that may only run once in a process,
    /// that takes much memory, or that may crash: a crash ends the attempts of all invocations in the
    /// process.
    #[must_use]
    pub fn isolated(self) -> Self {
        Self { runs_as: RunsAs::Process, ..self }
    }

    /// Declares that the function has no effect. It may read, and call other read-only functions. Anything
    /// else is refused. Calls to the function cost less.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self { read_only: true, ..self }
    }

    /// Declares that the function may wait ([`Ctx::sleep`], [`Ctx::wait`], [`Ctx::promise`]). Other functions
    /// can spawn it. Only those that wait themselves can call it. A request to cancel it arrives at a wait,
    /// as [`Error::Cancelled`](crate::Error::Cancelled). The time of a wait does not count towards the
    /// timeout.
    #[must_use]
    pub fn waits(self) -> Self {
        Self { waits: true, ..self }
    }

    /// Lets the function's writes return before they are durable, so that many of them share one flush. They
    /// are durable before the function's answer, and before any operation but a read or a write. What the
    /// function does outside without [`Ctx::side_effect`] may come before them.
    ///
    /// If another call changes what the function has read after a write, the function may be attempted again.
    #[must_use]
    pub fn batched(self) -> Self {
        Self { is_batched: true, ..self }
    }

    /// Keeps the history of each call for as long as results are kept: its steps, with their results and
    /// durations. Without this, that is done only for calls that wait or fail. It costs up to two records of
    /// the log for each call, after its answer.
    #[must_use]
    pub fn history(self) -> Self {
        Self { keeps_history: true, ..self }
    }

    /// Lets only other functions and its schedule start the function. A client's request gets 403.
    #[must_use]
    pub fn private(self) -> Self {
        Self { is_private: true, ..self }
    }

    /// Lets the function run by itself, at the times of a cron expression such as `30 2 * * *`, in a time
    /// zone such as `Europe/Berlin`. Its input is the planned time, as text by RFC 3339. No run starts before
    /// the last one has ended, and each time that was missed gets its run, in order. A function from JSON
    /// to JSON gets the time as a string, or takes `()`.
    #[must_use]
    pub fn schedule(self, cron: &str, zone: &str) -> Self {
        Self { schedule: Some((cron.to_owned(), zone.to_owned())), ..self }
    }

    /// Lets only the latest of the times that the schedule has missed run. This suits a function that polls
    /// or cleans up.
    #[must_use]
    pub fn latest_only(self) -> Self {
        Self { is_latest_only: true, ..self }
    }

    /// Sets for how long the idempotency key and the result of a call are kept after its end, from a second
    /// to a year. The default is the cluster's `keep_results_s`, and for a webhook at least a week.
    #[must_use]
    pub fn keep_keys(self, time: Duration) -> Self {
        Self { keep_keys: Some(time), ..self }
    }

    /// Sets the time that one attempt may take, in whole milliseconds and at least one. After that, the
    /// attempt has failed, and nothing that it still does reaches the engine. Its process is killed once the
    /// other invocations in it have ended. An async function is dropped instead.
    ///
    /// A side effect that takes longer goes on, for up to an hour, so that it is not sent a second time.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Sets the number of attempts after which an instance is parked with its error, at least one. If this is
    /// not set, [`Function::retry_for`] is the limit.
    #[must_use]
    pub fn max_attempts(self, attempts: u32) -> Self {
        Self { max_attempts: Some(attempts), ..self }
    }

    /// Sets for how long an instance is attempted again while its attempts fail. A service that the function
    /// needs may be down for that long. When the time is over, the instance is parked with its error. The
    /// default is an hour. The pauses between attempts grow to half a minute. If [`Function::max_attempts`]
    /// is set, too, the limit that is reached first counts.
    #[must_use]
    pub fn retry_for(self, time: Duration) -> Self {
        Self { retry_for: Some(time), ..self }
    }

    /// Sets the most invocations of the function that one engine runs at once. For a limit in the whole
    /// cluster, use [`Function::queue`].
    #[must_use]
    pub fn concurrency(self, invocations: u32) -> Self {
        Self { concurrency: Some(invocations), ..self }
    }
}

impl fmt::Debug for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Function").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The functions and tables of a program.
#[derive(Clone, Default, Debug)]
pub struct App {
    pub(crate) functions: Vec<Function>,
    pub(crate) tables: Vec<Table>,
}

/// A program whose functions and tables cannot be deployed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AppError {
    /// The program has no functions.
    #[error("the program has no functions; register one with App::function")]
    NoFunctions,
    /// A name is not allowed.
    #[error("{name:?} is not a name: {RULE}")]
    Name {
        /// The name.
        name: String,
        /// The most bytes that a name may have.
        limit: usize,
    },
    /// Two functions, or two tables, have the same name.
    #[error("there are two {kind}s named {name:?}")]
    Twice {
        /// Function or table.
        kind: &'static str,
        /// The name.
        name: String,
    },
    /// The program has, or asks for, more than is allowed.
    #[error("{what}: {value} is more than {limit}")]
    Limit {
        /// The name of the limit.
        what: String,
        /// The program's value.
        value: u64,
        /// The highest value that is allowed.
        limit: u64,
    },
    /// A transactional table has a protocol that does not support transactions.
    #[error("transactions use table {0:?}, so its protocol can only be HalfmoonRead, or Auto")]
    Transactional(String),
    /// A function with a schedule has an input of another type than the planned time.
    #[error(
        "function {0:?} has a schedule, so its input must be `()`, a String, or a time with a zone"
    )]
    Schedule(String),
    /// A function cannot be in its queue, as that is declared.
    #[error("function {function:?} cannot be in the queue {queue:?}: {why}")]
    Queue {
        /// The function's name.
        function: String,
        /// The queue's name.
        queue: String,
        /// The cause.
        why: String,
    },
}

impl App {
    /// A program without functions and tables.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a table: a name, or a [`Table`] with its settings.
    #[must_use]
    pub fn table(mut self, table: impl Into<Table>) -> Self {
        self.tables.push(table.into());
        self
    }

    /// Adds a function.
    #[must_use]
    pub fn function<F>(self, name: &str, handler: F) -> Self
    where
        F: Fn(&mut Ctx, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static,
    {
        self.function_with(Function::new(name, handler))
    }

    /// Adds an async function, see [`Function::new_async`].
    #[cfg(feature = "async")]
    pub fn async_function<F>(self, name: &str, handler: F) -> Self
    where
        F: AsyncFn(&mut AsyncCtx, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static,
    {
        self.function_with(Function::new_async(name, handler))
    }

    /// Adds a function with its settings.
    #[must_use]
    pub fn function_with(mut self, function: Function) -> Self {
        self.functions.push(function);
        self
    }

    /// Checks that the program can be deployed, as `halfmoon deploy` does. Names are 1 to 64 letters, digits,
    /// `_` and `-`, and begin with a letter or `_`.
    pub fn check(&self) -> Result<(), AppError> {
        if self.functions.is_empty() {
            return Err(AppError::NoFunctions);
        }

        check_names("function", self.functions.iter().map(|function| function.name.as_str()))?;
        check_names("table", self.tables.iter().map(|table| table.name.as_str()))?;
        check_limit("functions", self.functions.len() as u64, FUNCTIONS_MAX as u64)?;
        check_limit("tables", self.tables.len() as u64, TABLES_MAX as u64)?;

        for function in &self.functions {
            let ms = function.timeout.map_or(0, |timeout| timeout.as_millis());
            let what = format!("timeout of function {:?}, in ms", function.name);
            check_limit(&what, u64::try_from(ms).unwrap_or(u64::MAX), TIMEOUT_MAX_MS)?;
            if function.schedule.is_some() && !(function.takes_planned_time)() {
                return Err(AppError::Schedule(function.name.clone()));
            }
        }

        for table in &self.tables {
            let supports_transactions =
                matches!(table.protocol, Protocol::Auto | Protocol::HalfmoonRead);
            if table.transactional && !supports_transactions {
                return Err(AppError::Transactional(table.name.clone()));
            }
        }
        queue::check(&self.functions)
    }

    /// Whether there are async functions that share a thread.
    #[cfg(feature = "async")]
    pub(crate) fn has_tasks(&self) -> bool {
        self.functions.iter().any(|function| function.runs_as == RunsAs::Task)
    }

    pub(crate) fn find(&self, name: &str) -> Option<&Function> {
        self.functions.iter().find(|function| function.name == name)
    }
}

pub(crate) fn check_name(name: &str) -> Result<(), AppError> {
    names::check(name).map_err(|_| AppError::Name { name: name.to_owned(), limit: NAME_MAX_BYTES })
}

fn check_names<'a>(
    kind: &'static str,
    names: impl Iterator<Item = &'a str>,
) -> Result<(), AppError> {
    let mut seen = BTreeSet::new();
    for name in names {
        check_name(name)?;
        if !seen.insert(name) {
            return Err(AppError::Twice { kind, name: name.to_owned() });
        }
    }
    Ok(())
}

fn check_limit(what: &str, value: u64, limit: u64) -> Result<(), AppError> {
    if value <= limit {
        return Ok(());
    }
    Err(AppError::Limit { what: what.to_owned(), value, limit })
}
