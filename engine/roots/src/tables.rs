//! The middle floor: the work on tables and deployments that belongs to no call.

pub mod data;
pub(crate) mod external;
pub mod feeds;
pub(crate) mod releasing;
pub(crate) mod scans;
pub(crate) mod switching;
pub(crate) mod table_keys;
pub(crate) mod walls;

use std::rc::Rc;

use crate::base::Base;
use data::Data;
use feeds::Feeds;
use scans::Scans;

/// How often scans, snapshots and feeds give up what they no longer need, in ns.
const TIDY_EVERY_NS: u64 = 250_000_000;

/// Tidies scans, snapshots and feeds for as long as the engine lives.
pub(crate) async fn tidy(base: Rc<Base>, scans: Rc<Scans>, data: Rc<Data>, feeds: Rc<Feeds>) {
    loop {
        base.executor.sleep(TIDY_EVERY_NS).await;
        scans.tidy(&base);
        data.snapshots.tidy(&base);
        feeds.tidy(&base);
    }
}
