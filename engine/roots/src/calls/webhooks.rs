//! Webhooks: functions whose input is an HTTP request, and whose result is its answer.
//!
//! Anybody may send a request to a public webhook, with any idempotency key. Only the function can tell
//! whether the request is forged. These rules keep such a request from taking the key of a real one:
//!
//! - K1. A function *declines* a request if it fails, or answers with a status of 400 or more, before its
//!   first operation. A secret and the time do not count as operations. Nothing is logged of such a root.
//! - K2. A request joins a root only once the log has the Init of the run that this engine attempts. Until
//!   then, the root may be declined for headers that the request does not have. The Init of another engine's
//!   run does not prevent that.
//! - K3. An answer of 429 or 5xx asks the sender to deliver the event again. So it frees the key, unless the
//!   call may have changed something. If nothing is logged of the root, it is declined.
//! - K4. Each delivery of a request without a key is a new call. So once such a call may have had an effect,
//!   the gateway answers with 202 in place of any error. Nobody gets that error, so it is listed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_channel::webhook;
use halfmoon_host::ids;
use halfmoon_registry::WebhookSpec;
use halfmoon_wire::{FunctionName, SeqNum};

use crate::base::{Base, tail_lease};
use crate::calls::Calls;
use crate::calls::messages::Invoke;
use crate::calls::roots::Root;

const SECOND_NS: u64 = 1_000_000_000;

/// The answer to [`Command::FindWebhook`](crate::command::Command::FindWebhook).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Found {
    /// The request may go on.
    Webhook(Box<WebhookSpec>),
    /// There is no such webhook, or none for this caller.
    Nothing,
    /// The webhook gets more requests without a token than it takes.
    TooMany,
    /// The engine cannot tell now.
    Unavailable,
}

/// For each public webhook, the time at which it has made up for its requests so far, in ns.
#[derive(Default)]
pub(crate) struct Rates(RefCell<BTreeMap<FunctionName, u64>>);

impl Rates {
    /// Counts a request, unless it is one too many. The requests of a whole second may come at once.
    fn admit(&self, function: &FunctionName, per_s: u32, now_ns: u64) -> bool {
        let mut all = self.0.borrow_mut();
        if !all.contains_key(function) {
            // An entry of the past changes nothing, and its webhook may be gone.
            all.retain(|_, made_up_ns| *made_up_ns > now_ns);
        }

        let made_up_ns = all.entry(function.clone()).or_default();
        let next_ns = now_ns.max(*made_up_ns) + SECOND_NS / u64::from(per_s.max(1));
        let is_admitted = next_ns <= now_ns + SECOND_NS;
        if is_admitted {
            *made_up_ns = next_ns;
        }
        is_admitted
    }
}

/// Finds the webhook for a request. The function then sees all that was acknowledged before, because senders
/// of webhooks pass no cursors.
pub(crate) async fn find(calls: &Rc<Calls>, function: &FunctionName, has_right: bool) -> Found {
    let deployed =
        || calls.base.registry.borrow().function(function, SeqNum::MAX)?.spec.webhook.clone();
    if let Some(per_s) = deployed().and_then(|webhook| webhook.public_per_s)
        && !has_right
        && !calls.webhook_rates.admit(function, per_s, calls.base.now_ns())
    {
        return Found::TooMany;
    }

    // Anybody can send such requests. So their tasks must not pile up while the log is away.
    let until_ns = calls.base.now_ns() + 5 * SECOND_NS;
    if !calls.base.lease.is_recent(calls.base.now_ns())
        || !matches!(
            calls.base.executor.timeout_at(until_ns, tail_lease::renew(&calls.base)).await,
            Ok(Ok(()))
        )
    {
        return Found::Unavailable;
    }
    let allowed = deployed().filter(|webhook| has_right || webhook.public_per_s.is_some());
    allowed.map_or(Found::Nothing, Found::Webhook)
}

/// Whether the sender of a root's request is not told of its error (K4).
pub(crate) fn hides_error(base: &Base, root: &Root) -> bool {
    let is_webhook = |name| {
        let registry = base.registry.borrow();
        registry.function(name, SeqNum::MAX).is_some_and(|function| function.spec.webhook.is_some())
    };
    !root.may_have_key()
        && root.may_have_effects()
        && root.function.borrow().as_ref().is_some_and(is_webhook)
}

/// The fingerprint of a request's input. That of a webhook leaves out the headers, because a sender signs
/// each delivery of an event anew. The seed still tells the runs of two deliveries apart.
pub(crate) fn fingerprint(invoke: &Invoke) -> u128 {
    match invoke.webhook.as_ref().and_then(|_| webhook::parts(&invoke.input)) {
        Some([first_line, _, body]) => ids::fingerprint(&[first_line, body].concat()),
        None => ids::fingerprint(&invoke.input),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_webhook_takes_its_rate_and_saves_up_for_one_second_at_most() {
        let rates = Rates::default();
        let admitted = |name, now_ns| {
            let function = FunctionName::new("shop", name).unwrap();
            (0..100).filter(|_| rates.admit(&function, 10, now_ns)).count()
        };
        assert_eq!([admitted("a", 0), admitted("b", 0), admitted("a", 0)], [10, 10, 0]);
        assert_eq!([admitted("a", SECOND_NS / 2), admitted("a", 60 * SECOND_NS)], [5, 10]);

        assert_eq!(admitted("c", 60 * SECOND_NS), 10);
        assert_eq!(rates.0.borrow().len(), 2, "b is forgotten");
    }
}
