//! Finds out whether a stored value that no source can send is garbage (C11).
//!
//! The other sources lack such a value. Either they have deleted it, or they have missed its write. Garbage
//! collection would tell, but it may never get there. A replaced node collects nothing, and a root that waits
//! for this copy holds the safe point. So the copy asks one source for the base or the result that could name
//! the value, and then searches this node's log after the position that this source has folded.

use std::time::Instant;

use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Key, StoreContents, is_named};
use halfmoon_wire::payload::Entry;
use halfmoon_wire::{
    Message, NodeId, RecordKind, RecordRef, Records, SeqNum, StateReply, StateRequest, broken,
};

use super::{CopyStep, Route, Source, Stage, StateCopy};
use crate::limits::COPY_RETRY_MIN;
use crate::state::Hole;
use crate::state::hole::{describe, just_before};

/// The question whether anything names a stored value.
#[derive(Debug)]
pub(super) struct Inquiry {
    value: Key,
    step: Step,
}

#[derive(Debug)]
enum Step {
    /// The source is asked what it has under the key `namer`.
    Ask { source: NodeId, namer: Key, token: Option<u64> },
    /// Nothing names the value up to this position. The records after it have to be searched.
    Search(SeqNum),
    /// Nothing names the value.
    Unnamed,
}

/// A store of which at most one key is known. A read of another key fails with that key.
struct Excerpt<'a>(Option<(&'a [u8], Option<&'a [u8]>)>);

impl<'a> StoreContents for Excerpt<'a> {
    type Value = &'a [u8];
    type Error = Key;

    fn get(&self, key: &[u8]) -> Result<Option<&'a [u8]>, Key> {
        self.0.filter(|(known, _)| *known == key).map(|(_, value)| value).ok_or_else(|| key.into())
    }

    fn keys(&self, from: &[u8], _: &[u8], _: usize) -> Result<Vec<Key>, Key> {
        Err(from.into())
    }
}

impl StateCopy {
    /// Lets the copy leave out garbage. The caller has to answer [`Self::next_to_search`].
    pub(crate) fn with_log(self) -> Self {
        Self { has_log: true, ..self }
    }

    /// The first record that the copy wants for [`Self::search`].
    pub(crate) fn next_to_search(&self) -> Option<SeqNum> {
        match self.inquiry.as_ref()?.step {
            Step::Search(upto) => Some(upto.next()),
            Step::Ask { .. } | Step::Unnamed => None,
        }
    }

    /// Searches records of this node's log. If one names the value, or is missing, the copy goes on waiting.
    pub(crate) fn search(&mut self, records: &[u8]) {
        let Some(Inquiry { value, step: Step::Search(upto) }) = &mut self.inquiry else { return };
        let is_unnamed = Records::new(records).all(|record| {
            *upto = upto.next();
            record.is_ok_and(|record| record.seq() == *upto && !names(&record, value))
        });
        if !is_unnamed && !broken!(ValueOfRecordLeftOut) {
            self.inquiry = None;
        }
    }

    /// Notes that the log has no further records. The sources are asked again at once.
    pub(crate) fn end_search(&mut self, now: Instant) {
        let Some(Inquiry { step: step @ Step::Search(_), .. }) = &mut self.inquiry else { return };
        *step = Step::Unnamed;
        for source in self.sources.iter_mut().filter(|it| it.stage == Stage::Waiting) {
            (source.due, source.retry_after) = (now, COPY_RETRY_MIN);
        }
    }

    /// Whether this hole is known to be garbage.
    pub(super) fn is_garbage(&self, hole: &Hole) -> bool {
        let is_so =
            |it: &Inquiry| matches!(it.step, Step::Unnamed) && hole.key() == Some(&it.value);
        self.inquiry.as_ref().is_some_and(is_so) && !broken!(GarbageStopsCopy)
    }

    /// Begins an inquiry about the key at which the copy stands, unless its source has answered one.
    pub(super) fn inquire(&mut self, value: Key) {
        let is_answered = |it: &Inquiry| it.value == value && !matches!(it.step, Step::Ask { .. });
        if !self.has_log || !Kind::Value.matches(&value) || self.inquiry.iter().any(is_answered) {
            return;
        }

        // A source that has deleted the value knows best. But the log has to go on where it has folded.
        let merit = |it: &&Source| {
            let folded = it.feed.folded();
            (folded >= self.log_start, it.feed.hole_at(&value).is_none(), folded)
        };
        let source = self.sources.iter().filter(|it| it.node != self.own_node).max_by_key(merit);
        let namer = is_named(&Excerpt(None), &value).err();
        let step =
            |(source, namer): (&Source, Key)| Step::Ask { source: source.node, namer, token: None };
        self.inquiry = source.zip(namer).map(step).map(|step| Inquiry { value, step });
    }

    /// Returns the request of the inquiry, if this source can get it now.
    pub(super) fn next_question(&mut self, index: usize, now: Instant) -> Option<CopyStep> {
        let Step::Ask { source: asked, namer, token } = &mut self.inquiry.as_mut()?.step else {
            return None;
        };
        let source = &mut self.sources[index];
        let Stage::Ready(route @ Route::Lane(lane)) = source.stage else { return None };
        if source.node != *asked || now < source.due {
            return None;
        }

        self.last_token += 1;
        let (token, after) = (*token.insert(self.last_token), &just_before(namer));
        (source.stage, source.due) = (Stage::Asked { route, token }, source.patience.begin(now));
        let request = StateRequest::Scan { after, offset: 0 };
        let message = Message::State { token, epoch: self.epoch, request }.to_bytes();
        Some(CopyStep::Send { lane, message })
    }

    /// Takes the answer to the request of the inquiry. Returns `false` if it is that to another request.
    pub(super) fn take_answer(&mut self, token: u64, reply: &StateReply<'_>) -> bool {
        let is_asked =
            |it: &mut Inquiry| matches!(it.step, Step::Ask { token: Some(it), .. } if it == token);
        let Some(Inquiry { value, step: Step::Ask { namer, .. } }) = self.inquiry.take_if(is_asked)
        else {
            return false;
        };

        if let Some((found, folded)) = value_in(reply, &namer)
            && (is_named(&Excerpt(Some((&namer, found))), &value) == Ok(false)
                || broken!(ValueOfBaseLeftOut))
        {
            self.inquiry = Some(Inquiry { value, step: Step::Search(folded) });
        }
        true
    }

    /// Ends the inquiry once its key is merged.
    pub(super) fn end_inquiry(&mut self, is_left_out: bool) {
        let ended = self.inquiry.take_if(|it| it.value <= self.merged_upto);
        if let Some(Inquiry { value, step: Step::Unnamed }) = ended.filter(|_| is_left_out) {
            tracing::warn!(node = %self.own_node, damage = describe(&value),
                "an old value does not read back on a source: nothing names it, so the copy leaves it out");
        }
    }
}

/// What the answer to a scan from this key on says: the value of the key, and how far the log was folded.
fn value_in<'a>(reply: &StateReply<'a>, key: &[u8]) -> Option<(Option<&'a [u8]>, SeqNum)> {
    if let StateReply::Hole { first, folded, .. } = reply {
        return (**first > *key).then_some((None, *folded));
    }
    let StateReply::Page { items, end, folded } = reply else { return None };
    match items.first() {
        Some(item) if item.key == key => item.is_whole().then_some((Some(item.bytes), *folded)),
        Some(item) => (item.key > key).then_some((None, *folded)),
        None => end.then_some((None, *folded)),
    }
}

/// Whether a record names the stored value with this key.
fn names(record: &RecordRef<'_>, value: &Key) -> bool {
    let mut is_named = false;
    if record.kind() == RecordKind::Data
        && let Ok(entry) = Entry::decode(record.payload())
    {
        entry.stored_values(|named| is_named |= key::value_of(&named) == *value);
    }
    is_named
}
