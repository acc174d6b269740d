//! Finds sleepers by the time of their start. They have no index by that time, so each image has to be read.
//!
//! But a root is suspended after its start. So the latest suspensions include all sleepers that have begun
//! since the first of them. That usually answers a search for the newest, which the web page repeats.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use halfmoon_wire::InstanceId;
use halfmoon_wire::wait::{Due, State};

use super::show::{first_keys, list, read, wanted_queues};
use crate::base::ops::Halt;
use crate::calls::Calls;
use crate::calls::listing::{Search, passes};
use crate::calls::messages::{Filter, ListedRoot};

/// The most suspensions that an engine remembers. They take 320 KiB, and fill the longest list of a function
/// that has a third of all.
const LATEST_MAX: usize = 4096;
/// A search begins with this many more of them than its limit, for roots that are older, or awake again.
const SURPLUS: usize = 200;
/// The most other sleepers that a search reads. That takes about a second.
const SEARCHED_MAX: usize = 10_000;

/// The latest suspensions of the cluster, the oldest first, each with its time in ns since 1970.
#[derive(Default)]
pub(super) struct Latest(VecDeque<(Due, u64)>);

impl Latest {
    pub(super) fn note(&mut self, due: Due, at_ns: u64) {
        if self.0.len() == LATEST_MAX {
            self.0.pop_front();
        }
        self.0.push_back((due, at_ns));
    }
}

/// Tells the images apart. A key may have a call that is listed as failed, and a later one that sleeps.
fn image_of(due: &Due) -> (InstanceId, bool) {
    (due.root, due.queue.state == State::Failed)
}

/// Sleepers that pass a filter, among which are those that a search wants. The flag says that some of those
/// may be missing.
pub(crate) async fn search(
    calls: &Rc<Calls>,
    filter: &Filter,
    search: &Search,
) -> Result<(Vec<ListedRoot>, bool), Halt> {
    let wide = Filter { limit: SEARCHED_MAX, ..filter.clone() };
    if filter.ids.is_some() {
        let found = list(calls, &wide).await?;
        let is_partial = found.len() > SEARCHED_MAX;
        return Ok((found, is_partial));
    }

    let queues: BTreeSet<_> =
        State::ALL.into_iter().flat_map(|it| wanted_queues(&calls.base, filter, it)).collect();
    let (mut seen, mut latest, mut since_ns) = (BTreeSet::new(), Vec::new(), u64::MAX);
    // If there are few sleepers, most of the latest suspensions are of roots that have ended.
    let census = || queues.iter().map(|it| calls.sleepers.census.borrow().by_queue.of(it));
    if census().sum::<usize>() > filter.limit + SURPLUS {
        for (due, at_ns) in calls.sleepers.latest.borrow().0.iter().rev() {
            since_ns = *at_ns;
            latest.extend(
                (queues.contains(&due.queue) && seen.insert(image_of(due))).then_some(*due),
            );
            if latest.len() == filter.limit + SURPLUS {
                break;
            }
        }
    }

    let mut found = read(calls, &latest).await?;
    let is_sure = |root: &&ListedRoot| {
        let is_new = root.started_at_ms.is_some_and(|ms| ms > since_ns / 1_000_000);
        is_new && passes(filter, root) && search.includes(root.age_ms)
    };
    if search.newest_first && found.iter().filter(is_sure).count() > filter.limit {
        return Ok((found, false));
    }

    let mut others = first_keys(calls, &wide).await?;
    let is_partial = others.len() > SEARCHED_MAX;
    others.retain(|due| !seen.contains(&image_of(due)));
    found.extend(read(calls, &others).await?);
    Ok((found, is_partial))
}
