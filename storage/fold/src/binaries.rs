//! Decides which binaries of functions may still be run.
//!
//! - B1. A binary is in use from its deployment until a later deployment says that no function uses it any
//!   more.
//! - B2. After that, a root that began earlier may still run the binary. Most roots hold back the safe point
//!   until they end. So the later deployment is not folded while they run, and the binary still counts as in
//!   use.
//!
//!   Two kinds of roots may need the binary even after the safe point has passed that deployment: a root that
//!   goes on from a checkpoint, and a detached root. (The function that starts a detached root chooses its
//!   deployment.) When a node folds a record of such a root, it leaves a *reminder* in the state store. The
//!   reminder says what the root may run.
//! - B3. A reminder counts until the safe point has passed it. By then its root has ended, or has left a
//!   later reminder.
//! - B4. A binary is stored first, and the record that deploys it is appended later. In between, nothing
//!   names the binary. Stored values have the same problem, so both are deleted in the same way (F4 in
//!   `lib.rs`). A binary stays at least until the safe point has passed the position at which it was stored.
//!   The deployment's record has this position as its horizon, and the log refuses a record whose horizon is
//!   below the safe point. So a binary that may be gone is never deployed.
//! - B5. A suspended root leaves no later reminders. Instead, it has a key in the wait table for each
//!   deployment that it may run. The record that wakes the root deletes these keys, and leaves reminders
//!   again.
//! - B6. The record with such keys or reminders may come long after the deployment. A binary's reminder waits
//!   only for the records that the log had when the reminder was written. So a reminder from before that
//!   deployment, such as one of the sweep, deletes nothing.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_wire::payload::{Body, Entry};
use halfmoon_wire::registry::{self, Deployment, Part};
use halfmoon_wire::{InstanceId, ObjectKey, SeqNum, broken, wait};

use crate::StoreContents;
use crate::delete::REMINDERS_MAX;
use crate::key::{self, Key, Kind};
use crate::value::{Base, BaseValue};

/// Something that a root may run although no function uses it any more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Need {
    /// The binary with this hash.
    Binary([u8; 32]),
    /// All functions, as they were deployed at this position.
    DeployedAt(SeqNum),
}

/// What the state store says about the use of binaries.
pub(crate) struct Binaries {
    /// When each binary was in use. `None` if the deployments do not parse: then every binary may be in use.
    usage: Option<BTreeMap<[u8; 32], Usage>>,
    /// What roots may still run, according to their reminders (B2).
    needs: BTreeSet<Need>,
}

/// The time in which functions used a binary.
#[derive(Clone, Copy, Debug)]
struct Usage {
    /// The position of the first deployment of the binary.
    since: SeqNum,
    /// The position of the deployment after which no function uses the binary. `None` while one does.
    until: Option<SeqNum>,
}

/// What happens to a stored value or a binary whose reminder is due. It got the reminder because it seemed to
/// be unused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// The value is kept, because something names it now.
    Keep,
    /// The value is judged again later, because something may still need it.
    JudgeLater,
    /// The value is deleted, because nothing will ever need it.
    Delete,
}

impl Need {
    /// Returns what a root may still run, according to one of its records.
    pub(crate) fn of(entry: &Entry) -> Vec<Self> {
        let mut needs = Vec::new();
        if let Body::Checkpoint { began, resume_seq, woken, .. } = &entry.body {
            // The root sees functions as they were when it first began, or when it was resumed.
            needs.push(Self::DeployedAt(woken.as_ref().map_or(*began, |woken| woken.declared_at)));
            needs.extend(resume_seq.map(Self::DeployedAt));
            needs.extend(entry.init.as_ref().map(|init| Self::Binary(init.version)));
        } else if let Some(started) = entry.body.detached() {
            needs.push(Self::Binary(started.version));
        }

        let inherited = entry.inits().flat_map(|init| init.lineage.deployments());
        needs.extend(inherited.filter(|_| !broken!(BinaryOfLineageDeleted)).map(Self::DeployedAt));
        needs
    }

    /// Returns the key of the reminder for this need. `seq` is the position of the root's record.
    pub(crate) fn reminder(self, seq: SeqNum) -> Key {
        match self {
            Self::Binary(hash) => key::reminder(Kind::NeedReminder, seq.0, &hash),
            Self::DeployedAt(deployed) => {
                key::reminder(Kind::NeedReminder, seq.0, &deployed.0.to_be_bytes())
            }
        }
    }

    fn parse(reminder: &[u8]) -> Option<Self> {
        let (_, about) = key::parse_reminder(reminder)?;
        if let Ok(deployed) = about.try_into() {
            return Some(Self::DeployedAt(SeqNum(u64::from_be_bytes(deployed))));
        }
        about.try_into().map(Self::Binary).ok()
    }
}

impl Binaries {
    /// Reads the deployments, and the reminders of what roots need. Reminders of positions before `passed`
    /// are skipped, because the safe point has passed them (B3).
    pub(crate) fn read<S: StoreContents>(store: &S, passed: u64) -> Result<Self, S::Error> {
        let mut needs = BTreeSet::new();
        let mut from = key::reminder(Kind::NeedReminder, passed, &[]);
        loop {
            let reminders = store.keys(&from, &[Kind::NeedReminder as u8 + 1], REMINDERS_MAX)?;
            needs.extend(reminders.iter().filter_map(|reminder| Need::parse(reminder)));
            let Some(last) = reminders.last().filter(|_| reminders.len() == REMINDERS_MAX) else {
                break;
            };
            from = [&**last, &[0]].concat().into();
        }

        if !broken!(BinaryOfSleeperDeleted) {
            add_needs_of_suspended(store, &mut needs)?;
        }

        Ok(Self { usage: read_usage(store)?, needs })
    }

    /// Decides whether the binary with this hash is deleted. Its reminder was written when the log was folded
    /// up to `noted_at`.
    pub(crate) fn judge(&self, hash: &[u8; 32], noted_at: SeqNum) -> Verdict {
        let Some(usage) = &self.usage else { return Verdict::Keep };
        // The binary was stored, but the record that deploys it was never appended.
        let Some(Usage { since, until }) = usage.get(hash) else { return Verdict::Delete };
        let Some(until) = until else {
            return if broken!(UsedBinaryDeleted) { Verdict::Delete } else { Verdict::Keep };
        };

        if noted_at < *until && !broken!(OldReminderDeletesBinary) {
            return Verdict::JudgeLater;
        }
        let is_needed = self.needs.iter().any(|need| match need {
            Need::Binary(needed) => needed == hash,
            Need::DeployedAt(deployed) => (*since..*until).contains(deployed),
        });
        if is_needed && !broken!(BinaryOfCheckpointDeleted) {
            Verdict::JudgeLater
        } else {
            Verdict::Delete
        }
    }
}

/// Adds what suspended roots may run (B5). Many roots have the same need, so one key of each is read.
fn add_needs_of_suspended<S: StoreContents>(
    store: &S,
    needs: &mut BTreeSet<Need>,
) -> Result<(), S::Error> {
    let base_of = |key: &[u8]| key::base(ObjectKey { table: wait::TABLE, key });
    let (mut from, end) = (base_of(&[wait::NEED]), base_of(&[wait::NEED + 1]));

    while let Some(first) = store.keys(&from, &end, 1)?.pop() {
        let deployed = key::parse_object(&first).and_then(|(object, _)| wait::needed(object.key));
        let Some(deployed) = deployed.filter(|deployed| *deployed < SeqNum::MAX) else { break };
        needs.insert(Need::DeployedAt(deployed));
        from = base_of(&wait::need(deployed.next(), InstanceId(0)));
    }
    Ok(())
}

/// Finds out from the folded deployments when each binary was in use. `None` if they do not parse.
fn read_usage<S: StoreContents>(store: &S) -> Result<Option<BTreeMap<[u8; 32], Usage>>, S::Error> {
    let mut all: BTreeMap<[u8; 32], Usage> = BTreeMap::new();
    for number in 0.. {
        let Some(stored) = store.get(&key::base(Part::new(number).object()))? else { break };
        let Ok(Base { value: BaseValue::Inline(part), .. }) = Base::parse(stored.as_ref()) else {
            return Ok(None);
        };
        let Ok(deployments) = registry::deployments(part) else { return Ok(None) };

        for (seq, payload) in deployments {
            // If the payload does not parse, all of it is searched for hashes, so that no binary in use is
            // missed.
            let only_text = Deployment { unused: Vec::new(), text: payload };
            let deployment = Deployment::parse(payload).unwrap_or(only_text);
            for hash in &deployment.unused {
                if let Some(usage) = all.get_mut(hash) {
                    usage.until = Some(seq);
                }
            }
            for hash in deployment.binaries() {
                let usage = all.entry(hash).or_insert(Usage { since: seq, until: None });
                // A binary that is deployed again is in use again.
                usage.until = None;
            }
        }
    }

    Ok(Some(all))
}
