//! How fast each member answers. The order in which members are asked follows from that, and so do all time
//! limits. A fixed limit would never be met by a disk or link that is slower than that.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use halfmoon_wire::NodeId;

use crate::core::{Core, PendingAnswer};
use crate::requests::{LaneLost, Reply};

/// The least time that a member gets for a read before another one is asked as well, in ns.
const ASK_ANOTHER_MIN_NS: u64 = 50_000_000;

/// A member that was not timed for this long gets a copy of the next read, in ns. Otherwise, a member that
/// was slow once would never be asked again.
const TIME_AGAIN_NS: u64 = 2_000_000_000;

/// An answer that takes this long is *slow*, and extends the time limits, in ns.
const SLOW_NS: u64 = 200_000_000;

/// A slow answer counts as taking at most this long, in ns.
const SLOW_MAX_NS: u64 = 300_000_000_000;

/// The least time for which a slow answer is remembered, in ns. A very slow one is remembered for longer, so
/// that it outlasts the limits that it has extended.
const SLOW_REMEMBERED_NS: u64 = 60_000_000_000;

/// Time limits grow by this many slow answers. No operation needs more answers one after another.
const SLOW_ANSWERS: u64 = 4;

/// What a client knows of a member's speed.
#[derive(Default)]
pub(crate) struct Pace {
    /// The usual time of a read, in ns. 0 until one was timed.
    usual_ns: u64,
    /// When the last timed read was answered. `None` before the first one.
    timed_at_ns: Option<u64>,
    /// The read that is being timed. Only one at a time is, so that the others cost nothing.
    timed: Option<Sent>,
    /// The oldest slow request for which no task waits any more.
    overdue: Option<Sent>,
    /// The time of the slowest recent answer, in ns.
    slowest_ns: u64,
    /// When that answer is forgotten.
    slowest_until_ns: u64,
}

/// A request without an answer.
#[derive(Clone, Copy)]
struct Sent {
    token: u64,
    at_ns: u64,
}

/// A future of a member's answer. If the answer is slow, that is noted in the member's [`Pace`], even if the
/// future is dropped before.
pub(super) struct Asked {
    core: Rc<Core>,
    node: NodeId,
    sent: Sent,
    answer: PendingAnswer,
    /// Whether the answer has come, or the lane has ended.
    is_over: bool,
}

impl Pace {
    /// How long the next read will probably take, in ns. This grows while the member is silent.
    pub(super) fn expected_ns(&self, now_ns: u64) -> u64 {
        self.usual_ns.max(self.timed.map_or(0, |sent| now_ns.saturating_sub(sent.at_ns)))
    }

    /// How long the oldest request has waited that is known to have no answer, in ns.
    pub(crate) fn waited_ns(&self, now_ns: u64) -> u64 {
        let sent = self.timed.iter().chain(&self.overdue);
        sent.map(|sent| now_ns.saturating_sub(sent.at_ns)).max().unwrap_or(0)
    }

    /// How long the member gets for a read before another one is asked as well, in ns.
    pub(super) fn ask_another_after_ns(&self) -> u64 {
        ASK_ANOTHER_MIN_NS.max(2 * self.usual_ns)
    }

    /// The time that is added to the limits of this member, in ns.
    pub(super) const fn extra_ns(&self, now_ns: u64) -> u64 {
        if now_ns < self.slowest_until_ns { SLOW_ANSWERS * self.slowest_ns } else { 0 }
    }

    /// Whether the usual time of a read is out of date.
    pub(super) fn must_time_again(&self, now_ns: u64) -> bool {
        let is_old = |at_ns: u64| now_ns.saturating_sub(at_ns) >= TIME_AGAIN_NS;
        self.timed.is_none() && self.timed_at_ns.is_some_and(is_old)
    }

    /// Times a read, unless another one is being timed.
    pub(super) fn time(&mut self, read: &Asked) {
        self.timed.get_or_insert(read.sent);
    }

    /// Notes that the request with this token is answered.
    pub(crate) fn note_answer(&mut self, token: u64, now_ns: u64) {
        if let Some(sent) = self.timed.take_if(|sent| sent.token == token) {
            // A quick answer shows what the member can do. A slow one may be an exception.
            let took_ns = now_ns.saturating_sub(sent.at_ns);
            let smoothed_ns = (3 * self.usual_ns + took_ns) / 4;
            let is_first = self.timed_at_ns.replace(now_ns).is_none();
            self.usual_ns = if is_first { took_ns } else { smoothed_ns.min(took_ns) };
        }
        if let Some(sent) = self.overdue.take_if(|sent| sent.token == token) {
            self.note_slow(now_ns.saturating_sub(sent.at_ns), now_ns);
        }
    }

    /// Notes that the lane is down, so no request will be answered.
    pub(crate) const fn note_lane_lost(&mut self) {
        (self.timed, self.overdue) = (None, None);
    }

    /// Notes that an answer has taken at least this long.
    pub(super) fn note_slow(&mut self, took_ns: u64, now_ns: u64) {
        let took_ns = took_ns.min(SLOW_MAX_NS);
        if SLOW_ANSWERS * took_ns >= self.extra_ns(now_ns) {
            self.slowest_ns = took_ns;
            self.slowest_until_ns = now_ns + SLOW_REMEMBERED_NS + 2 * SLOW_ANSWERS * took_ns;
        }
    }
}

impl Core {
    /// Calls `visit` with the pace of a member. `None` if the node is no member.
    pub(crate) fn with_pace<T>(
        &self,
        node: NodeId,
        visit: impl FnOnce(&mut Pace) -> T,
    ) -> Option<T> {
        self.outboxes.borrow_mut().member(node).map(|member| visit(&mut member.pace))
    }
}

impl Asked {
    /// Wraps the answer to a request that was just sent to a member.
    pub(super) fn new(core: &Rc<Core>, node: NodeId, answer: PendingAnswer) -> Self {
        let sent = Sent { token: answer.token(), at_ns: core.executor.now_ns() };
        Self { core: core.clone(), node, sent, answer, is_over: false }
    }

    /// How long ago the request was sent, in ns.
    pub(super) fn waited_ns(&self) -> u64 {
        self.core.executor.now_ns().saturating_sub(self.sent.at_ns)
    }
}

impl Future for Asked {
    type Output = Result<Reply, LaneLost>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = std::task::ready!(Pin::new(&mut self.answer).poll(context));
        self.is_over = true;

        let (took_ns, now_ns) = (self.waited_ns(), self.core.executor.now_ns());
        if answer.is_ok() && took_ns >= SLOW_NS {
            self.core.with_pace(self.node, |pace| pace.note_slow(took_ns, now_ns));
        }
        Poll::Ready(answer)
    }
}

impl Drop for Asked {
    fn drop(&mut self) {
        if self.is_over || self.waited_ns() < SLOW_NS || !self.answer.is_open() {
            return;
        }
        self.core.with_pace(self.node, |pace| {
            if pace.overdue.is_none_or(|other| self.sent.at_ns < other.at_ns) {
                pace.overdue = Some(self.sent);
            }
        });
    }
}
