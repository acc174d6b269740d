//! The tail lease: a root starts only if this engine has recently seen the *tail*, the end of the log.
//!
//! An engine that is cut off from the sequencer gets no new records. To the engine, this looks like a log
//! that does not grow. So it asks the sequencer for the tail again and again. The sequencer answers only
//! after a quorum of storage nodes has confirmed that it still is the active one. Once the engine has applied
//! the log up to that tail, it knows everything that was committed before it asked. From the time of this
//! question, the lease lasts for [`TAIL_LEASE_NS`]. When the lease is over, roots wait for the next answer.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, WeakShared};
use halfmoon_client::LogError;
use halfmoon_host::sync::give_way;
use halfmoon_protocol::Stop;
use halfmoon_wire::limits::CLOCK_WRONG_NS;

use crate::base::Base;
use crate::base::ops::Halt;

/// How long the lease lasts, in ns. So a root with `Consistency::Sequential` sees all that was committed at
/// least this long before it began.
pub const TAIL_LEASE_NS: u64 = 1_000_000_000;
/// The time from one question to the next, in ns. If the answer takes longer, the next question follows it at
/// once.
const ASK_EVERY_NS: u64 = TAIL_LEASE_NS / 4;

/// How long an engine counts as ready after it last renewed its lease, in ns. This is longer than the lease.
/// If the lease has only just ended, there is probably no sequencer, so requests would wait at any other
/// engine, too. But an engine that cannot reach the sequencer for this long is evicted, so requests should
/// then go to other engines.
const READY_NS: u64 = 2 * TAIL_LEASE_NS;

/// A question for the end of the log, with the wait until that is applied.
type Question = LocalBoxFuture<'static, Result<(), LogError>>;

/// The tail lease of an engine.
#[derive(Default)]
pub struct TailLease {
    /// The question that is about to be sent. It serves all who come until then.
    next: Cell<Option<WeakShared<Question>>>,
    /// When the present lease began, in ns of the engine's own clock. That is when the engine asked for the
    /// latest tail that it has reached.
    asked_ns: Cell<Option<u64>>,
    /// When the lease was last renewed, in ns. A slow answer delays roots, but the engine stays ready.
    renewed_ns: Cell<Option<u64>>,
    /// How far the engine's clock was at least ahead of the time that came with a recent tail, in ns. A
    /// negative number: it was behind.
    pub(crate) clock_ahead_ns: Cell<i64>,
    /// When this engine has last heard that the time of the log was set back, in ns of its own clock.
    pub(crate) set_back_ns: Cell<Option<u64>>,
}

impl TailLease {
    /// Whether roots may start.
    #[must_use]
    pub fn is_fresh(&self, now_ns: u64) -> bool {
        self.asked_ns.get().is_some_and(|asked_ns| now_ns.saturating_sub(asked_ns) <= TAIL_LEASE_NS)
    }

    /// Whether requests should be sent here rather than to another engine.
    #[must_use]
    pub fn is_recent(&self, now_ns: u64) -> bool {
        self.renewed_ns
            .get()
            .is_some_and(|renewed_ns| now_ns.saturating_sub(renewed_ns) <= READY_NS)
    }

    /// Notes that the log is applied up to the tail that was asked for at `asked_ns`.
    fn renewed(&self, asked_ns: u64, now_ns: u64) {
        self.renewed_ns.set(Some(now_ns));
        self.asked_ns.set(self.asked_ns.get().max(Some(asked_ns)));
    }
}

impl Base {
    /// The time of the log, in ns since 1970. This engine's own clock stands in until a sequencer has told
    /// it.
    pub(crate) fn cluster_time_ns(&self) -> u64 {
        self.log.sequencer_time_ns().unwrap_or_else(|| (self.clock_ns)())
    }

    /// The same, as the sequencer tells it after this call.
    pub(crate) async fn fresh_time_ns(&self) -> Result<u64, Halt> {
        self.log.tail().await.map_err(|error| Stop::Ops(error.into()))?;
        Ok(self.cluster_time_ns())
    }
}

/// Waits until the log is applied up to the tail that it has now, which renews the lease.
pub(crate) async fn renew(base: &Rc<Base>) -> Result<(), LogError> {
    let next = base.lease.next.take().and_then(|next| next.upgrade());
    let question = next.unwrap_or_else(|| ask(Rc::clone(base)).boxed_local().shared());
    base.lease.next.set(question.downgrade());
    question.await
}

/// Renews the lease for all tasks of this turn.
async fn ask(base: Rc<Base>) -> Result<(), LogError> {
    give_way().await;
    if !halfmoon_wire::broken!(QuestionServesLaterCalls) {
        base.lease.next.take();
    }

    let asked_ns = base.now_ns();
    base.log.catch_up().await?;
    base.know_deployments().await?;
    base.lease.renewed(asked_ns, base.now_ns());
    Ok(())
}

/// Renews the lease for as long as the log is used.
pub(crate) async fn run(base: Rc<Base>) {
    let mut last_time_ns = 0;
    loop {
        let next_ns = base.now_ns().saturating_add(ASK_EVERY_NS);
        let before_ns = (base.clock_ns)();
        if renew(&base).await.is_err() {
            return;
        }
        // The sequencer has told a time between the question and now.
        if let Some(time_ns) = base.log.sequencer_time_ns() {
            let nearest_ns = time_ns.max(before_ns).min((base.clock_ns)());
            base.lease.clock_ahead_ns.set(nearest_ns.wrapping_sub(time_ns).cast_signed());
            if std::mem::replace(&mut last_time_ns, time_ns).saturating_sub(time_ns)
                > CLOCK_WRONG_NS
            {
                base.lease.set_back_ns.set(Some(base.now_ns()));
            }
        }
        base.caught_up.set(true);
        base.executor.sleep_until(next_ns).await;
    }
}
