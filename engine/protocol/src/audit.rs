//! Checks whether the records that engines have appended to a log keep the rules of the protocols. The audit
//! looks at the records alone, and runs no part of a protocol.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_wire::limits::VALUE_MAX_BYTES;
use halfmoon_wire::{InstanceId, RecordRef, RunId, SeqNum, Tag, ValueId, tag};
use thiserror::Error;

pub use crate::payload::StoredValue;
use crate::payload::{Body, Entry, Init, Object, Stored};
use crate::step_log::tags_of;
use crate::{ids, reservations};

/// An audit of a log. It takes the records that engines have appended, one by one, from the beginning of the
/// log on.
///
/// Its memory grows with the number of instances in the log.
#[derive(Debug, Default)]
pub struct StepAudit {
    /// The log begins after this position.
    start: SeqNum,
    /// The roots with an Init.
    roots: BTreeMap<InstanceId, Root>,
    /// The root that each run belongs to.
    runs: BTreeMap<RunId, InstanceId>,
    /// The roots with a request to cancel them. Such a request may come before the root's Init.
    cancelled: BTreeSet<InstanceId>,
    instances: BTreeMap<InstanceId, Instance>,
    /// The objects that have had a stored value, each with the one that its last write names.
    named: BTreeMap<Object, Option<ValueId>>,
    /// The stored values that no record may name again.
    replaced: BTreeSet<ValueId>,
    counts: StepCounts,
}

/// What the audit knows of a root: the position of its last Init, and whether it has a Finish.
#[derive(Clone, Copy, Debug)]
struct Root {
    init: SeqNum,
    finished: bool,
}

/// What the audit knows of an instance: its present run, and whether it has a Finish.
#[derive(Clone, Copy, Debug)]
struct Instance {
    run: RunId,
    finished: bool,
}

/// Counts of what the audit has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StepCounts {
    /// Roots with an Init.
    pub roots: u64,
    /// Roots without a Finish.
    pub unfinished: u64,
    /// Instances with steps, roots among them.
    pub instances: u64,
    /// Steps.
    pub steps: u64,
    /// Values in the state store that records name.
    pub stored_values: u64,
}

/// What is wrong with a record.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum StepFlaw {
    /// The record does not parse.
    #[error("its payload does not parse: {0}")]
    Payload(#[from] halfmoon_wire::DecodeError),
    /// The record lacks a tag that records of its kind have.
    #[error("{kind} of {instance} lacks a tag that such a record has")]
    MissingTag {
        /// The kind of the record.
        kind: &'static str,
        /// The instance that the record belongs to.
        instance: InstanceId,
    },
    /// A record with an Init is neither the first step of its root nor a checkpoint.
    #[error("root {root} has an Init at place {place} of its steps")]
    MisplacedInit {
        /// The root.
        root: InstanceId,
        /// The place among the root's steps.
        place: u64,
    },
    /// A record of a tree comes before the tree's Init.
    #[error("{kind} of {instance} comes before an Init of its run")]
    BeforeInit {
        /// The kind of the record.
        kind: &'static str,
        /// The instance that the record belongs to.
        instance: InstanceId,
    },
    /// The record belongs to a different run than the earlier records of its instance, without a checkpoint
    /// in between.
    #[error("{kind} of {instance} is of another run than the records before it")]
    ForeignRun {
        /// The kind of the record.
        kind: &'static str,
        /// The instance that the record belongs to.
        instance: InstanceId,
    },
    /// The record comes after the end of its instance.
    #[error("{kind} of {instance} comes after its end")]
    AfterFinish {
        /// The kind of the record.
        kind: &'static str,
        /// The instance that the record belongs to.
        instance: InstanceId,
    },
    /// A patch does not parse, or is for another stored value than its object has.
    #[error("a patch in the table {table} does not fit the value of its object")]
    UnfitPatch {
        /// The full name of the table.
        table: String,
    },
    /// A step comes after a request to cancel its tree.
    #[error("{kind} of {instance} comes after the request to cancel its root")]
    AfterCancel {
        /// The kind of the record.
        kind: &'static str,
        /// The instance that the record belongs to.
        instance: InstanceId,
    },
}

impl StepAudit {
    /// Begins the audit of a log that was trimmed up to `start`. Such a log may have records of roots whose
    /// Init was trimmed.
    #[must_use]
    pub fn after(start: SeqNum) -> Self {
        Self { start, ..Self::default() }
    }

    /// Checks the next record of an engine. Calls `flaw` with whatever is wrong with it, and `stored` with
    /// each value that it names. These values have to be in the state store (rule R2 in `halfmoon_read.rs`).
    pub fn record(
        &mut self,
        record: RecordRef<'_>,
        mut flaw: impl FnMut(StepFlaw),
        mut stored: impl FnMut(StoredValue),
    ) {
        // Deployments and load reports have payloads of other kinds.
        if has(record, tag::registry()) || has(record, tag::loads()) {
            return;
        }
        if has(record, tag::claims()) {
            if let Err(error) = reservations::check_claim(record.payload()) {
                flaw(error.into());
            }
            return;
        }

        let entry = match Entry::decode(record.payload()) {
            Ok(entry) => entry,
            Err(error) => return flaw(error.into()),
        };
        entry.stored_values(|value| {
            self.counts.stored_values += 1;
            stored(value);
        });
        self.check_patches(&entry, &mut flaw);

        if let Body::Cancel = entry.body {
            self.cancelled.insert(entry.instance);
        }
        if let Body::Change { writes } = &entry.body {
            if !tags_of(writes).all(|tag| has(record, tag)) {
                let kind = entry.body.description();
                flaw(StepFlaw::MissingTag { kind, instance: entry.instance });
            }
            return;
        }
        if let Some(tag) = tag_of_non_step(&entry) {
            if !has(record, tag) {
                flaw(StepFlaw::MissingTag {
                    kind: entry.body.description(),
                    instance: entry.instance,
                });
            }
            return;
        }

        // A Finish only repeats an Init that was checked before.
        if !matches!(entry.body, Body::Finish { .. }) {
            for init in entry.inits() {
                self.check_init(&entry, init, record, &mut flaw);
            }
        }

        let is_scheduled =
            matches!(entry.body, Body::Start { .. }) && entry.instance == InstanceId(0);
        if !is_scheduled {
            self.check_entry(&entry, record, &mut flaw);
        }
    }

    /// Counts of what the audit has read so far.
    #[must_use]
    pub fn counts(&self) -> StepCounts {
        let unfinished = self.roots.values().filter(|root| !root.finished).count() as u64;
        let (roots, instances) = (self.roots.len() as u64, self.instances.len() as u64);
        StepCounts { roots, unfinished, instances, ..self.counts }
    }

    /// The roots that have an Init and no Finish, with the position of the Init.
    pub fn unfinished(&self) -> impl Iterator<Item = (InstanceId, SeqNum)> {
        let open = self.roots.iter().filter(|(_, root)| !root.finished);
        open.map(|(id, root)| (*id, root.init))
    }

    /// Checks that each patch names the stored value of the write before it (rule P2 in `patches.rs`).
    fn check_patches(&mut self, entry: &Entry, flaw: &mut impl FnMut(StepFlaw)) {
        for (object, value) in entry.writes() {
            let (before, id) = (self.named.get(object).copied(), value.and_then(Stored::id));
            if let Some(Stored::Patched(patched)) = value {
                let follows = before.map_or(self.start > SeqNum::ZERO, |before| before == id);
                // A transaction may patch what it has stored itself (T8).
                let is_new = patched.basis.is_some() && !self.replaced.contains(&patched.id);
                if !(follows || is_new) || !patched.patch.fits(VALUE_MAX_BYTES) {
                    flaw(StepFlaw::UnfitPatch { table: object.table.to_string() });
                }
            }
            if before.flatten() != id {
                self.replaced.extend(self.named.insert(object.clone(), id).flatten());
            }
        }
    }

    /// Checks an Init in the record `entry`, and notes its root.
    fn check_init(
        &mut self,
        entry: &Entry,
        init: &Init,
        record: RecordRef<'_>,
        flaw: &mut impl FnMut(StepFlaw),
    ) {
        let (root, run) = (init.root, ids::run_of_record(entry, init));
        let all = [tag::step(root), tag::init(run), tag::intent()];
        if !all.iter().all(|tag| has(record, *tag)) {
            flaw(StepFlaw::MissingTag { kind: Body::Init.description(), instance: root });
        }

        let place = place_in(record, tag::step(root)).unwrap_or_default();
        let is_known =
            self.roots.insert(root, Root { init: record.seq(), finished: false }).is_some();
        let is_first = !is_known && place == 0;
        let is_checkpoint = matches!(entry.body, Body::Checkpoint { .. });
        // A root's first Init must not be in a checkpoint, and every later one must be.
        // A Wake may follow records that are trimmed, and then has any place.
        let follows_trimmed = entry.body.is_wake() && self.start > SeqNum::ZERO;
        if is_first == is_checkpoint && !follows_trimmed {
            flaw(StepFlaw::MisplacedInit { root, place });
        }

        self.runs.insert(run, root);
    }

    /// Checks a step, an Init, a checkpoint or a Finish against the earlier records of its instance.
    fn check_entry(
        &mut self,
        entry: &Entry,
        record: RecordRef<'_>,
        flaw: &mut impl FnMut(StepFlaw),
    ) {
        let (instance, run, kind) = (entry.instance, entry.run, entry.body.description());
        let has_all_tags = has(record, tag::step(instance))
            && entry.writes().all(|(object, _)| has(record, object.tag()));
        if !has_all_tags {
            flaw(StepFlaw::MissingTag { kind, instance });
        }

        let is_end = matches!(entry.body, Body::Finish { .. });
        let is_checkpoint = matches!(entry.body, Body::Checkpoint { .. });
        let is_step = !is_end && !is_checkpoint && !matches!(entry.body, Body::Init);
        self.counts.steps += u64::from(is_step);

        match self.runs.get(&run) {
            Some(root) if self.cancelled.contains(root) && !is_end => {
                flaw(StepFlaw::AfterCancel { kind, instance });
            }
            Some(_) => {}
            // The root began before the start of the log, so its Init may be trimmed.
            None if record.horizon() <= self.start && self.start > SeqNum::ZERO => {}
            None => return flaw(StepFlaw::BeforeInit { kind, instance }),
        }

        let known = self.instances.entry(instance).or_insert(Instance { run, finished: false });
        if is_checkpoint {
            known.run = run;
        }

        if known.run != run {
            flaw(StepFlaw::ForeignRun { kind, instance });
        }

        if known.finished {
            flaw(StepFlaw::AfterFinish { kind, instance });
        }

        known.finished |= is_end;
        if is_end && let Some(root) = self.roots.get_mut(&instance) {
            root.finished = true;
        }
    }
}

/// The tag that a record must have if it is not among the steps of an instance. `None` for all other
/// records.
fn tag_of_non_step(entry: &Entry) -> Option<Tag> {
    if let Body::Import { object, .. } = &entry.body {
        Some(object.tag())
    } else if let Body::Cancel = entry.body {
        Some(tag::cancel(entry.instance))
    } else if let Body::Resume { .. } = entry.body {
        Some(tag::resume(entry.instance))
    } else if let Body::Ask = entry.body {
        Some(tag::inbox(entry.instance))
    } else if let Body::Rival = entry.body {
        Some(tag::rivals(entry.run))
    } else {
        None
    }
}

/// The place of a record among those with this tag. `None`: the record does not have the tag.
fn place_in(record: RecordRef<'_>, tag: Tag) -> Option<u64> {
    record.tags().find(|at| at.tag() == tag).map(|at| at.place())
}

fn has(record: RecordRef<'_>, tag: Tag) -> bool {
    place_in(record, tag).is_some()
}

#[cfg(test)]
mod tests;
