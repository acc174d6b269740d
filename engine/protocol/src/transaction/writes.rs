//! How the writes of a transaction get into its commit record, and into the state store.

use super::{Buffered, Frame, Whole};
use crate::change::Writes;
use crate::ops::Value;
use crate::patches::Change;
use crate::payload::Stored;
use crate::step_log::put;
use crate::{Attempt, Object, Ops, ProtocolResult, Stop, budget, halfmoon_read, ids, narrow};

/// What a commit does for each of its writes, in their order. Nothing is stored for it yet.
pub(super) struct Plan<'a, V>(Vec<(&'a Object, Planned<'a, V>)>);

enum Planned<'a, V> {
    /// The record has this. `None`: the object is deleted.
    Ready(Option<Stored>),
    Change(Change),
    /// This value is stored.
    Put(&'a V),
    /// The value is built from its ranges, and stored.
    Build(&'a Buffered<V>),
}

impl<V> Planned<'_, V> {
    fn bytes_in_record(&self) -> usize {
        match self {
            Self::Ready(Some(stored)) => stored.inline_bytes(),
            Self::Change(Change::InRecord(patched)) => patched.patch.as_bytes().len(),
            Self::Ready(None) | Self::Change(_) | Self::Put(_) | Self::Build(_) => 0,
        }
    }

    const fn naming_bytes(&self) -> usize {
        if let Self::Ready(None | Some(Stored::Inline(_))) = self {
            0
        } else {
            budget::NAMING_BYTES
        }
    }
}

pub(super) async fn plan<'a, O: Ops>(
    attempt: &Attempt<O>,
    frame: &'a Frame<O::Value>,
) -> ProtocolResult<Plan<'a, O::Value>, O> {
    let usual_max = attempt.ops.inline_max_bytes();
    let mut inline_max = usual_max;
    let writes = frame.writes_in_order();
    loop {
        let mut all = Vec::with_capacity(writes.len());
        for &(object, written) in &writes {
            let Some(written) = written else {
                all.push((object, Planned::Ready(None)));
                continue;
            };
            // The tally has counted the whole of a value for a feed.
            let stays = |len| len <= inline_max || len <= usual_max && frame.is_for_feed(object);
            let large_len = written.len_if_large(&attempt.ops);
            let planned = match (&written.whole, written.changes.patches()) {
                // A wide transaction may have stored a short value before its table had a feed.
                _ if large_len.is_some_and(|len| len <= usual_max && frame.is_for_feed(object)) => {
                    let value = Box::pin(build(attempt, frame, object, written)).await?;
                    Planned::Ready(Some(Stored::Inline(value.to_vec())))
                }
                (Whole::Held(value), []) if !stays(value.len_bytes()) => Planned::Put(value),
                (Whole::Held(value), []) => Planned::Ready(Some(Stored::Inline(value.to_vec()))),
                (Whole::Stored { id, .. }, []) => Planned::Ready(Some(Stored::Large(*id))),
                _ => Box::pin(attempt.plan_change(frame, (object, written), inline_max))
                    .await?
                    .map_or(Planned::Build(written), Planned::Change),
            };
            all.push((object, planned));
        }

        let lengths = all.iter().map(|(object, planned)| (*object, planned.bytes_in_record()));
        let named =
            all.iter().map(|(object, it)| (*object, it.bytes_in_record() + it.naming_bytes()));
        let fitting = match all.len() > narrow::TAGS_MAX {
            true => budget::inline_max_if_packed(inline_max, named),
            false => budget::inline_max(inline_max, lengths),
        };
        match fitting {
            less if less < inline_max => inline_max = less,
            _ => return Ok(Plan(all)),
        }
    }
}

impl<V: Value> Plan<'_, V> {
    /// Whether anything has to go into the state store.
    pub(super) fn has_puts(&self) -> bool {
        let is_in_record = |it: &Planned<'_, V>| {
            matches!(it, Planned::Ready(_) | Planned::Change(Change::InRecord(_)))
        };
        !self.0.iter().all(|(_, planned)| is_in_record(planned))
    }

    /// The writes as the record has them. What they name is durable when this returns.
    pub(super) async fn store<O: Ops<Value = V>>(
        self,
        attempt: &Attempt<O>,
        frame: &Frame<V>,
    ) -> ProtocolResult<Writes, O> {
        let Attempt { ops, identity, log, .. } = attempt;
        let (run, instance) = (identity.run, identity.instance);
        let (mut writes, mut held) = (Writes::with_capacity(self.0.len()), Vec::new());
        for (object, planned) in self.0 {
            let new_id = || {
                let id = ids::transaction_value_id(run, instance, log.next, object, frame.cursor);
                ops.id_of_write(id)
            };
            let stored = match planned {
                Planned::Ready(stored) => stored,
                Planned::Change(change) => Some(Box::pin(change.store(ops, object, new_id)).await?),
                Planned::Put(value) => {
                    let id = new_id();
                    held.push((object, id, value));
                    Some(Stored::Large(id))
                }
                // Each takes memory for a whole value, so they are stored one after the other.
                Planned::Build(written) => {
                    let (id, value) = (new_id(), Box::pin(build(attempt, frame, object, written)));
                    Box::pin(put(ops, object, id, &value.await?)).await?;
                    Some(Stored::Large(id))
                }
            };
            writes.push((object.clone(), stored));
        }

        if !held.is_empty() {
            let puts = held.into_iter().map(|(object, id, value)| put(ops, object, id, value));
            Box::pin(ops.all(puts)).await?;
        }
        Ok(writes)
    }
}

async fn build<O: Ops>(
    attempt: &Attempt<O>,
    frame: &Frame<O::Value>,
    object: &Object,
    written: &Buffered<O::Value>,
) -> ProtocolResult<O::Value, O> {
    let whole = match &written.whole {
        Whole::Held(value) => value.clone(),
        Whole::Stored { id, .. } => attempt.load(object, &Stored::Large(*id)).await?,
        Whole::Read => {
            let read = match frame.pending_write(object).flatten() {
                Some(pending) => Some(attempt.load(object, pending).await?),
                None => halfmoon_read::read_at(attempt, object, frame.reads_log_at()).await?,
            };
            read.ok_or(Stop::SnapshotTooOld)?
        }
    };
    Ok(whole.patched(written.changes.patches()))
}
