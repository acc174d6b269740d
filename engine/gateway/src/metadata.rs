//! The problems that the metadata store has or shows, for the status.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use halfmoon_meta::{MetaStore, health};

/// The store is asked at most this often, because each look writes to it.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Looks at the metadata store of one cluster.
pub(super) struct Metadata {
    store: Arc<dyn MetaStore>,
    cluster: u128,
    last: Mutex<LastLook>,
}

#[derive(Default)]
struct LastLook {
    began: Option<Instant>,
    problems: Vec<String>,
}

impl Metadata {
    pub(super) fn new(store: Arc<dyn MetaStore>, cluster: u128) -> Arc<Self> {
        Arc::new(Self { store, cluster, last: Mutex::default() })
    }

    /// Lists the problems. If the store takes longer than `within`, they are those of the look before.
    pub(super) async fn problems(self: &Arc<Self>, within: Duration) -> Vec<String> {
        if self.begin_look() {
            let this = Arc::clone(self);
            let look = tokio::task::spawn_blocking(move || {
                // The status names a store that does not answer anyway, because no other engine is found.
                let mut problems = health::problems(&*this.store, this.cluster).unwrap_or_default();
                problems.extend(health::problems_of_members(&*this.store, within / 2));
                this.last().problems = problems;
            });
            tokio::time::timeout(within, look).await.ok();
        }
        self.last().problems.clone()
    }

    /// Whether a look is due. If so, it counts as begun.
    fn begin_look(&self) -> bool {
        let mut last = self.last();
        let is_due = last.began.is_none_or(|began| began.elapsed() >= LOOK_EVERY);
        if is_due {
            last.began = Some(Instant::now());
        }
        is_due
    }

    fn last(&self) -> MutexGuard<'_, LastLook> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
