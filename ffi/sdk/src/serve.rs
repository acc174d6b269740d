//! Runs a program as a worker, or prints its manifest.

use std::cell::Cell;
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};

use halfmoon_channel::limits::THREADS_MAX;
use halfmoon_channel::{
    ConnectError, Invocation, RunsAs, Sender, Slot, WorkerError, WorkerSide, broken,
    connect_from_env, thread_bytes,
};

use crate::app::Handler;
use crate::link::{Link, Port, ready};
use crate::ops::Ops;
use crate::{App, AppError, Ctx, DESCRIBE_ENV, Error, Result, SDK};

/// Why a program has stopped serving.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The program's functions and tables cannot be deployed.
    #[error(transparent)]
    App(#[from] AppError),
    /// The program was started without an engine.
    #[error("started without an engine")]
    NoEngine,
    /// The program could not connect to the engine.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The connection to the engine broke.
    #[error(transparent)]
    Channel(#[from] WorkerError),
    /// A function panicked, and the engine was told. The process ends, because its memory may be in a bad
    /// state.
    #[error("a function panicked: {0}")]
    Panicked(String),
    /// No thread, or no runtime for async functions, could be started.
    #[error("cannot start a thread for functions: {0}")]
    Thread(#[source] io::Error),
    /// The manifest could not be written.
    #[error("cannot write the manifest: {0}")]
    Manifest(#[source] io::Error),
}

impl ServeError {
    /// The exit status of the process, as in sysexits.h.
    #[must_use]
    pub const fn exit_code(&self) -> i32 {
        match self {
            Self::NoEngine => 64,
            Self::App(_) => 65,
            Self::Connect(_) | Self::Channel(_) => 69,
            Self::Panicked(_) => 70,
            Self::Thread(_) => 71,
            Self::Manifest(_) => 74,
        }
    }
}

/// Serves a program's functions to the engine that started it, and ends the process.
///
/// If the environment variable [`DESCRIBE_ENV`] is 1, the program prints its manifest instead. If a person
/// starts the program, it prints how it is deployed, and exits with status 64.
pub fn serve(app: App) -> ! {
    let status = run(&app, SDK).map_or_else(|error| report_error(&app, &error), |()| 0);
    std::process::exit(status)
}

/// Like [`serve`], but without ending the process. This is for an SDK on top of this one.
pub fn serve_worker(app: &App, sdk: &str) -> Result<(), ServeError> {
    run(app, sdk)
}

fn run(app: &App, sdk: &str) -> Result<(), ServeError> {
    app.check()?;
    if std::env::var_os(DESCRIBE_ENV).is_some_and(|value| value == "1") {
        let mut out = io::stdout().lock();
        return writeln!(out, "{}", app.manifest_of(sdk)).map_err(ServeError::Manifest);
    }
    let worker = connect_from_env(sdk)?.ok_or(ServeError::NoEngine)?;
    note_places_of_panics();
    halfmoon_crash::report_crashes();
    serve_on(app, worker)
}

/// Prints why the program has stopped serving. Returns its exit status.
fn report_error(app: &App, error: &ServeError) -> i32 {
    let mut out = io::stderr().lock();
    let written = if matches!(error, ServeError::NoEngine) {
        let program = std::env::args().next().unwrap_or_else(|| "./program".to_owned());
        let function = app.functions.first().map_or("FUNCTION", |function| &function.name);
        writeln!(
            out,
            "This program holds Halfmoon functions and is run by an engine, not by hand.\n\
             To deploy it:      halfmoon deploy {program}\n\
             To call it then:   halfmoon invoke {function} '{{}}'\n\
             To see what it holds: {DESCRIBE_ENV}=1 {program}"
        )
    } else {
        writeln!(out, "halfmoon: {error}")
    };

    // If standard error cannot be written, there is no other way to report that.
    drop(written);
    error.exit_code()
}

/// Serves until the engine asks the process to end.
pub(crate) fn serve_on(app: &App, worker: WorkerSide) -> Result<(), ServeError> {
    #[cfg(feature = "async")]
    if app.has_tasks() {
        crate::tasks::start(app, worker.tasks())
            .inspect_err(|_| worker.lacks_thread(0))
            .map_err(ServeError::Thread)?;
    }

    // This comes second, because a host may give only so many threads.
    halfmoon_crash::start_reporter(thread_bytes());
    let threads = Threads::new(app, &worker);
    let served = serve_thread(&threads, worker);
    threads.sender.close();
    served
}

/// The threads that run functions.
pub(crate) struct Threads {
    pub(crate) app: App,
    pub(crate) sender: Sender,
    /// The number of threads that were started, including the first one.
    count: Mutex<u32>,
}

impl Threads {
    pub(crate) fn new(app: &App, first: &WorkerSide) -> Arc<Self> {
        Arc::new(Self { app: app.clone(), sender: Sender::clone(first), count: Mutex::new(1) })
    }

    /// The sides of the further threads to start, now that a function runs in `slot`. With them, there are
    /// twice as many threads as seem to run functions, so the next invocations find one.
    pub(crate) fn sides_to_start(&self, slot: Slot) -> Vec<WorkerSide> {
        // The engine always chooses the lowest free slot. So all threads with lower slots are busy, too.
        let wanted = (slot.number() + 1) * 2;
        let mut count = self.count.lock().unwrap_or_else(PoisonError::into_inner);
        let numbers = *count..wanted;
        *count = wanted.max(*count);
        numbers.map_while(|number| self.sender.thread(number)).collect()
    }

    /// Tells the engine that the host has refused the thread with this number. No further one is started
    /// then.
    pub(crate) fn lacks_thread(&self, number: u32) {
        let mut count = self.count.lock().unwrap_or_else(PoisonError::into_inner);
        let never_started = std::mem::replace(&mut *count, THREADS_MAX)..THREADS_MAX;
        never_started.chain([number]).for_each(|number| self.sender.lacks_thread(number));
    }

    fn start_more(self: &Arc<Self>, slot: Slot) {
        for side in self.sides_to_start(slot) {
            let (threads, number) = (Arc::clone(self), side.slot().number());
            let serve = broken::inherited(move || {
                if let Err(error) = serve_thread(&threads, side) {
                    std::process::exit(report_error(&threads.app, &error));
                }
            });
            let thread = std::thread::Builder::new().name("function".to_owned());
            if thread.stack_size(thread_bytes()).spawn(serve).is_err() {
                self.lacks_thread(number);
            }
        }
    }
}

/// Runs the invocations of one thread, one after another.
fn serve_thread(threads: &Arc<Threads>, worker: WorkerSide) -> Result<(), ServeError> {
    halfmoon_crash::prepare_thread();
    let mut ops = Ops::new(Link::new(Port::Thread(worker)));
    while let Some(invocation) = ops.link.next_invocation()? {
        ops = attempt(threads, ops, invocation)?;
    }
    Ok(())
}

/// Runs one attempt of an invocation, and tells the engine how it has ended. Gives `ops` back for the next
/// invocation.
fn attempt(
    threads: &Arc<Threads>,
    mut ops: Ops,
    invocation: Invocation,
) -> Result<Ops, ServeError> {
    let Invocation { function: name, instance, attempt, time_limit_ms, input } = invocation;
    ops.begin(instance, attempt, time_limit_ms);
    let Some(function) = threads.app.find(&name) else {
        ops.link.crashed(&format!("this program has no function {name:?}"))?;
        return Ok(ops);
    };

    ops.declare(function);
    if function.runs_as == RunsAs::Thread {
        threads.start_more(ops.link.slot());
    }

    let outcome = match &function.handler {
        Handler::Blocking(handler) => {
            let mut ctx = Ctx { ops };
            let outcome = catch_unwind(AssertUnwindSafe(|| handler(&mut ctx, &input)));
            ops = ctx.ops;
            outcome.map_err(|panic| panic_text(&*panic))
        }
        #[cfg(feature = "async")]
        Handler::Async(handler) => {
            let outcome;
            (ops, outcome) = crate::tasks::run_alone(&**handler, ops, &input);
            outcome
        }
    };
    drop(input);

    let panic = ready(conclude(&mut ops, outcome))?;
    // After a panic, the process ends, unless other invocations may run in it.
    let is_alone = function.runs_as != RunsAs::Thread;
    match panic.filter(|_| is_alone) {
        Some(text) => Err(ServeError::Panicked(text)),
        None => Ok(ops),
    }
}

/// What a function has returned, or the text of its panic.
pub(crate) type RunOutcome = Result<Result<Vec<u8>>, String>;

/// Tells the engine how a function has ended. Returns the text of the panic, if there was one.
pub(crate) async fn conclude(
    ops: &mut Ops,
    mut outcome: RunOutcome,
) -> Result<Option<String>, WorkerError> {
    #[cfg(feature = "json")]
    {
        ops.remembered = crate::json::stored::Remembered::NOTHING;
    }
    if let Ok(Err(error)) = outcome {
        outcome = Ok(Err(ops.unless_flaw(error)));
    }
    if ops.may_be_stopped(&outcome) && Box::pin(ops.is_stopped(&outcome)).await? {
        outcome = Ok(Err(Error::Cancelled));
    }
    settle(ops).await?;
    let returned = match outcome {
        Ok(Ok(result)) if ops.has_unjoined() => match Box::pin(ops.join_rest(Ok(result))).await {
            Err(error) => Err(Box::pin(ops.fail(error)).await),
            joined => joined,
        },
        Ok(Ok(result)) => Ok(result),
        Ok(Err(error)) => Err(Box::pin(ops.end_with_error(error)).await),
        Err(panic) => return ops.link.crashed(&panic).map(|()| Some(panic)),
    };
    let returned = match ops.link.refusals.first() {
        Some(refusal) => Box::pin(ops.end_after_refusal(refusal, returned)).await,
        None => returned,
    };
    ops.link.finish(returned).await.map(|()| None)
}

/// Waits for everything that is under way. Only a broken channel is an error here. If the attempt is over,
/// `finish` reports that.
async fn settle(ops: &mut Ops) -> Result<(), WorkerError> {
    let joined = ops.join_callees().await;
    // If a call could not be joined, other requests may still be unanswered.
    let settled = ops.link.settle().await;
    match joined.and(settled) {
        Err(Error::Channel(error)) => Err(error),
        Err(_) | Ok(()) => Ok(()),
    }
}

thread_local! {
    /// The file and the line of this thread's last panic.
    static PLACE_OF_PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// Lets each panic note its place, which `catch_unwind` does not tell.
fn note_places_of_panics() {
    let earlier = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let place = panic.location().map(|place| format!("{}:{}", place.file(), place.line()));
        // A thread that is ending has no variables any more.
        PLACE_OF_PANIC.try_with(|last| last.set(place)).ok();
        earlier(panic);
    }));
}

/// The text of a panic on this thread, as the engine gets it.
pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    let place = PLACE_OF_PANIC.take().map(|place| format!(", at {place}")).unwrap_or_default();
    format!("panic: {}{place}", text.unwrap_or("without a text"))
}
