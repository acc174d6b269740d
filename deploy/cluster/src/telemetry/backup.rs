//! The metric that says when the cluster's newest backup began.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_meta::{MetaStore, backups};
use halfmoon_transport::metrics::print;

use crate::Polled;

/// How often the metadata store is asked.
const ASK_EVERY: Duration = Duration::from_secs(10);

/// The time in seconds since 1970, or 0 if there is no backup. `None` until the metadata store has answered.
pub(crate) struct BackupMetric(Polled<Option<u64>>);

impl BackupMetric {
    pub(crate) fn start(meta: Arc<dyn MetaStore>) -> io::Result<Self> {
        let read = move || backups::newest(&*meta).map(|began_s| Some(began_s.unwrap_or(0)));
        Polled::start(None, ASK_EVERY, read).map(Self)
    }

    pub(crate) fn to_prometheus(&self) -> String {
        let mut text = String::new();
        if let Some(began_s) = self.0.get() {
            let help = "When the newest whole backup began, in seconds since 1970; 0 if there has been none.";
            print(&mut text, "halfmoon_backup_timestamp_seconds", "gauge", help, began_s);
        }
        text
    }
}
