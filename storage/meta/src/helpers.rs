//! Threads for calls that may hang. They are kept, because a node calls its store several times a second, and
//! because its host may refuse a new thread.

use std::sync::mpsc::{SendError, Sender, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The most threads that are kept while they have nothing to do.
const IDLE_MAX: usize = 4;

type Job = Box<dyn FnOnce() + Send>;

/// The threads that wait for a job.
static IDLE: Mutex<Vec<Sender<Job>>> = Mutex::new(Vec::new());

fn idle() -> MutexGuard<'static, Vec<Sender<Job>>> {
    IDLE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Begins a job on another thread. Gives it back if there is none.
pub(crate) fn begin(job: Job) -> Result<(), Job> {
    let helper = idle().pop().or_else(start);
    match helper {
        Some(helper) => helper.send(job).map_err(|SendError(job)| job),
        None => Err(job),
    }
}

fn start() -> Option<Sender<Job>> {
    let (sender, jobs) = channel::<Job>();
    let own = sender.clone();
    let serve = move || {
        for job in &jobs {
            job();
            let mut idle = idle();
            if idle.len() >= IDLE_MAX {
                return;
            }
            idle.push(own.clone());
        }
    };
    std::thread::Builder::new().name("metadata".into()).spawn(serve).ok().map(|_| sender)
}
