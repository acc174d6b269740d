//! Runs all async functions of a process on one thread.
//!
//! ```text
//! engine ─▶ channel ─▶ mailbox of each invocation ─▶ functions that can go on
//! networks, timers ─▶ thread of tokio ─▶ waker ───────────▲
//! ```
//! When the thread wakes up, it takes all messages that there are. Then it runs all functions that can go on.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use halfmoon_channel::{Incoming, Invocation, Slot, TaskSide, broken, thread_bytes};
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

use crate::app::Handler;
use crate::link::{Link, Port as AnyPort};
use crate::mailbox::{Mailbox, Port, Timer};
use crate::ops::Ops;
use crate::serve::{RunOutcome, conclude, panic_text};
use crate::{App, AsyncCtx, Result};

/// The code of an async function.
pub(crate) trait AsyncHandler: Send + Sync {
    fn run<'a>(&'a self, ctx: &'a mut AsyncCtx, input: &'a [u8]) -> AsyncInvocation<'a>;
}

/// The future of one invocation of an async function.
pub(crate) type AsyncInvocation<'a> = Pin<Box<dyn Future<Output = Result<Vec<u8>>> + 'a>>;

impl<F> AsyncHandler for F
where
    F: AsyncFn(&mut AsyncCtx, &[u8]) -> Result<Vec<u8>> + Send + Sync,
{
    fn run<'a>(&'a self, ctx: &'a mut AsyncCtx, input: &'a [u8]) -> AsyncInvocation<'a> {
        Box::pin(self(ctx, input))
    }
}

/// Starts the thread that runs the program's async functions.
pub(crate) fn start(app: &App, tasks: TaskSide) -> io::Result<()> {
    // The runtime has a thread of its own, which waits for networks and timers, and wakes the functions.
    // Tokio panics if it gets none, so one is tried first.
    drop(std::thread::Builder::new().spawn(|| ())?.join());
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(1)
        .thread_name("async drivers")
        .thread_stack_size(thread_bytes())
        .enable_all();
    let built = catch_unwind(AssertUnwindSafe(|| builder.build()));
    let runtime = built.map_err(|panic| io::Error::other(panic_text(&*panic)))??;
    let app = app.clone();
    let serve = broken::inherited(move || serve(app, tasks, &runtime));
    let thread = std::thread::Builder::new().name("async functions".to_owned());
    thread.stack_size(thread_bytes()).spawn(serve).map(drop)
}

/// The loop of the thread: takes all messages, and then runs the functions that can go on.
fn serve(app: App, mut tasks: TaskSide, runtime: &Runtime) {
    halfmoon_crash::prepare_thread();
    let _context = runtime.enter();
    let (app, sender, waker) = (Rc::new(app), tasks.sender(), tasks.waker());
    let mut invocations = pin!(LocalSet::new());
    let mut mailboxes: BTreeMap<Slot, Arc<Mailbox>> = BTreeMap::new();
    let mut messages = Vec::new();

    // If the engine is gone, this loop ends, and with it only this thread. The thread that called `start`
    // also notices that the engine is gone, and ends the process.
    while tasks.receive(&mut messages).is_ok() {
        for (slot, message) in messages.drain(..) {
            if let Incoming::Invoke(invocation) = message {
                let port = Port::new(sender.for_slot(slot), Timer::Tokio);
                mailboxes.insert(slot, port.mailbox());
                drop(invocations.spawn_local(attempt(Rc::clone(&app), port, invocation)));
            } else if let Some(mailbox) = mailboxes.get(&slot) {
                mailbox.put(message);
            }
        }

        // This runs the functions that can go on. Its result says only whether any function is left.
        _ = invocations.as_mut().poll(&mut Context::from_waker(&waker));
    }
}

/// Runs one attempt of an invocation, and tells the engine how it has ended.
async fn attempt(app: Rc<App>, port: Port, invocation: Invocation) {
    let Invocation { function: name, instance, attempt, time_limit_ms, input } = invocation;
    let mailbox = port.mailbox();
    let mut ops = Ops::new(Link::new(AnyPort::Task(port)));
    ops.begin(instance, attempt, time_limit_ms);
    let function = app.find(&name);
    if let Some(function) = function {
        ops.declare(function);
    }

    let outcome = match function.map(|function| &function.handler) {
        Some(Handler::Async(handler)) => {
            let mut ctx = AsyncCtx { ops };
            let outcome = run(&**handler, &mut ctx, &input, &mailbox).await;
            ops = ctx.ops;
            outcome
        }
        Some(Handler::Blocking(_)) | None => {
            Some(Err(format!("this program has no async function {name:?}")))
        }
    };
    drop(input);

    // If the engine has given the invocation up, there is no result, and none is needed.
    let outcome = outcome.unwrap_or_else(|| {
        ops.link.end();
        Ok(Ok(Vec::new()))
    });
    // This fails only if the engine is gone, and then this process is about to end anyway.
    conclude(&mut ops, outcome).await.ok();
}

/// Runs a function. Returns `None` if the engine has given it up.
async fn run(
    handler: &dyn AsyncHandler,
    ctx: &mut AsyncCtx,
    input: &[u8],
    mailbox: &Mailbox,
) -> Option<RunOutcome> {
    let mut invocation = handler.run(ctx, input);
    poll_fn(|context| {
        if mailbox.poll_given_up(context) {
            return Poll::Ready(None);
        }
        match catch_unwind(AssertUnwindSafe(|| invocation.as_mut().poll(context))) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(returned)) => Poll::Ready(Some(Ok(returned))),
            Err(panic) => Poll::Ready(Some(Err(panic_text(&*panic)))),
        }
    })
    .await
}

/// Runs an async function on a thread that has nothing else to do. Gives `ops` back.
pub(crate) fn run_alone(handler: &dyn AsyncHandler, ops: Ops, input: &[u8]) -> (Ops, RunOutcome) {
    let mut ctx = AsyncCtx { ops };
    let outcome = match Builder::new_current_thread()
        .thread_stack_size(thread_bytes())
        .enable_all()
        .build()
    {
        Ok(runtime) => {
            let invocation = pin!(handler.run(&mut ctx, input));
            let run = || LocalSet::new().block_on(&runtime, invocation);
            catch_unwind(AssertUnwindSafe(run)).map_err(|panic| panic_text(&*panic))
        }
        Err(error) => Err(format!("there is no runtime for async functions: {error}")),
    };
    (ctx.ops, outcome)
}
