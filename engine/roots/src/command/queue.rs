//! The queue by which commands reach the engine's thread.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crossbeam_queue::ArrayQueue;
use halfmoon_host::budget::Charge;
use halfmoon_transport::TrafficGauge;

use super::{Command, Invoked};

/// The most commands that may wait for the engine's thread. Beyond that, the gateway refuses requests with
/// status 503.
pub const COMMANDS_MAX: usize = 8 * 1024;
/// New calls leave the rest of the queue to other commands, so that an operator gets in.
const CALLS_MAX: usize = COMMANDS_MAX - 1024;

/// The queue of commands from the gateway's threads to the engine's thread.
pub struct Commands {
    /// Each command, with the memory that it takes until the engine's thread has it.
    queue: ArrayQueue<(Command, Charge)>,
    /// Wakes the engine's thread.
    wake: Box<dyn Fn() + Send + Sync>,
    /// Whether functions can be run.
    ready: AtomicBool,
    /// Whether the engine has seen the end of the log since it last started.
    caught_up: AtomicBool,
    /// Why the engine's thread takes no more commands.
    closed: OnceLock<&'static str>,
    /// What the engine's thread updates in its turns.
    gauge: OnceLock<Arc<TrafficGauge>>,
}

impl Commands {
    /// Makes an empty queue. `wake` wakes the engine's thread.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            queue: ArrayQueue::new(COMMANDS_MAX),
            wake: Box::new(wake),
            ready: AtomicBool::new(false),
            caught_up: AtomicBool::new(false),
            closed: OnceLock::new(),
            gauge: OnceLock::new(),
        })
    }

    /// Hands a command over, or gives it back if the queue is full. After [`close`](Self::close), commands
    /// are refused at once.
    pub fn push(&self, command: Command) -> Result<(), Command> {
        self.push_charged(command, Charge::default())
    }

    /// Like [`push`](Self::push). The charge ends when the engine's thread takes the command.
    pub fn push_charged(&self, command: Command, charge: Charge) -> Result<(), Command> {
        if matches!(command, Command::Invoke(..) | Command::FindWebhook(..))
            && self.queue.len() >= CALLS_MAX
        {
            return Err(command);
        }
        self.queue.push((command, charge)).map_err(|(command, _)| command)?;
        // The queue may be closed at the same moment. The two fences make sure that this call sees that it is
        // closed, or that `close` sees the command.
        fence(Ordering::SeqCst);
        match self.closed.get() {
            Some(why) => self.refuse(why),
            None => (self.wake)(),
        }
        Ok(())
    }

    /// Refuses all waiting commands at once, and every later one. Call this when the engine's thread takes no
    /// more commands.
    pub fn close(&self, why: &'static str) {
        self.closed.set(why).ok();
        fence(Ordering::SeqCst);
        self.refuse(why);
    }

    /// Refuses all commands in the queue.
    fn refuse(&self, why: &str) {
        while let Some(command) = self.pop() {
            // The reply channel of any other command is dropped. This tells the gateway that there is no
            // answer.
            if let Command::Invoke(_, reply) = command {
                let why = format!("{why}, and has not begun the invocation");
                reply.send(Invoked::Unavailable(why)).ok();
            }
        }
    }

    /// Takes the oldest command.
    #[must_use]
    pub fn pop(&self) -> Option<Command> {
        self.queue.pop().map(|(command, _)| command)
    }

    /// Whether functions can be run. They can once the engine has seen the log up to its tail.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// Takes the progress of the engine's thread from this gauge.
    pub fn watch(&self, gauge: Arc<TrafficGauge>) {
        self.gauge.set(gauge).ok();
    }

    /// For how long the engine's thread has had no turn.
    #[must_use]
    pub fn silent_for(&self, now: Instant) -> Duration {
        self.gauge.get().and_then(|gauge| gauge.silent_for(now)).unwrap_or_default()
    }

    /// Notes whether functions can be run.
    pub fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Ordering::Release);
    }

    /// Whether the engine has seen the end of the log since it last started. Before that, it does not know
    /// which functions, tables and invocations there are.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.caught_up.load(Ordering::Acquire)
    }

    /// Notes whether the engine has seen the end of the log.
    pub fn set_caught_up(&self, caught_up: bool) {
        self.caught_up.store(caught_up, Ordering::Release);
    }
}

impl fmt::Debug for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Commands").field("waiting", &self.queue.len()).finish_non_exhaustive()
    }
}
