//! Answers to callers whose invocation this engine leaves unfinished.
//!
//! Whatever happens to a request, its caller gets an answer:
//!
//! - A request waits in the queue of commands until the engine's thread takes it. Once that thread has ended,
//!   [`Commands::close`](crate::command::Commands::close) refuses the request, and all that come later.
//! - For a request that was taken, the root holds the channel to the caller. The root answers when it ends,
//!   is parked or is given up. When an engine ends, [`dismiss`] answers for its unfinished roots. If a
//!   [`Root`] is dropped with callers that have no answer, its `Drop` answers them.
//! - A request with another input under the same key is judged again when the log says which request the key
//!   belongs to, and when the root ends.
//! - If the invocation takes longer than the caller wants to wait, the gateway says that it goes on.

use super::Root;
use super::attempts::has_init;
use crate::base::Base;
use crate::calls::Calls;
use crate::calls::messages::Invoked;

/// Answers all callers that wait for a root here, because this engine ends for the reason `why`.
pub(crate) fn dismiss(calls: &Calls, why: &str) {
    let roots = std::mem::take(&mut *calls.roots.borrow_mut());
    for root in roots.into_values() {
        root.tree.prune();
        root.answer(&answer_when_leaving(&calls.base, &root, why));
        for (_, reply) in root.other_inputs.take() {
            let why = format!("{why}, and has not begun the invocation");
            reply.send(Invoked::Unavailable(why)).ok();
        }
    }
}

/// The answer to the callers of a root that this engine leaves unfinished, for the reason `why`.
pub(super) fn answer_when_leaving(base: &Base, root: &Root, why: &str) -> Invoked {
    if has_init(base, root) {
        let next = "at another engine, or here when it is started again";
        return Invoked::Unsure(format!("{why}; the invocation goes on {next}"));
    }
    if root.tree.is_settled() && !root.tree.has_unlogged_effects() {
        return Invoked::Unavailable(format!("{why}, and the invocation has had no effect"));
    }
    Invoked::Unsure(format!("{why}; the invocation may have had effects, and may go on"))
}

impl Drop for Root {
    fn drop(&mut self) {
        if !self.waiters.borrow().is_empty() {
            let why = "this engine no longer runs the invocation; another one may go on with it";
            self.answer(&Invoked::Unsure(why.to_owned()));
        }
    }
}
