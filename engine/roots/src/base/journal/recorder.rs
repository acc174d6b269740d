//! The journal of one attempt. The attempt first replays the journal that its instance was woken with, and
//! records all answers, replayed or not.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use halfmoon_channel::Refusal;
use halfmoon_channel::tries::Tries;
use halfmoon_host::value::Value;
use halfmoon_protocol::ReadSet;
use halfmoon_protocol::ops::Value as _;
use halfmoon_protocol::suspend::Reached;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::patch::Patch;
use halfmoon_wire::payload::ArgumentHash;
use halfmoon_wire::{InstanceId, SeqNum, broken};

use super::kept::{Place, ReadSecret, Unended};
use super::versions::{self, Versions};
use super::{
    Asked, Difference, Journal, Journals, Kind, LastLooks, Mark, Pin, Recorded, Slot, Start, Way,
    first_entry,
};

/// The most bytes of a callee's journal. Thousands of callees may run at once.
const CALLEE_MAX_BYTES: usize = 256 * 1024;

/// Records the answers of one attempt. When it is dropped, the tree keeps its journal.
pub(crate) struct Recorder {
    all: Rc<RefCell<Journals>>,
    slot: Slot,
    own: Unended,
    max_bytes: usize,
    /// The entries that are still to be replayed.
    ahead: Bytes,
    /// The operation that has no answer yet.
    asked: Option<Asked>,
    /// What is ahead once that operation is answered, if its answer is replayed.
    ahead_after: Option<Bytes>,
    /// The journal's bytes, entries and whether it was cut, before the transaction that is open (J2).
    before_transaction: Option<Mark>,
    /// The same before the batch that the log does not have yet (J4).
    before_batch: Option<Mark>,
    /// The same before the last operation, if that has named something which is not declared (J12).
    before_unknown: Option<Mark>,
    /// The call or spawn that has no answer yet (J8).
    start: Option<Start>,
    /// The way of that call or spawn, if it is replayed.
    replayed_way: Option<Way>,
    /// The number of calls and spawns that have an answer.
    starts: usize,
    /// The argument hash of the operation that has no answer yet (J11).
    argument_hash: Option<ArgumentHash>,
    /// The number of side effects and transactions that have an answer.
    argument_hashes: u32,
    /// Whether the function has come to an entry that stops it in doubt (J13).
    is_stopped_in_doubt: bool,
    /// The values of the entries ahead that have a patch (J14).
    patched_ahead: BTreeMap<usize, Value>,
    /// The last long values in the journal, and those that the open transaction has added.
    versions: Versions,
    versions_of_transaction: Versions,
    /// Whether the open transaction changes something if it ends now.
    has_writes: bool,
    /// Where the last operation has begun.
    before_asked: Place,
    /// The number of the present stretch, and where it has begun (J18).
    stretch: (u32, Place),
    /// Whether the answers in that stretch do not count, if the attempt ends now.
    is_tentative: bool,
}

/// A value as a journal is going to have it.
pub(crate) enum Copied {
    Whole(Bytes),
    Patched(Patch, Value),
    TooLong,
}

/// What the journal of a woken instance says about an operation.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Replay {
    /// The operation has to be carried out.
    New,
    /// The operation was done before. [`Recorder::answer_in`] finds its answer in this entry.
    Entry(Bytes),
    /// A cancel stops the function before the operation (J7).
    Stop,
    /// The function did something else at this place.
    Differs { number: u32, recorded: Kind },
}

impl Recorder {
    pub(crate) fn new(all: &Rc<RefCell<Journals>>, slot: Slot, known_as: InstanceId) -> Self {
        let mut journals = all.borrow_mut();
        journals.running += 1;
        let ahead = journals.woken(slot).map(|woken| Bytes::copy_from_slice(&woken.journal.bytes));
        let secrets = journals.woken(slot).map(|woken| woken.secrets.clone()).unwrap_or_default();
        let tries = journals.woken(slot).map(|woken| woken.tries).unwrap_or_default();
        let argument_hashes =
            journals.woken(slot).map(|woken| woken.argument_hashes.clone()).unwrap_or_default();
        let own_max = if slot == Slot::ROOT { usize::MAX } else { CALLEE_MAX_BYTES };

        Self {
            all: Rc::clone(all),
            slot,
            own: Unended {
                secrets,
                tries,
                argument_hashes,
                ..Unended::new(known_as, Journal::default())
            },
            max_bytes: journals.max_bytes.min(own_max),
            patched_ahead: ahead.as_ref().map(versions::patched_values).unwrap_or_default(),
            versions: Versions::new(),
            versions_of_transaction: Versions::new(),
            has_writes: false,
            before_asked: Place::default(),
            stretch: (0, Place::default()),
            is_tentative: false,
            ahead: ahead.unwrap_or_default(),
            asked: None,
            ahead_after: None,
            before_transaction: None,
            before_batch: None,
            start: None,
            starts: 0,
            argument_hash: None,
            argument_hashes: 0,
            before_unknown: None,
            replayed_way: None,
            is_stopped_in_doubt: false,
        }
    }

    /// Keeps this read set with the journal from now on. Returns the one that the instance was woken with
    /// (J17).
    pub(crate) fn keep_reads(&mut self, reads: Rc<RefCell<ReadSet>>) -> ReadSet {
        self.own.reads = reads;
        let all = self.all.borrow();
        all.woken(self.slot).map(|woken| woken.reads.borrow().clone()).unwrap_or_default()
    }

    /// Notes the stretch of the operation that was asked for last. `reread_at` is the position of the last
    /// step that has had a stretch made anew (J18).
    pub(crate) fn note_stretch(&mut self, number: u32, reread_at: SeqNum) {
        if number == self.stretch.0 {
            return;
        }
        (self.stretch, self.own.reread_at) = ((number, self.before_asked), reread_at);
        self.all.borrow_mut().forget_before_reread(self.slot, self.before_asked, reread_at);
    }

    /// Notes that the present stretch could be made anew. So its ended callees have only looked (J15).
    pub(crate) fn note_only_looks(&mut self) {
        let (place, all) = (self.stretch.1, self.all.borrow());
        // An earlier run may have acted on what is replayed, or have got further.
        let is_new = all.woken(self.slot).is_none_or(|woken| woken.journal.len <= place.mark.1)
            && all.starts.of(self.slot).len() == self.starts;
        if is_new && place.calls < self.own.journal.calls && !broken!(CalleeLooksKept) {
            self.own.before_looks = Some(place);
        }
    }

    const fn place(&self) -> Place {
        let Self { own: Unended { journal, .. }, starts, argument_hashes, .. } = self;
        Place {
            mark: journal.mark(),
            calls: journal.calls,
            starts: *starts,
            argument_hashes: *argument_hashes,
        }
    }

    /// Notes whether the answers in the present stretch are forgotten, if the attempt ends now (J18).
    pub(crate) const fn note_tentative(&mut self, is_tentative: bool) {
        self.is_tentative = is_tentative;
    }

    /// Notes that the function asks for an operation. `is_other_version` says whether a person has chosen
    /// another version of the function. That one may read other objects than the journal has.
    pub(crate) fn ask(&mut self, asked: Option<Asked>, is_other_version: bool) -> Replay {
        if asked.is_some() {
            (self.own.pin, self.own.may_have_sent) = (None, false);
        }
        let has_entry = |asked: &Asked| asked.kind != Kind::Join || self.is_in_transaction();
        (self.asked, self.ahead_after) = (asked.filter(has_entry), None);
        (self.start, self.replayed_way, self.argument_hash) = (None, None, None);
        self.before_unknown.take_if(|_| self.asked.is_some());
        self.before_asked = self.place();
        let Some(asked) = self.asked.filter(|_| !self.ahead.is_empty()) else { return Replay::New };

        let mut entries = self.ahead.clone();
        while let Ok((recorded, answer, rest)) = first_entry(&entries) {
            let rest = entries.slice_ref(rest);
            if recorded.answers(asked) {
                self.ahead_after = Some(rest);
                self.replayed_way = Some(Way::of(asked.kind, Some(answer)));
                return Replay::Entry(entries);
            }
            if recorded.kind == Kind::Stop && broken!(StopPassed) {
                self.ahead = Bytes::new();
                return Replay::New;
            } else if recorded.kind == Kind::Stop {
                return Replay::Stop;
            } else if is_other_version && recorded.kind.only_looks() {
                entries = rest;
            } else if is_other_version && asked.kind.only_looks() {
                return Replay::New;
            } else {
                return Replay::Differs { number: self.own.journal.len, recorded: recorded.kind };
            }
        }

        if !asked.kind.only_looks() {
            self.ahead = Bytes::new();
        }
        Replay::New
    }

    /// Notes that the operation which was asked for is this start, and compares it with the one that another
    /// attempt has made here (J8). `accepts_input` says whether a person lets the input differ, and
    /// `compares_own` whether a version has to repeat its own.
    pub(crate) fn begin_start(
        &mut self,
        now: Start,
        version: Version,
        accepts_input: bool,
        compares_own: bool,
    ) -> Result<(), Difference> {
        self.start = (!self.is_in_transaction()).then_some(now);
        if compares_own && self.earlier_start().is_some_and(|it| it.is_contradicted_by(now)) {
            return Err(Difference::Own);
        }
        let Some(earlier) = self.earlier_start().filter(|it| it.binds(version)) else {
            return Ok(());
        };
        let Some(difference) = earlier.difference(now) else { return Ok(()) };

        let mut all = self.all.borrow_mut();
        let is_free = earlier.way == Way::Callee
            && all.has_only_looked(self.slot.callee(self.own.journal.calls));
        match (all.starts.find(self.slot, self.starts), difference) {
            (Some(earlier), Difference::Input) if is_free => *earlier = now,
            (Some(earlier), Difference::Input) if accepts_input => earlier.accept(version),
            (_, Difference::Unknown) if is_free || accepts_input => {}
            _ => return Err(difference),
        }
        Ok(())
    }

    /// Notes the argument hash of the operation that was asked for. Returns whether its entry matches that,
    /// if it has one (J11).
    pub(crate) fn begin_argument_hash(&mut self, now: ArgumentHash) -> bool {
        self.argument_hash = Some(now);
        let all = self.all.borrow();
        let woken = all.woken(self.slot).filter(|_| self.ahead_after.is_some());
        let own = woken.and_then(|woken| woken.own_hashes.find(self.own.journal.len));
        own.into_iter()
            .chain(self.own.argument_hashes.find(self.argument_hashes))
            .all(|it| it.answers(now))
    }

    fn earlier_start(&self) -> Option<Start> {
        self.start.and_then(|_| self.all.borrow().starts.of(self.slot).get(self.starts).copied())
    }

    /// The way in which an earlier attempt has made the start that was asked for. A refusal counts only if
    /// further starts have followed it, because their numbers depend on it.
    pub(crate) fn earlier_way(&self) -> Option<Way> {
        if let Some(way) = self.replayed_way {
            return Some(way);
        }
        let (earlier, all) = (self.earlier_start()?, self.all.borrow());
        let is_same = earlier.function == self.start?.function;
        let counts =
            all.starts.of(self.slot)[self.starts..].iter().any(|it| it.way != Way::Refused);
        (is_same && counts).then_some(earlier.way)
    }

    /// The number of the next call or spawn, from 1.
    pub(crate) const fn next_start(&self) -> usize {
        self.starts + 1
    }

    /// Whether a function that ends now leaves out a start of another version which has had an effect (J8).
    pub(crate) fn leaves_start_out(&self, version: Version) -> bool {
        let (all, mut callees) = (self.all.borrow(), self.own.journal.calls..);
        all.starts.of(self.slot).iter().skip(self.starts).any(|start| {
            let callee = if start.way == Way::Callee { callees.next() } else { None };
            start.binds(version)
                && !callee.is_some_and(|it| all.has_only_looked(self.slot.callee(it)))
        })
    }

    /// Notes that the function has ended outside of a side effect, and has noted this many undo calls.
    /// Returns how many of them it has to make, if its journal stops it here (J7).
    pub(crate) fn end(&mut self, undos: u32, is_other_version: bool) -> Option<u32> {
        self.own.may_have_sent = false;
        let mut next = first_entry(&self.ahead).ok()?;
        while is_other_version && next.0.kind.only_looks() {
            next = first_entry(next.2).ok()?;
        }

        let (Asked { kind: Kind::Stop, names }, answer, rest) = next else { return None };
        let is_in_doubt = answer == Recorded::Absent;
        let recorded = u32::try_from(names).ok().filter(|recorded| *recorded <= undos)?;
        self.ahead = self.ahead.slice_ref(rest);
        self.before_unknown = None;
        self.is_stopped_in_doubt = is_in_doubt;
        self.own.journal.push_stop(recorded, is_in_doubt && !broken!(DoubtNotCarried));
        Some(if broken!(StopWithOwnUndos) { undos } else { recorded })
    }

    /// Asks to have the function stopped where it has just failed, with this many undo calls (J7).
    pub(crate) fn want_stop(&mut self, undos: u32) {
        self.own.undos = self.ahead.is_empty().then_some(undos);
    }

    /// Notes that the function has failed at a result that it cannot read (J13).
    pub(crate) const fn note_unread_result(&mut self) {
        self.own.lacks_result = true;
    }

    /// Whether the function is stopped, and has to end in doubt (J13).
    pub(crate) const fn is_stopped_in_doubt(&self) -> bool {
        self.is_stopped_in_doubt
    }

    /// Notes that the function may send a side effect from now on.
    pub(crate) const fn note_sending(&mut self) {
        self.own.may_have_sent = true;
    }

    /// Whether entries are still to be replayed, after the operation that was asked for.
    pub(crate) fn has_entries_ahead(&self) -> bool {
        !self.ahead_after.as_ref().unwrap_or(&self.ahead).is_empty()
    }

    /// The answer in an entry of [`Replay::Entry`].
    pub(crate) fn answer_in(entry: &[u8]) -> Option<Recorded<'_>> {
        first_entry(entry).ok().map(|(_, answer, _)| answer)
    }

    /// The value of such an entry, if it has a patch.
    pub(crate) fn patched_value(&self, entry: &[u8]) -> Option<Value> {
        self.patched_ahead.get(&entry.len()).cloned()
    }

    /// The first operation in the journal that the function has left out, when it ends.
    pub(crate) fn left_out(&self, is_other_version: bool) -> Option<(u32, Kind)> {
        let mut entries = &self.ahead[..];
        while let Ok((recorded, _, rest)) = first_entry(entries) {
            if !is_other_version || !recorded.kind.only_looks() {
                return Some((self.own.journal.len, recorded.kind));
            }
            entries = rest;
        }
        None
    }

    /// Notes that the function has read a secret (J5).
    pub(crate) fn note_secret(&mut self, name: &str, sealed: Bytes) {
        let before = self.own.secrets.get(name).map_or(0, |read| read.entries);
        let entries = self.own.journal.len.max(before);
        self.own.secrets.insert(name.to_owned(), ReadSecret { entries, sealed });
    }

    /// The sealed secret that the function had read when it was here before its root was suspended (J5).
    pub(crate) fn replayed_secret(&self, name: &str) -> Option<Bytes> {
        let all = self.all.borrow();
        let read = all.woken(self.slot)?.secrets.get(name)?;
        (self.own.journal.len <= read.entries).then(|| read.sealed.clone())
    }

    /// The tries of the side effect that was asked for (J6). At first, they are those of earlier runs.
    pub(crate) const fn tries(&mut self) -> &mut Tries {
        &mut self.own.tries
    }

    /// Notes what the operation that was asked for waits for.
    pub(crate) fn pin(&mut self, pin: Pin) {
        self.own.pin = self.ahead.is_empty().then_some(pin);
    }

    /// The number of entries.
    pub(crate) const fn entries(&self) -> u32 {
        self.own.journal.len
    }

    /// Notes that the operation which was asked for may have an effect from now on.
    pub(crate) const fn begin_effect(&mut self) {
        self.own.lacks_effect = true;
    }

    /// Notes that the operation which was asked for has failed without any effect.
    pub(crate) const fn forget_effect(&mut self) {
        self.own.lacks_effect = false;
    }

    /// The kind of the operation whose answer is to be recorded, if there is one.
    pub(crate) fn asked(&self) -> Option<Kind> {
        self.asked.map(|asked| asked.kind)
    }

    /// The length of the journal.
    pub(crate) const fn len_bytes(&self) -> usize {
        self.own.journal.bytes.len()
    }

    /// Copies what the journal needs of the answer to the operation that was asked for. `was_whole` says that
    /// it is replayed from an entry without a patch: the journal has to repeat that entry.
    pub(crate) fn copy(&self, value: &Value, was_whole: bool) -> Copied {
        let (journal, len) = (&self.own.journal, value.len_bytes());
        let room = self.max_bytes.checked_sub(journal.bytes.len()).filter(|_| !journal.is_cut);
        let Some(room) = room else { return Copied::TooLong };

        let names =
            self.asked.filter(|it| versions::is_long(*it, len) && !was_whole).map(|it| it.names);
        let last =
            names.and_then(|it| self.versions_of_transaction.get(&it).or(self.versions.get(&it)));
        match last.and_then(|last| value.patch_from(last, room.min(len / 2))) {
            Some(patch) => Copied::Patched(patch, value.without_buffer()),
            None if len <= room => Copied::Whole(value.bytes()),
            None => Copied::TooLong,
        }
    }

    /// Notes the value that is recorded next, so that a patch can follow it (J14).
    pub(crate) fn note_version(&mut self, copied: &Copied) {
        let Some(asked) = self.asked else { return };
        let value = match copied {
            Copied::Whole(bytes) if versions::is_long(asked, bytes.len()) => {
                Value::Bytes(bytes.clone())
            }
            Copied::Patched(_, value) => value.clone(),
            Copied::Whole(_) | Copied::TooLong => return,
        };
        match self.is_in_transaction() {
            true => self.versions_of_transaction.insert(asked.names, value),
            false => self.versions.insert(asked.names, value),
        };
    }

    /// Notes that the open transaction forgets its writes.
    pub(crate) const fn forget_writes(&mut self) {
        self.has_writes = false;
    }

    /// Notes whether the entry that comes next only looks (J15).
    fn note_look(&mut self, kind: Kind) {
        let is_in_body = self.is_in_transaction() && kind != Kind::End;
        self.has_writes =
            kind != Kind::Begin && (self.has_writes || is_in_body && !kind.only_looks());
        let only_looks = kind.only_looks()
            || kind == Kind::Begin
            || is_in_body
            || kind == Kind::End && !self.has_writes;
        let before = self.own.before_looks.unwrap_or_else(|| self.place());
        // A wait or another run may have acted on an entry that is replayed.
        self.own.before_looks = (only_looks && self.ahead.is_empty()).then_some(before);
    }

    /// Records the answer to the operation that was asked for. `None`: the answer is too long.
    pub(crate) fn record(&mut self, answer: Option<Recorded<'_>>) {
        let Some(asked) = self.asked.take() else { return };
        self.note_look(asked.kind);
        if let Some(mut start) = self.start.take() {
            start.way = Way::of(asked.kind, answer);
            self.all.borrow_mut().starts.note(self.slot, self.starts, start);
            self.starts += 1;
        }
        let is_replayed = self.ahead_after.is_some();
        if let Some(ahead) = self.ahead_after.take() {
            self.ahead = ahead;
        } else if asked.kind == Kind::SideEffect {
            self.own.tries = Tries::default();
        }

        let journal = &mut self.own.journal;
        let argument_hash = self.argument_hash.take().filter(|_| !journal.is_cut);
        if let Some(argument_hash) = argument_hash {
            self.own.own_hashes.push(journal.len, argument_hash);
        }
        if asked.kind.has_argument_hash() {
            if let Some(argument_hash) =
                argument_hash.filter(|it| it.digest.is_some() && !is_replayed)
            {
                self.own.argument_hashes.push(self.argument_hashes, argument_hash);
            }
            self.argument_hashes += 1;
        }
        if let Some(Recorded::Refused(Refusal::UnknownTable | Refusal::UnknownFunction, _)) = answer
        {
            self.before_unknown = Some(journal.mark());
        }
        if (asked.kind, answer) == (Kind::Begin, Some(Recorded::Done)) {
            self.before_transaction = Some(journal.mark());
        } else if answer == Some(Recorded::Committed) {
            self.before_transaction = None;
            self.versions.extend(std::mem::take(&mut self.versions_of_transaction));
        }
        journal.push(asked, answer, self.max_bytes);
        self.own.lacks_effect = false;
    }

    /// Forgets the present run of a transaction's body, which does not count (J2).
    pub(crate) fn forget_transaction(&mut self) {
        self.own.lacks_effect = false;
        self.asked = None;
        self.cut_transaction();
    }

    fn cut_transaction(&mut self) {
        self.versions_of_transaction.clear();
        if let Some(before) = self.before_transaction.take() {
            self.own.journal.cut_to(before);
        }
    }

    /// Notes that the write which was asked for opens a batch.
    pub(crate) const fn begin_batch(&mut self) {
        let journal = &self.own.journal;
        self.before_batch = Some(journal.mark());
    }

    /// Notes that the log has all writes of the journal.
    pub(crate) const fn end_batch(&mut self) {
        self.before_batch = None;
    }

    pub(crate) const fn is_in_transaction(&self) -> bool {
        self.before_transaction.is_some()
    }

    /// The slot of the next callee. `None`: a transaction is open, so the call is an ordinary entry (J3).
    pub(crate) fn next_callee(&self) -> Option<Slot> {
        (!self.is_in_transaction()).then(|| self.slot.callee(self.own.journal.calls))
    }

    /// Notes how far the attempt of a root has come in the log.
    pub(crate) const fn note_reached(&mut self, reached: Option<Reached>) {
        self.own.reached = reached;
    }

    /// The encoded journals of a root at a wait. `None`: they are too long.
    pub(crate) fn encode_at_wait(&self) -> Option<Vec<u8>> {
        self.all
            .borrow()
            .encode(&Unended { lacks_effect: false, ..self.own.clone() }, LastLooks::Kept)
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        if let Some(before) = self.before_unknown.filter(|_| !broken!(UndeclaredStaysRefused)) {
            self.own.journal.cut_to(before);
        }
        self.cut_transaction();
        if let Some(before) = self.before_batch.filter(|_| !broken!(JournalHasLostBatch)) {
            self.own.journal.cut_to(before);
            self.own.lacks_effect = true;
        }

        let mut all = self.all.borrow_mut();
        all.running -= 1;

        // An attempt that has not replayed all entries has done nothing beyond them.
        let (journal, own_hashes) = match all.woken(self.slot).filter(|_| !self.ahead.is_empty()) {
            Some(woken) => (woken.journal.clone(), woken.own_hashes.clone()),
            None => {
                (std::mem::take(&mut self.own.journal), std::mem::take(&mut self.own.own_hashes))
            }
        };
        let woken = all.woken(self.slot).filter(|woken| woken.journal.len == journal.len);
        self.own.may_have_sent |= woken.is_some_and(|woken| woken.may_have_sent);
        let new = Unended::new(self.own.known_as, Journal::default());
        all.keep(
            self.slot,
            Unended { journal, own_hashes, ..std::mem::replace(&mut self.own, new) },
        );
        if self.is_tentative && self.ahead.is_empty() {
            all.forget(self.slot, self.stretch.1);
        }
    }
}
