//! Deletes the markers that nobody watches, many in one record (V4 in the protocols, and K5).

use std::rc::Rc;

use futures_util::future::join_all;
use halfmoon_client::RangePage;
use halfmoon_protocol::{Stop, narrow, watch};
use halfmoon_wire::{broken, wait};

use super::keys::{end_of, list};
use super::pages::{Page, Topic};
use super::wakers::clear_marker;
use crate::base::Look;
use crate::base::ops::Halt;
use crate::calls::Calls;

/// How long a marker that is still there waits for its next sweep at the least, in ns.
const AGAIN_AFTER_NS: u64 = 50_000_000;

/// Sweeps these markers, which the page has just given out.
pub(super) fn begin(calls: &Rc<Calls>, page: &mut Page, markers: &[Vec<u8>], now_ns: u64) {
    if !markers.is_empty()
        && calls.base.executor.spawn(run(Rc::clone(calls), markers.to_vec())).is_err()
    {
        markers.iter().for_each(|marker| page.finish(marker, |_| now_ns + AGAIN_AFTER_NS));
    }
}

async fn run(calls: Rc<Calls>, mut markers: Vec<Vec<u8>>) {
    markers.sort_unstable();
    if let Err(stop) = sweep(&calls, &markers).await {
        tracing::info!(%stop, "the markers of watched objects are not deleted yet");
    }
    let (base, mut pages) = (&calls.base, calls.sleepers.pages.borrow_mut());
    let again = |tries| base.cluster_time_ns() + base.backoff_ns(tries).max(AGAIN_AFTER_NS);
    let page = pages.of(Topic::Sweep);
    for marker in &markers {
        page.finish(marker, again);
        page.note_told(marker, base.cluster_time_ns());
    }
    calls.sleepers.changed.notify();
}

async fn sweep(calls: &Rc<Calls>, mut markers: &[Vec<u8>]) -> Result<(), Halt> {
    let (look, mut unwatched, mut watched) = (Look::new(&calls.base), Vec::new(), Vec::new());
    while let (Some(first), Some(last)) = (markers.first(), markers.last()) {
        let (from, end) = (wait::watchers(first), end_of(&wait::watchers(last)));
        let page = list(calls, &from, &end).await.map_err(Stop::Ops)?;
        let found = Vec::from_iter(markers.iter().map_while(|marker| has_watchers(marker, &page)));
        // A list may end before it has come to any key.
        let found = if found.is_empty() { vec![true] } else { found };
        let (known, rest) = markers.split_at(found.len());
        for (marker, has_watchers) in known.iter().zip(found) {
            if has_watchers {
                watched.push(marker)
            } else {
                unwatched.push(wait::object(marker.clone()))
            }
        }
        markers = rest;
    }

    let records =
        unwatched.chunks(narrow::WRITES_MAX).map(|it| watch::unmark_all(&look.ops, it, look.at()));
    join_all(records).await.into_iter().collect::<Result<(), _>>()?;
    drop(look);

    for marker in watched {
        if calls.sleepers.census.borrow().may_be_watched(marker) {
            calls.sleepers.pages.borrow_mut().note_watched(marker, calls.base.cluster_time_ns());
        } else {
            // The other page would not list this marker.
            Box::pin(clear_marker(calls, marker)).await?;
        }
    }
    Ok(())
}

/// Whether a list of watchers has one of this marker. `None`: it ends too early to tell.
fn has_watchers(marker: &[u8], page: &RangePage) -> Option<bool> {
    let prefix = wait::watchers(marker);
    let next = page.keys.get(page.keys.partition_point(|key| *key < prefix));
    let has_one =
        next.is_some_and(|key| key.starts_with(&prefix)) && !broken!(SweepIgnoresWatchers);
    (has_one || end_of(&prefix) <= page.end).then_some(has_one)
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::InstanceId;
    use halfmoon_wire::payload::Object;

    use super::*;

    #[test]
    fn a_marker_is_unwatched_only_if_the_list_has_passed_it_without_a_watcher() {
        let mut objects = [0, 1, 2, 3].map(|key| Object { table: "t".into(), key: [key].into() });
        objects.sort_by_key(|object| wait::marker(object).key);
        let watcher = |index: usize| wait::watch(&objects[index], InstanceId(7));
        let page = RangePage { keys: vec![watcher(1)], end: watcher(3) };

        let found = objects.each_ref().map(|object| has_watchers(&wait::marker(object).key, &page));
        assert_eq!(found, [Some(false), Some(true), Some(false), None]);
    }

    #[test]
    fn each_planted_bug_is_found() {
        broken::assert_found(&[(
            "SweepIgnoresWatchers",
            a_marker_is_unwatched_only_if_the_list_has_passed_it_without_a_watcher,
        )]);
    }
}
