//! A reader of a feed. It runs on the client's thread, and its events wait for the program.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use halfmoon_api::feeds::{ChangesQuery, Event};
use halfmoon_api::{Client, Error};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

/// The most events that wait for the program. Each has a megabyte at most. Further ones stay at the engine.
const WAITING_MAX: usize = 16;
/// The pause after an error that the program gets.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);

/// Dropping this ends the reader.
pub(crate) struct Feed {
    events: Mutex<mpsc::Receiver<Result<Event, Error>>>,
    /// Counts the events that wait.
    descriptor: Arc<OwnedFd>,
    task: AbortHandle,
    process: u32,
}

impl Feed {
    /// A reader that begins now has done so when this returns: its first event waits, or its first error.
    pub(crate) fn start(
        (client, runtime): (Arc<Client>, &Handle),
        table: String,
        query: ChangesQuery,
    ) -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK | EventfdFlags::SEMAPHORE;
        let descriptor = Arc::new(eventfd(0, flags)?);
        let ((sender, events), counter) = (mpsc::channel(WAITING_MAX), Arc::clone(&descriptor));
        let begins_now = query.after.is_none() && query.snapshot != Some(true);
        let task = runtime.spawn(async move {
            let mut feed = client.changes(&table, query);
            while let Ok(place) = sender.reserve().await {
                let event = feed.next().await;
                let has_failed = event.is_err();
                place.send(event);
                // The counter is far from its limit.
                rustix::io::write(&*counter, &1_u64.to_ne_bytes()).ok();
                if has_failed {
                    tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                }
            }
        });

        if begins_now {
            // The reader gives an error if no engine sends anything for a minute. So this wait ends.
            let mut ready = [PollFd::new(&*descriptor, PollFlags::IN)];
            rustix::io::retry_on_intr(|| poll(&mut ready, None)).inspect_err(|_| task.abort())?;
        }
        Ok(Self {
            events: events.into(),
            descriptor,
            task: task.abort_handle(),
            process: std::process::id(),
        })
    }

    /// Whether this process has the client's thread. A child after a fork does not.
    pub(crate) fn is_here(&self) -> bool {
        self.process == std::process::id()
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }

    /// Takes the oldest event. If none waits, this waits for at most `within`, or until a signal comes.
    pub(crate) fn take(&self, within: Duration) -> Option<Result<Event, Error>> {
        let count_down = || rustix::io::read(&*self.descriptor, &mut [0; 8]);
        if count_down().is_err() {
            let within = Timespec::try_from(within).ok();
            poll(&mut [PollFd::new(&*self.descriptor, PollFlags::IN)], within.as_ref()).ok()?;
            count_down().ok()?;
        }
        self.events.lock().unwrap_or_else(PoisonError::into_inner).try_recv().ok()
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.task.abort();
    }
}
