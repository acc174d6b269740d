//! Lists the keys of the wait table.

use halfmoon_client::RangePage;
pub(super) use halfmoon_wire::scan::end_of;
use halfmoon_wire::wait;

use crate::base::ops::OpsError;
use crate::calls::Calls;

/// Lists the first keys from `from` on and before `end`, as they are when this returns. `from` is before
/// `end`.
pub(crate) async fn list(calls: &Calls, from: &[u8], end: &[u8]) -> Result<RangePage, OpsError> {
    calls.sleepers.keys.list(&calls.base, wait::TABLE, from..end).await
}

/// Lists like [`list`], and tries again until the state store answers.
pub(super) async fn list_patiently(calls: &Calls, from: &[u8], end: &[u8]) -> RangePage {
    let mut tries = 0;
    loop {
        match list(calls, from, end).await {
            Ok(page) => return page,
            Err(error) => tracing::info!(tries, %error, "suspended calls cannot be listed now"),
        }
        tries += 1;
        calls.base.executor.sleep(calls.base.backoff_ns(tries)).await;
    }
}
