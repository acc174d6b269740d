//! The problems that the metadata store has or shows, for the status.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use halfmoon_meta::{MetaStore, health, node_info};

/// The store is asked at most this often, because each look writes to it.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// How long a look waits for the members of the store. One that hangs is named by the next status.
const MEMBERS_WITHIN: Duration = Duration::from_secs(5);

/// Looks at the metadata store of one cluster.
pub(super) struct Metadata {
    store: Arc<dyn MetaStore>,
    cluster: u128,
    last: Mutex<LastLook>,
    /// Locked while a look is under way.
    looking: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct LastLook {
    began: Option<Instant>,
    problems: Vec<String>,
    of_members: Vec<String>,
}

impl Metadata {
    pub(super) fn new(store: Arc<dyn MetaStore>, cluster: u128) -> Arc<Self> {
        Arc::new(Self { store, cluster, last: Mutex::default(), looking: Arc::default() })
    }

    /// Lists the problems. If the store takes longer than `within`, they are those of the look before.
    pub(super) async fn problems(self: &Arc<Self>, within: Duration) -> Vec<String> {
        let mut look_at_members = None;
        if let Ok(looking) = Arc::clone(&self.looking).try_lock_owned()
            && self.begin_look()
        {
            let this = Arc::clone(self);
            tokio::task::spawn_blocking(move || {
                // The status names a store that does not answer anyway, because no other engine is found.
                let mut problems = health::problems(&*this.store, this.cluster).unwrap_or_default();
                problems.extend(node_info::problems_of_hosts(&*this.store).unwrap_or_default());
                this.last().problems = problems;
                drop(looking);
            });
            let this = Arc::clone(self);
            look_at_members = Some(tokio::task::spawn_blocking(move || {
                let problems = health::problems_of_members(&*this.store, MEMBERS_WITHIN);
                this.last().of_members = problems;
            }));
        }

        let looks = async {
            drop(self.looking.lock().await);
            look_at_members?.await.ok()
        };
        tokio::time::timeout(within, looks).await.ok();
        let last = self.last();
        [&last.problems[..], &last.of_members].concat()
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
