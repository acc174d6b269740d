//! A sender of webhooks. It delivers an event until it gets 200, and to two engines at once.

use std::time::Instant;

use anyhow::Context as _;

use crate::chaos::programs::client::KEY_LASTS;
use crate::chaos::stage::Stage;
use crate::gateways::Gateways;

/// What a real event shows.
pub(super) const SIGNATURE: &str = "signed by the provider";

/// Tells a shop that an order is paid. Somebody sends the same event without a signature
/// at the same time. Returns how many calls have taken the event, if its key cannot have expired meanwhile.
pub(super) fn deliver(
    stage: &Stage,
    gateways: &Gateways,
    namespace: &str,
    order: &str,
) -> anyhow::Result<Option<u64>> {
    let path = format!("/v1/webhooks/{namespace}.paid");
    let send = |signature| {
        let reply =
            gateways.post(&path, &[("x-event-id", order), ("x-signature", signature)], order)?;
        if signature == SIGNATURE
            && (400..500).contains(&reply.status.as_u16())
            && reply.status != 429
        {
            stage.note_wrong(format!("the real event of {order} is refused: {reply:?}"));
        }
        anyhow::ensure!(reply.status == 200, "the answer is {reply:?}");
        Ok(serde_json::from_slice::<u64>(&reply.body)?)
    };

    let (began, mut is_first) = (Instant::now(), true);
    let calls = stage.insist(|| {
        std::thread::scope(|scope| {
            // Three requests in each try could leave the same one of three engines to the forger.
            if std::mem::take(&mut is_first) {
                scope.spawn(|| send("forged").ok());
            }
            let other = scope.spawn(|| send(SIGNATURE).ok());
            let (own, other) = (send(SIGNATURE), other.join().ok().flatten());
            other.max(own.as_ref().ok().copied()).map_or(own, Ok)
        })
    });
    let calls = calls.with_context(|| format!("the event of {order} is not taken"))?;
    Ok((began.elapsed() < KEY_LASTS).then_some(calls))
}
