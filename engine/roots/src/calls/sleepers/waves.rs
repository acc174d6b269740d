//! The order of a cancel of many. A holder that ends gives its place to a waiter, which may be one of those
//! that are to be cancelled. So the roots are cancelled in *waves*, each after the one before:
//!
//! 1. those that wait for admission in a line;
//! 2. those that wait for such a root, as its parent or a further ancestor;
//! 3. all others.

use futures_util::future::join_all;
use halfmoon_channel::queues::ABOVE_MAX;
use halfmoon_wire::payload::Role;
use halfmoon_wire::wait::{self, Cancellation, Due, Image, Rest};
use halfmoon_wire::{InstanceId, broken, tag};

use super::show::{IMAGES_AT_ONCE, child_in, choose};
use crate::base::Look;
use crate::base::ops::Halt;
use crate::calls::Calls;
use crate::calls::messages::{Filter, State, Waves};

/// The most suspended roots that one request looks at. Each is read.
const SEARCHED_MAX: usize = 10_000;

/// The first roots to cancel among those that pass a filter. Of the roots that are awake, this has only
/// waiters. It leaves out the roots that a cancel would not change, so the next request gets further.
pub(crate) async fn waves(calls: &Calls, filter: &Filter, force: bool) -> Result<Waves, Halt> {
    use wait::State::{Failed, InLine, Parked, Retrying, Waiting};
    let mut waves = [awake_waiters(calls, filter), Vec::new(), Vec::new()];
    let has_waiters = !calls.sleepers.are_counted()
        || calls.sleepers.entrants().values().any(|[_, waiters]| *waiters > 0);

    let (searched, mut keys, mut failed) =
        (Filter { limit: SEARCHED_MAX, ..filter.clone() }, Vec::new(), Vec::new());
    for state in [InLine, Parked, Retrying, Waiting] {
        choose(calls, &searched, state, &mut keys).await?;
    }
    choose(calls, filter, Failed, &mut failed).await?;

    for some in keys.chunks(IMAGES_AT_ONCE) {
        let look = Look::new(&calls.base);
        let find = async |due: &Due| match look.outline(due.root).await? {
            Some(image) if force || is_news(&image) => wave_of(&look, image).await.map(Some),
            Some(_) | None => Ok(None),
        };
        for (due, wave) in some.iter().zip(join_all(some.iter().map(find)).await) {
            if let Some(wave) = wave? {
                waves[wave].push(due.root);
            }
        }

        // Any further root may belong before the last wave, unless nobody waits for admission.
        let settled = &waves[..if has_waiters { 2 } else { 3 }];
        if settled.iter().map(Vec::len).sum::<usize>() > filter.limit {
            break;
        }
    }

    let failed = failed.into_iter().map(|due| due.root).collect();
    Ok(Waves { unfinished: waves, failed, more: keys.len() > SEARCHED_MAX })
}

/// The roots of all engines that pass a filter, have just entered a line, and are not suspended yet.
fn awake_waiters(calls: &Calls, filter: &Filter) -> Vec<InstanceId> {
    let is_wanted = |root: &InstanceId| {
        filter.states.contains(&State::Waiting)
            && calls.base.log.tag_len(tag::cancel(*root)) == 0
            && calls.base.requested(*root).is_some_and(|it| filter.includes(&it.function))
    };
    let lines = &calls.admission.borrow().lines;
    let waiters = lines.awake().filter(|it| it.entrant.is_waiter).map(|it| it.entrant.root);
    waiters.filter(is_wanted).take(filter.limit + 1).collect()
}

/// Whether a cancel without force changes anything for a suspended root.
fn is_news(image: &Image) -> bool {
    image.init.lineage.terms.role != Role::Undo
        && image.carried.cancellation == Cancellation::None
        && image.rest != Rest::SetAside
}

/// The wave of a suspended root, from 0.
async fn wave_of(look: &Look, mut image: Image) -> Result<usize, Halt> {
    for depth in 0..=ABOVE_MAX {
        if matches!(image.rest, Rest::InLine { .. }) && !broken!(HoldersCancelledFirst) {
            return Ok(depth.min(1));
        }
        let Some(child) = image.watched().iter().find_map(child_in) else { break };
        let Some(of_child) = look.outline(child).await? else { break };
        image = of_child;
    }
    Ok(2)
}
