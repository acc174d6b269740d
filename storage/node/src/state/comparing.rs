//! The state store's part in a *refill*, on both sides: the member that asks, and the one that answers.
//! `refill.rs` has the rules.

use std::collections::BTreeMap;
use std::sync::Arc;

use halfmoon_fold::{Key, key};
use halfmoon_wire::{Outline, SeqNum, StateReply, StateRequest};

use crate::lanes::Lanes;
use crate::state::answer::{Pending, Wanted};
use crate::state::selection::{digest, parse_outline};
use crate::state::{DatabaseRead, Page, PeerRequest, Put, Selection, State};

/// Another member's request for what it has missed in a range of keys.
#[derive(Clone, Debug)]
pub(super) struct Comparison {
    after: Key,
    upto: Key,
    known: Known,
    /// The last entry that the state log had accepted before the request. The answer waits until the database
    /// has it.
    pub(super) needed: u64,
    /// The writers of all entries from before this node's start knew no later position.
    tail: SeqNum,
}

/// What the other member has in the range.
#[derive(Clone, Debug)]
enum Known {
    Digest(u128),
    Outline(Arc<BTreeMap<Key, Arc<[u8]>>>),
}

/// The part of its own outline that this node reads for its refill.
pub(super) enum OwnOutline {
    None,
    /// The database reads it, under this id.
    Reading(u64),
    Read(Page),
}

impl Comparison {
    /// What the database has to read for the answer.
    pub(super) fn selection(self) -> Selection {
        let Self { after, upto, known, .. } = self;
        match known {
            Known::Digest(_) => Selection::Outline { after },
            Known::Outline(outline) => Selection::Missed { after, upto, outline },
        }
    }

    /// Whether this page of an outline covers the range, and has this digest there.
    fn has_digest(&self, page: &Page, expected: u128) -> bool {
        let is_covered = page.end || page.items.last().is_some_and(|(key, _)| *key >= self.upto);
        let in_range = page.items.partition_point(|(key, _)| *key <= self.upto);
        is_covered && digest(&page.items[..in_range]) == expected
    }
}

impl OwnOutline {
    /// Takes the page that the database has read under this id, unless another one is wanted by now.
    pub(super) fn finish(&mut self, id: u64, page: Page) {
        if matches!(*self, Self::Reading(wanted) if wanted == id) {
            *self = Self::Read(page);
        }
    }
}

impl<F: Clone> State<F> {
    /// Handles a [`StateRequest::Compare`]. `tail` is the end of the log according to the node's last
    /// welcome.
    pub(crate) fn compare(
        &mut self,
        request: &PeerRequest<'_>,
        tail: Option<SeqNum>,
        lanes: &mut Lanes,
    ) {
        let PeerRequest { id, epoch, content } = *request;
        let StateRequest::Compare { after, upto, outline } = content else { return };
        let Some(tail) = tail.filter(|_| self.has_all_state && epoch == self.promised) else {
            let why = "this node copies the state, or is in another epoch";
            return lanes.answer(id, StateReply::Failed(why));
        };
        let known = match outline {
            Outline::Digest(digest) => Known::Digest(digest),
            Outline::Whole(bytes) => match parse_outline(bytes) {
                Some(outline) => Known::Outline(Arc::new(outline)),
                None => return lanes.close(id.lane, &"its outline does not parse"),
            },
        };

        let (after, upto, needed) = (after.into(), upto.into(), self.last_accepted());
        let comparison = Box::new(Comparison { after, upto, known, needed, tail });
        self.queue_scan(Pending { id, wanted: Wanted::Missed(comparison) }, lanes);
    }

    /// Answers a comparison with the page that the database has read for it.
    pub(super) fn finish_comparison(
        &mut self,
        read: &DatabaseRead,
        comparison: &Comparison,
        page: &Page,
        lanes: &mut Lanes,
    ) {
        let (items, end) = match comparison.known {
            Known::Digest(digest) => (Vec::new(), comparison.has_digest(page, digest)),
            Known::Outline(_) => {
                let (items, end, _) = self.fit_page(read, &comparison.after, page, lanes);
                (items, end)
            }
        };
        let latest = comparison.tail.max(self.latest_known());
        read.pending.answer(StateReply::Missed { items, end, latest }, lanes);
    }

    /// Begins to read this node's outline after a key.
    pub(crate) fn read_own_outline(&mut self, after: Key) {
        self.last_read += 1;
        self.own_outline = OwnOutline::Reading(self.last_read);
        self.database.select(self.last_read, Selection::Outline { after });
    }

    /// Takes the page of [`Self::read_own_outline`], once it is read.
    pub(crate) fn take_own_outline(&mut self) -> Option<Page> {
        let OwnOutline::Read(page) = &mut self.own_outline else { return None };
        let page = std::mem::take(page);
        self.own_outline = OwnOutline::None;
        Some(page)
    }

    /// The round of garbage collection to which the next deletable tombstone belongs.
    pub(crate) const fn tombstone_round(&self) -> u64 {
        self.garbage.tombstone_round
    }

    /// Writes an entry that this node has missed. Its writer knew the log at most up to `latest`.
    pub(crate) fn put_missed(&mut self, put: Put, latest: SeqNum) {
        self.snapshots.note_known(latest);
        let binary = key::binary_of_piece(&put.key).and_then(|binary| key::parse_binary(&binary));
        if let Some(hash) = binary {
            self.garbage.note_put(key::id_of_binary(&hash), latest);
            self.garbage.has_new_binaries = true;
        } else if let Some((_, Some(id))) = key::parse_object(&put.key) {
            self.garbage.note_put(id, latest);
        }
        self.put(put);
    }
}
