//! The middle floor: the work on tables and deployments that belongs to no call.

pub mod data;
pub(crate) mod external;
pub(crate) mod releasing;
pub(crate) mod scans;
pub(crate) mod switching;
pub(crate) mod table_keys;
pub(crate) mod walls;

use std::rc::Rc;

use crate::base::Base;
use data::Data;
use scans::Scans;

/// How often scans and snapshots give up what they no longer need, in ns.
const TIDY_EVERY_NS: u64 = 250_000_000;

/// Tidies scans and snapshots for as long as the engine lives.
pub(crate) async fn tidy(base: Rc<Base>, scans: Rc<Scans>, data: Rc<Data>) {
    loop {
        base.executor.sleep(TIDY_EVERY_NS).await;
        scans.tidy(&base);
        data.snapshots.tidy(&base);
    }
}
