//! The journals of one tree: those that its root was woken with, and the longest ones of this engine's
//! attempts since.
//!
//! ```text
//! encoding:  slot u128 | 0 | id u128 | entries      an instance that has not ended
//!            slot u128 | 1 or 2 | result            a callee that has returned, or has failed
//!            slot u128 | 3 | name | entries u32 | sealed   a secret of the instance before (J5)
//!            slot u128 | 4 | count u32 | first u64 | error the tries of the instance before (J6)
//!            slot u128 | 5                          the instance before may have sent a side effect (J7)
//!            slot u128 | 6 | count u32 | starts     the starts of the instance before (J8)
//!            slot u128 | 7 | count u32 | (number u32, digest u64, version u64) …    argument hashes (J11)
//!            slot u128 | 8 | version u64 | count u32 | (entry u32, digest u64) …    those for that version
//!            slot u128 | 9                          no function has noted an undo call (J16)
//!            slot u128 | 10 | read set              what the instance before has read (J17)
//! ```

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use halfmoon_channel::tries::Tries;
use halfmoon_host::value::Value;
use halfmoon_protocol::ReadSet;
use halfmoon_protocol::call::{Ended, Status};
use halfmoon_protocol::ops::Value as _;
use halfmoon_protocol::suspend::Reached;
use halfmoon_wire::limits::CALLEES_MAX;
use halfmoon_wire::wait::digest;
use halfmoon_wire::{DecodeError, InstanceId, Reader, RunId, SeqNum, Writer, broken};

use super::argument_hashes::{ArgumentHashes, OwnHashes};
use super::starts::Starts;
use super::{Extent, JOURNALS_MAX_BYTES, Journal, Mark, Start};

/// The name of an instance within its tree. Unlike the instance's id, it is the same in all runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Slot(pub(super) u128);

/// The result of a callee.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CallResult {
    /// Whether the result is an error of the function.
    pub(crate) has_failed: bool,
    pub(crate) bytes: Bytes,
}

/// The journal of an instance that has not ended.
#[derive(Clone, Debug)]
pub(super) struct Unended {
    /// The id that the function was told.
    pub(super) known_as: InstanceId,
    pub(super) journal: Journal,
    pub(super) argument_hashes: ArgumentHashes,
    pub(super) own_hashes: OwnHashes,
    /// The secrets that the function has read, by their names.
    pub(super) secrets: BTreeMap<String, ReadSecret>,
    /// Whether the operation after the last entry was begun, and may have had an effect.
    pub(super) lacks_effect: bool,
    /// How far a root had come.
    pub(super) reached: Option<Reached>,
    /// The tries of the side effect that follows the last entry.
    pub(super) tries: Tries,
    pub(super) pin: Option<Pin>,
    /// Whether a side effect may have been sent after the last entry.
    pub(super) may_have_sent: bool,
    /// Set if the function has failed after the last entry, and is cancelled: the number of its undo calls.
    pub(super) undos: Option<u32>,
    /// Whether it has failed there at a result that it cannot read (J13).
    pub(super) lacks_result: bool,
    /// Set if the last entries have only looked: the place before them (J15).
    pub(super) before_looks: Option<Place>,
    /// What the instance has read (J17). An attempt that runs adds to it.
    pub(super) reads: Rc<RefCell<ReadSet>>,
    /// The position of the last step that has had a stretch made anew, as far as an attempt has come (J18).
    pub(super) reread_at: SeqNum,
}

/// A place between two operations of an instance: its journal there, and how many of each it has had.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Place {
    pub(super) mark: Mark,
    pub(super) calls: u32,
    pub(super) starts: usize,
    pub(super) argument_hashes: u32,
}

/// What becomes of the last entries of journals, if they have only looked (J15).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LastLooks {
    Kept,
    Forgotten,
}

/// Whether a function of a tree has noted an undo call, in any attempt (J16).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) enum Undos {
    #[default]
    None,
    /// Another engine or an earlier release has made attempts, and no attempt here has come as far.
    Unknown,
    /// One has, or its worker would not tell. Or the root is told of a cancel in any case.
    Noted,
}

/// What keeps every attempt of an instance from going further (A3 in the protocols).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pin {
    /// A side effect without a result.
    Effect,
    /// The function waits for this callee.
    Callee(Slot),
}

/// A secret that a function has read (J5).
#[derive(Clone, Debug)]
pub(super) struct ReadSecret {
    /// The number of entries before the last time that the function has read it.
    pub(super) entries: u32,
    pub(super) sealed: Bytes,
}

/// What is kept of an instance.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each callee")]
enum Kept {
    Unended(Unended),
    Ended(CallResult, ReadSet),
    /// The callee has ended, and there was no room for its result.
    LongResult,
}

/// The journals of one tree.
#[derive(Default, Debug)]
pub(crate) struct Journals {
    /// The run that the attempts belong to.
    run: Option<RunId>,
    /// What the root was woken with.
    woken: BTreeMap<Slot, Kept>,
    /// The root's longest journal. Most roots have no callees, and so need no map.
    root: Option<Unended>,
    callees: BTreeMap<Slot, Kept>,
    /// The last errors of the side effects whose tries are counted (J6).
    errors: BTreeMap<Slot, String>,
    /// The bytes of the results in `callees`.
    result_bytes: usize,
    /// The most bytes of the root's journal in the present attempt, and also of the callees' results.
    pub(super) max_bytes: usize,
    pub(super) starts: Starts,
    /// The position at which the root began, or was last woken.
    pub(crate) began: SeqNum,
    /// The position of the last choice of a version that has the starts (J9).
    pub(crate) handed_over_at: SeqNum,
    pub(crate) extent: Extent,
    pub(crate) undos: Undos,
    /// The position of the last version whose other inputs a person has accepted.
    inputs_accepted_at: SeqNum,
    /// The number of functions that run, and whose journals are not here yet.
    pub(super) running: usize,
    /// Whether two attempts have done different things, so that neither journal has all that was done.
    have_diverged: bool,
    /// Whether the tree has had too many callees. Nothing of them is kept then.
    is_full: bool,
}

impl Slot {
    pub(crate) const ROOT: Self = Self(0);

    pub(crate) const fn number(self) -> u128 {
        self.0
    }

    /// The slot of this instance's callee with this number.
    pub(super) fn callee(self, number: u32) -> Self {
        let mut name = [0; 20];
        name[..16].copy_from_slice(&self.0.to_le_bytes());
        name[16..].copy_from_slice(&number.to_le_bytes());
        Self(digest(Some(&name)))
    }
}

impl Journals {
    /// Whether no attempt was prepared here.
    pub(crate) const fn are_new(&self) -> bool {
        self.run.is_none()
    }

    /// Whether an attempt of the root's function is over.
    pub(crate) const fn have_attempt(&self) -> bool {
        self.root.is_some()
    }

    /// Whether these are the journals of this run.
    pub(crate) fn are_of(&self, run: RunId) -> bool {
        self.run == Some(run)
    }

    /// Prepares for another run, which has carried these encoded journals over. No attempt gets past the
    /// beginning of that run. So what was seen before it is of no use.
    pub(crate) fn begin_run(&mut self, run: RunId, woken: &[u8]) -> Result<(), DecodeError> {
        let Self { running, inputs_accepted_at, extent, undos, .. } = *self;
        *self = Self { run: Some(run), running, inputs_accepted_at, extent, ..decode(woken)? };
        self.undos = self.undos.max(undos);
        Ok(())
    }

    /// The journal of each instance that had not ended when the root was suspended.
    pub(super) fn all_woken(&self) -> impl Iterator<Item = (Slot, &Journal)> {
        self.woken.keys().filter_map(|slot| Some((*slot, &self.woken(*slot)?.journal)))
    }

    /// Prepares for an attempt whose journals may have this many bytes.
    pub(crate) fn begin_attempt(&mut self, max_bytes: usize) {
        self.max_bytes = max_bytes.min(JOURNALS_MAX_BYTES);
    }

    /// Lets the version that was chosen at this position give other inputs to its starts (J8).
    pub(crate) fn accept_inputs_at(&mut self, chosen_at: SeqNum) {
        self.inputs_accepted_at = self.inputs_accepted_at.max(chosen_at);
    }

    /// Whether the version that is declared at this position may do that.
    pub(crate) fn are_inputs_accepted(&self, declared_at: SeqNum) -> bool {
        self.inputs_accepted_at == declared_at
    }

    /// Whether another version would get a recorded result for any arguments (J11).
    pub(crate) fn lack_argument_hashes(&self, names_count: bool) -> bool {
        let others =
            self.woken.keys().chain(self.callees.keys()).filter_map(|slot| self.unended(*slot));
        self.root
            .iter()
            .chain(others)
            .any(|it| it.argument_hashes.miss_any_of(&it.journal, names_count))
    }

    /// The number of functions that run outside of transactions.
    pub(crate) const fn running(&self) -> usize {
        self.running
    }

    /// Whether an earlier attempt has begun a callee that has not ended.
    pub(crate) fn is_under_way(&self, slot: Slot) -> bool {
        self.unended(slot).is_some()
    }

    fn unended(&self, slot: Slot) -> Option<&Unended> {
        if let Some(Kept::Unended(unended)) = self.callee(slot) { Some(unended) } else { None }
    }

    /// Whether a function is to be stopped (J7).
    pub(crate) fn have_stop(&self) -> bool {
        let callees = self.callees.keys().filter_map(|slot| self.unended(*slot));
        self.root.iter().chain(callees).any(|unended| unended.stop().is_some())
    }

    /// Whether an attempt of the run was prepared here, and no function of it has begun.
    pub(crate) const fn are_untouched(&self) -> bool {
        self.run.is_some() && self.root.is_none() && self.running == 0
    }

    /// The id and the journal with which an instance was suspended.
    pub(super) fn woken(&self, slot: Slot) -> Option<&Unended> {
        if let Some(Kept::Unended(unended)) = self.woken.get(&slot) { Some(unended) } else { None }
    }

    /// The id that a callee had before its root was suspended.
    pub(crate) fn woken_id(&self, slot: Slot) -> Option<InstanceId> {
        self.woken(slot).map(|unended| unended.known_as)
    }

    /// The result that a callee had before its root was suspended.
    pub(crate) fn woken_result(&self, slot: Slot) -> Option<CallResult> {
        if let Some(Kept::Ended(result, _)) = self.woken.get(&slot) {
            Some(result.clone())
        } else {
            None
        }
    }

    /// Notes why a try of an instance's side effect has failed.
    pub(crate) fn note_try_error(&mut self, slot: Slot, error: String) {
        self.errors.insert(slot, error);
    }

    /// Takes the error of the last try, because another one begins or none will.
    pub(crate) fn take_try_error(&mut self, slot: Slot) -> Option<String> {
        self.errors.remove(&slot)
    }

    /// Whether the tree is pinned, once its attempts are over (A3 in the protocols).
    pub(crate) fn are_pinned(&self) -> bool {
        self.root.as_ref().is_some_and(|root| self.is_pinned(Slot::ROOT, root))
    }

    fn is_pinned(&self, slot: Slot, unended: &Unended) -> bool {
        let has_stopped = |slot| match self.callee(slot) {
            Some(Kept::Unended(callee)) => self.is_pinned(slot, callee),
            Some(Kept::Ended(..) | Kept::LongResult) => true,
            None => false,
        };
        let stands = match unended.pin {
            Some(Pin::Effect) => true,
            Some(Pin::Callee(callee)) => matches!(self.callee(callee), Some(Kept::Unended(_))),
            None => broken!(AnyStepPins),
        };
        let mut callees = (0..unended.journal.calls).map(|number| slot.callee(number));
        stands && (broken!(OnePinIsEnough) || callees.all(has_stopped))
    }

    /// Whether a callee is known to have had no effect. One that has ended has had one on its caller.
    pub(super) fn has_only_looked(&self, slot: Slot) -> bool {
        let Some(Kept::Unended(callee)) = self.callee(slot) else { return false };
        // Another engine may have got further with it since the Wake.
        let is_outdated = self.starts.are_inherited && !self.callees.contains_key(&slot);
        !(is_outdated || callee.lacks_effect || callee.may_have_sent || callee.tries.count > 0)
            && callee.journal.only_looks()
            && (0..callee.journal.calls).all(|number| self.has_only_looked(slot.callee(number)))
    }

    /// What is kept of a callee. `None`: it has never run.
    fn callee(&self, slot: Slot) -> Option<&Kept> {
        self.callees.get(&slot).or_else(|| self.woken.get(&slot))
    }

    /// Keeps the journal of an attempt that is over, unless an earlier one got further.
    pub(super) fn keep(&mut self, slot: Slot, new: Unended) {
        if slot == Slot::ROOT {
            // The attempt may have made a checkpoint, and so begun another run.
            self.run = new.reached.map(|reached| reached.run).or(self.run);
            match &mut self.root {
                Some(old) => self.have_diverged |= !old.merge(new),
                None => self.root = Some(new),
            }
            return;
        }

        match self.callees.get_mut(&slot) {
            Some(Kept::Unended(old)) => self.have_diverged |= !old.merge(new),
            Some(Kept::Ended(..) | Kept::LongResult) => {}
            None => self.insert(slot, Kept::Unended(new)),
        }
    }

    /// Forgets what attempts have done from this place on, if they have not taken the step at `reread_at`
    /// (J18).
    pub(super) fn forget_before_reread(&mut self, slot: Slot, place: Place, reread_at: SeqNum) {
        if self.kept_mut(slot).is_some_and(|kept| kept.reread_at < reread_at) {
            self.forget(slot, place);
        }
    }

    /// Forgets what an instance has done from this place on. All of that has only looked (J18).
    pub(super) fn forget(&mut self, slot: Slot, place: Place) {
        let kept = self.kept_mut(slot).filter(|_| !broken!(StretchKept));
        let Some(kept) = kept.filter(|kept| kept.journal.len >= place.mark.1) else { return };
        let calls = place.calls..std::mem::replace(&mut kept.journal.calls, place.calls);
        kept.journal.cut_to(place.mark);
        kept.argument_hashes.truncate(place.argument_hashes);
        (kept.reached, kept.pin, kept.before_looks) = (None, None, None);
        let callees = Vec::from_iter(calls.map(|number| slot.callee(number)));
        self.starts.truncate(slot, place.starts);
        for callee in callees {
            self.starts.remove_tree(callee);
            self.remove(callee);
        }
    }

    fn kept_mut(&mut self, slot: Slot) -> Option<&mut Unended> {
        match self.callees.get_mut(&slot) {
            Some(Kept::Unended(kept)) => Some(kept),
            Some(Kept::Ended(..) | Kept::LongResult) => None,
            None => self.root.as_mut().filter(|_| slot == Slot::ROOT),
        }
    }

    /// Keeps the result of a callee and what it has read, in place of its journal.
    pub(crate) fn note_end(&mut self, slot: Slot, ended: &Ended<Value>, reads: ReadSet) {
        let has_failed = match ended.status {
            Status::Returned => false,
            Status::Failed => true,
            Status::Cancelled | Status::Parked => return,
        };
        if let Some(Kept::Unended(unended)) = self.remove(slot) {
            (0..unended.journal.calls).for_each(|number| drop(self.remove(slot.callee(number))));
        }

        let has_room =
            self.result_bytes + ended.result.len_bytes() + reads.len_bytes() <= self.max_bytes;
        let result = has_room.then(|| CallResult { has_failed, bytes: ended.result.bytes() });
        self.insert(slot, result.map_or(Kept::LongResult, |result| Kept::Ended(result, reads)));
    }

    fn insert(&mut self, slot: Slot, kept: Kept) {
        self.is_full |= self.callees.len() >= CALLEES_MAX;
        if self.is_full {
            return self.callees.clear();
        }
        if let Kept::Ended(result, reads) = &kept {
            self.result_bytes += result.bytes.len() + reads.len_bytes();
        }
        self.callees.insert(slot, kept);
    }

    fn remove(&mut self, slot: Slot) -> Option<Kept> {
        let kept = self.callees.remove(&slot);
        if let Some(Kept::Ended(result, reads)) = &kept {
            self.result_bytes -= result.bytes.len() + reads.len_bytes();
        }
        kept
    }

    /// The encoded journals of a root whose attempts are over, and how far they reach. `None`: they may lack
    /// something that an attempt of this engine has done.
    pub(crate) fn of_failed(&self, looks: LastLooks) -> Option<(Vec<u8>, Reached)> {
        let root = self.root.as_ref().filter(|_| self.running == 0 && !self.have_diverged)?;
        Some((self.encode(root, looks)?, root.reached?))
    }

    /// Whether a function may have failed for what it has read last, and would read that again here (J15).
    pub(crate) fn end_with_looks(&self) -> bool {
        let callees = self.callees.keys().filter_map(|slot| self.unended(*slot));
        self.root.iter().chain(callees).any(|unended| unended.before_last_looks().is_some())
    }

    /// The encoding of this journal of the root, with what is kept of the callees that it names. `None`:
    /// something is missing, or the whole is too long.
    pub(super) fn encode(&self, root: &Unended, looks: LastLooks) -> Option<Vec<u8>> {
        let (mut bytes, mut argument_hashes) = (Vec::new(), Vec::new());
        self.encode_unended(
            Slot::ROOT,
            root,
            looks,
            &mut Writer(&mut bytes),
            &mut argument_hashes,
        )?;
        if self.undos == Undos::None || broken!(UndosNotCarried) {
            Writer(&mut argument_hashes).u128(Slot::ROOT.0).u8(9);
        }
        // The limit is for answers. If the argument hashes find no room beside them, a resume warns of that.
        if bytes.len() + argument_hashes.len() <= JOURNALS_MAX_BYTES {
            bytes.append(&mut argument_hashes);
        }
        (bytes.len() <= JOURNALS_MAX_BYTES && !self.is_full).then_some(bytes)
    }

    fn encode_unended(
        &self,
        slot: Slot,
        unended: &Unended,
        looks: LastLooks,
        out: &mut Writer<'_>,
        argument_hashes: &mut Vec<u8>,
    ) -> Option<()> {
        let (mut unended, mut starts) = (Cow::Borrowed(unended), self.starts.of(slot));
        if let Some(place) = unended.before_last_looks().filter(|_| looks == LastLooks::Forgotten) {
            let Unended { journal, argument_hashes, .. } = unended.to_mut();
            journal.cut_to(place.mark);
            argument_hashes.truncate(place.argument_hashes);
            if place.calls < journal.calls {
                journal.calls = place.calls;
                starts = starts.get(..place.starts).unwrap_or(starts);
            }
        }
        let Unended { known_as, journal, secrets, lacks_effect, tries, .. } = &*unended;
        if journal.is_cut || (*lacks_effect && !broken!(JournalLacksWrite)) {
            return None;
        }
        let mut entries = Cow::Borrowed(journal);
        if let Some(undos) = unended.stop() {
            entries.to_mut().push_stop(undos, unended.lacks_result && !broken!(DoubtNotRecorded));
        }
        out.u128(slot.0).u8(0).u128(known_as.0).bytes(&entries.bytes);
        if unended.may_have_sent && !broken!(SendingNotCarried) {
            out.u128(slot.0).u8(5);
        }
        for (name, ReadSecret { entries, sealed }) in secrets {
            out.u128(slot.0).u8(3).text(name).u32(*entries).bytes(sealed);
        }

        if tries.count > 0 && !broken!(TriesNotCarried) {
            let error = self.errors.get(&slot).map_or("", String::as_str);
            out.u128(slot.0).u8(4).u32(tries.count).u64(tries.first_ns).text(error);
        }
        let has_starts = !starts.is_empty() && !broken!(InputsNotCarried);
        if has_starts {
            Start::encode_all(starts, out.u128(slot.0).u8(6));
        }
        let has_argument_hashes =
            !unended.argument_hashes.is_empty() && !broken!(ArgumentHashesNotCarried);
        if has_argument_hashes {
            unended.argument_hashes.encode(Writer(argument_hashes).u128(slot.0).u8(7));
        }
        if let Some(own) = unended.own_hashes.before(journal.len)
            && !broken!(OwnHashesNotCarried)
        {
            own.encode(Writer(argument_hashes).u128(slot.0).u8(8));
        }
        let mut reads = unended.reads.borrow().clone();
        for slot in (0..journal.calls).map(|number| slot.callee(number)) {
            match self.callee(slot) {
                Some(Kept::Unended(_)) if broken!(CalleeJournalsForgotten) => {}
                Some(Kept::Unended(callee)) => {
                    self.encode_unended(slot, callee, looks, out, argument_hashes)?
                }
                Some(Kept::Ended(CallResult { has_failed, bytes }, of_callee)) => {
                    reads.extend(of_callee);
                    out.u128(slot.0).u8(1 + u8::from(*has_failed)).bytes(bytes);
                }
                Some(Kept::LongResult) => return None,
                // The callee has never run.
                None => {}
            }
        }
        if !reads.is_empty() && !broken!(ReadsNotCarried) {
            reads.encode(out.u128(slot.0).u8(10));
        }
        Some(())
    }
}

impl Unended {
    /// An instance that has no more than these entries.
    pub(super) fn new(known_as: InstanceId, journal: Journal) -> Self {
        Self {
            known_as,
            journal,
            argument_hashes: ArgumentHashes::default(),
            own_hashes: OwnHashes::default(),
            secrets: BTreeMap::new(),
            lacks_effect: false,
            reached: None,
            tries: Tries::default(),
            pin: None,
            may_have_sent: false,
            undos: None,
            lacks_result: false,
            before_looks: None,
            reads: Rc::default(),
            reread_at: SeqNum::default(),
        }
    }

    /// The journal before its last looks, unless an attempt may have acted on them (J15).
    fn before_last_looks(&self) -> Option<Place> {
        // If the looks include calls, then all callees have ended.
        let has_calls = self.before_looks.is_some_and(|place| place.calls < self.journal.calls);
        let has_acted = self.pin.is_some_and(|pin| matches!(pin, Pin::Effect) || !has_calls)
            || self.lacks_effect
            || self.may_have_sent
            || self.tries.count > 0
            || self.undos.is_some()
            || self.reached.is_some_and(|reached| reached.is_before_step);
        self.before_looks.filter(|_| !has_acted || broken!(LookForgottenAfterEffect))
    }

    /// The number of the function's undo calls, if it is stopped after its last entry (J7).
    fn stop(&self) -> Option<u32> {
        self.undos.filter(|_| !self.may_have_sent || broken!(StoppedAfterSending))
    }

    /// Takes over what a later attempt has done. Returns false if the two journals contradict each other.
    fn merge(&mut self, mut later: Self) -> bool {
        later.reread_at = later.reread_at.max(self.reread_at);
        self.reread_at = later.reread_at;
        let (old, new) = (&self.journal, &later.journal);
        let do_agree = old.bytes.starts_with(&new.bytes) || new.bytes.starts_with(&old.bytes);

        let is_last_taken =
            broken!(JournalOfLastAttempt) || broken!(StoppedAnywhere) && later.undos.is_some();
        if new.len > old.len || is_last_taken {
            *self = later;
        } else if new.len == old.len {
            let lacks_effect = self.lacks_effect || later.lacks_effect;
            // A write that was never sent may have made a step, which a later attempt does not get to.
            let is_further = |old: &Reached| {
                later.reached.is_none_or(|new| old.run == new.run && old.place > new.place)
            };
            let reached = self.reached.filter(is_further).or(later.reached);
            let tries = if self.tries.count > later.tries.count { self.tries } else { later.tries };
            let pin = later.pin.or(self.pin);
            let Self { undos, lacks_result, .. } =
                *if later.undos.is_some() { &later } else { &*self };
            let may_have_sent = self.may_have_sent || later.may_have_sent;
            *self = Self {
                lacks_effect,
                reached,
                tries,
                pin,
                may_have_sent,
                undos,
                lacks_result,
                ..later
            };
        }
        do_agree
    }
}

/// Parses what a root was woken with.
fn decode(bytes: &[u8]) -> Result<Journals, DecodeError> {
    let (mut errors, mut starts) = (BTreeMap::new(), Starts::default());
    let (mut all, mut reader) = (BTreeMap::new(), Reader::new(bytes, "journals of a root"));
    let mut undos = if bytes.is_empty() { Undos::None } else { Undos::Unknown };
    while !reader.rest().is_empty() {
        let slot = Slot(reader.u128()?);
        let kept = match reader.u8()? {
            0 => {
                let known_as = reader.instance()?;
                Kept::Unended(Unended::new(
                    known_as,
                    Journal::decode(reader.bytes(JOURNALS_MAX_BYTES)?)?,
                ))
            }
            6 => {
                starts.decode(slot, &mut reader)?;
                continue;
            }
            9 => {
                undos = Undos::None;
                continue;
            }
            kind @ 3..=10 => {
                let Some(Kept::Unended(unended)) = all.get_mut(&slot) else {
                    return Err(reader.invalid_value(kind.into()));
                };
                errors.extend(decode_part(kind, unended, &mut reader)?.map(|error| (slot, error)));
                continue;
            }
            kind @ (1 | 2) => {
                let bytes = Bytes::copy_from_slice(reader.bytes(JOURNALS_MAX_BYTES)?);
                Kept::Ended(CallResult { has_failed: kind == 2, bytes }, ReadSet::default())
            }
            other => return Err(reader.invalid_value(other.into())),
        };
        all.insert(slot, kept);
    }
    Ok(Journals { woken: all, errors, starts, undos, ..Journals::default() })
}

/// Parses a part of this kind that belongs to an instance. Returns the error of its last try, if the part has
/// one.
fn decode_part(
    kind: u8,
    unended: &mut Unended,
    reader: &mut Reader<'_>,
) -> Result<Option<String>, DecodeError> {
    match kind {
        3 => {
            let (name, entries) = (reader.text(JOURNALS_MAX_BYTES)?.to_owned(), reader.u32()?);
            let sealed = Bytes::copy_from_slice(reader.bytes(JOURNALS_MAX_BYTES)?);
            unended.secrets.insert(name, ReadSecret { entries, sealed });
        }
        4 => {
            unended.tries = Tries { count: reader.u32()?, first_ns: reader.u64()? };
            let error = reader.text(JOURNALS_MAX_BYTES)?;
            return Ok((!error.is_empty()).then(|| error.to_owned()));
        }
        5 => unended.may_have_sent = true,
        7 => unended.argument_hashes = ArgumentHashes::decode(reader)?,
        10 => unended.reads = Rc::new(ReadSet::decode(reader)?.into()),
        8 => unended.own_hashes = OwnHashes::decode(reader)?,
        other => return Err(reader.invalid_value(other.into())),
    }
    Ok(None)
}
