//! Finds the roots that a list has missed. A list reads the sleepers and each engine at different moments, so
//! a root that is suspended or woken in between may be in none of its parts. The log names all such roots.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use halfmoon_protocol::suspend;
use halfmoon_wire::wait::{Due, State};
use halfmoon_wire::{InstanceId, SeqNum, broken};

use super::show::{IMAGES_AT_ONCE, describe, wanted_queues};
use crate::base::Look;
use crate::base::ops::Halt;
use crate::calls::Calls;
use crate::calls::messages::{Filter, ListedRoot};

/// The unfinished roots that were suspended or woken since the look `began`, pass a filter, and are not
/// `listed`: one more than the filter's limit, if there are that many. Each is shown as it has last slept.
pub(crate) async fn missed(
    calls: &Calls,
    began: &Look,
    filter: &Filter,
    listed: &BTreeSet<InstanceId>,
) -> Result<Vec<ListedRoot>, Halt> {
    let base = &calls.base;
    let states =
        State::ALL.into_iter().filter(|state| *state != State::Failed && !broken!(ListMissesWoken));
    let wanted: BTreeSet<_> = states.flat_map(|state| wanted_queues(base, filter, state)).collect();

    // Of each root: the position of its last Suspend or Wake, and whether it is awake.
    let mut changed = BTreeMap::new();
    calls.sleepers.keys.visit_since(began.at(), |key, seq| {
        if let Some(Due { root, .. }) = Due::parse(key).filter(|due| wanted.contains(&due.queue))
            && filter.includes_id(root)
            && !listed.contains(&root)
        {
            changed
                .entry(root)
                .or_insert_with(|| (seq, base.intents.borrow().find(root).is_some()));
        }
    });

    let find = async |&(root, (seq, is_awake)): &(InstanceId, (SeqNum, bool))| {
        let at = if is_awake { SeqNum(seq.0 - 1) } else { seq };
        Box::pin(suspend::find(&began.ops, root, at)).await
    };
    let mut missed = Vec::new();
    for some in Vec::from_iter(changed).chunks(IMAGES_AT_ONCE) {
        for found in join_all(some.iter().map(&find)).await {
            missed.extend(found?.map(|asleep| describe(base, &asleep.image)));
        }
        if missed.len() > filter.limit {
            break;
        }
    }
    Ok(missed)
}
