//! Wakes a task on time. Tokio's timer is up to a millisecond late, and a processor needs time to wake up.
//! So a timer of the kernel rings a little early, and the task yields to the others for the rest of the time.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use rustix::time::{timerfd_create, timerfd_settime};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::yield_now;
use tokio::time::Instant;

/// The timer rings at most this early. Nodes on the same machine need the processor, too.
const LEAD_MAX: Duration = Duration::from_micros(500);
/// After a ring in time, the next one is this much later. After a late one, it is nine times as much earlier.
/// So nine in ten are in time.
const LEAD_STEP: Duration = Duration::from_micros(4);

pub(super) struct Alarm {
    timer: AsyncFd<OwnedFd>,
    lead: Duration,
}

impl Alarm {
    #[expect(
        deprecated,
        reason = "it is sound for a descriptor that it owns, and its successor is unsafe"
    )]
    pub(super) fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        Ok(Self { timer: AsyncFd::with_interest(timer, Interest::READABLE)?, lead: LEAD_MAX })
    }

    /// Calls `prepare` shortly before the time. The tasks that it starts get a turn before that time, too.
    pub(super) async fn wait_until(
        &mut self,
        due: Instant,
        prepare: impl FnOnce(),
    ) -> io::Result<()> {
        let sleep = due.saturating_duration_since(Instant::now()).saturating_sub(self.lead);
        if !sleep.is_zero() {
            self.sleep(sleep).await?;
        }
        prepare();
        if Instant::now() < due {
            yield_now().await;
        }

        self.lead = match Instant::now() <= due {
            true => self.lead.saturating_sub(LEAD_STEP),
            false => LEAD_MAX.min(self.lead + 9 * LEAD_STEP),
        };
        while Instant::now() < due {
            yield_now().await;
        }
        Ok(())
    }

    async fn sleep(&self, time: Duration) -> io::Result<()> {
        let it_value = Timespec::try_from(time).map_err(io::Error::other)?;
        let once = Itimerspec { it_value, it_interval: Timespec::default() };
        // This also forgets the last ring, so the timer is never read.
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
        self.timer.readable().await?.clear_ready();
        Ok(())
    }
}
