//! The tables of tags: for each tag of the log, its length, its last record, and links back to its earlier
//! records.
//!
//! A record has a *place* in each of its tags. Each place has a *link* to the place before it in the same
//! tag. Lookups ignore the places of trimmed records. Those places are removed little by little.
//!
//! The places of a tag are counted from 0. A *position* is always one in the log, a [`SeqNum`].

use std::collections::VecDeque;

use halfmoon_wire::{SeqNum, Tag, broken};
use rustc_hash::FxHashMap;

/// The default limit on the number of places in all tags together. Places of trimmed records count until they
/// are removed.
pub const PLACES_MAX_DEFAULT: u64 = 1 << 26;

/// Bytes of memory that one place may take, here or in the index of an engine. This estimate assumes that
/// most tags have one record, and that the hash tables are at least half full.
pub const PLACE_BYTES: u64 = 96;

/// For each new place, this many places of trimmed records are removed. So the tables do not grow while they
/// still have places of trimmed records.
const FORGOTTEN_PER_PLACE: usize = 2;

/// A shard with at least this capacity gives memory back once it is less than an eighth full.
const SHRINK_FROM: usize = 1024;

/// The most places that the sequencer searches back in a tag, for one condition of an append.
///
/// If a tag is longer than an append expects, another record has the place that the append wanted. The
/// refusal names that record, unless it is further back than this.
pub const CONFLICT_SEARCH_MAX: u64 = 1 << 16;

/// The number of shards of the table of tags. A hash map that grows is copied, which stops the ordering
/// thread. Shards keep each such stop short.
const SHARDS: usize = 256;

const LINKS_PER_CHUNK: usize = 4096;

/// Stands for the index of a link that does not exist.
const NO_LINK: u64 = u64::MAX;

/// The sizes of the tables. Places of trimmed records count until they are removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TableSizes {
    /// The number of tags.
    pub tags: usize,
    /// The number of places in all tags.
    pub places: u64,
}

/// The end of a tag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TagState {
    /// The place in the tag that the next record gets. This is not a count of the tag's records, because
    /// trimmed records had places, too.
    pub(crate) length: u64,
    /// The position in the log of the tag's last record.
    pub(crate) last: SeqNum,
    /// The index of the last record's link.
    link: u64,
}

/// The place of a record in one tag, with a link to the place before it.
#[derive(Clone, Copy, Debug)]
struct Link {
    seq: SeqNum,
    tag: Tag,
    /// The index of the link of the place before, or [`NO_LINK`].
    prev: u64,
}

/// The record at a place of a tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AtPlace {
    Record(SeqNum),
    /// The record is trimmed.
    Trimmed,
    /// The record is further back than `CONFLICT_SEARCH_MAX`.
    TooFar,
}

/// The tags of the log, with the records in each.
#[derive(Clone, Debug)]
pub(crate) struct Tags {
    shards: Vec<FxHashMap<u64, TagState>>,
    /// The number of tags in all shards.
    len: usize,
    /// The log is trimmed up to here.
    start: SeqNum,
    /// The links of all places, in the order of the log, in chunks.
    links: VecDeque<Vec<Link>>,
    /// The index of the first link that is kept. It is in the first chunk.
    first_link: u64,
    next_link: u64,
    /// With more places than this, appends with tags are refused as `Overloaded`. Replayed records are always
    /// accepted, because they are in the log.
    places_max: u64,
}

impl Tags {
    pub(crate) fn new() -> Self {
        let shards = (0..SHARDS).map(|_| FxHashMap::default()).collect();
        let places_max = PLACES_MAX_DEFAULT;
        let (links, start) = (VecDeque::new(), SeqNum::ZERO);
        Self { shards, len: 0, start, links, first_link: 0, next_link: 0, places_max }
    }

    pub(crate) fn sizes(&self) -> TableSizes {
        TableSizes { tags: self.len, places: self.next_link - self.first_link }
    }

    /// The end of a tag. `None` if the tag has no record, or only trimmed ones.
    pub(crate) fn find(&self, tag: Tag) -> Option<TagState> {
        let state = self.shards[shard_of(tag)].get(&tag.0).copied();
        state.filter(|state| state.last > self.start)
    }

    pub(crate) const fn limit_places(&mut self, places_max: u64) {
        self.places_max = places_max;
    }

    /// Whether a record with so many tags may ever be ordered. Engines begin no calls once seven eighths of
    /// the places are taken. A wide commit must not take the rest, which the others need to end.
    pub(crate) const fn admits(&self, tags: usize) -> bool {
        tags <= halfmoon_wire::limits::narrow::TAGS_MAX || tags as u64 <= self.places_max / 16
    }

    /// Whether there is room for this many more places.
    pub(crate) fn has_room(&self, more: usize) -> bool {
        more == 0 || self.sizes().places.saturating_add(more as u64) <= self.places_max
    }

    /// Puts the newest record at the end of a tag, and returns its place there. A record that names a tag
    /// twice has one place in it.
    pub(crate) fn join(&mut self, tag: Tag, seq: SeqNum) -> u64 {
        self.add_place(tag, seq, None)
    }

    /// Puts the newest record at a given place in a tag.
    pub(crate) fn join_at(&mut self, tag: Tag, seq: SeqNum, place: u64) {
        self.add_place(tag, seq, Some(place));
    }

    /// Puts the newest record into a tag, at `place` or at the end. Returns its place.
    fn add_place(&mut self, tag: Tag, seq: SeqNum, place: Option<u64>) -> u64 {
        let empty = TagState { length: 0, last: SeqNum::ZERO, link: NO_LINK };
        let state = self.shards[shard_of(tag)].entry(tag.0).or_insert_with(|| {
            self.len += 1;
            empty
        });
        let names_tag_twice = state.last == seq;
        if names_tag_twice {
            return state.length - 1;
        }

        // The places of a tag begin again at 0 once all of its records are trimmed.
        if state.last <= self.start {
            *state = empty;
        }

        let place = place.unwrap_or(state.length);
        let prev = std::mem::replace(&mut state.link, self.next_link);
        (state.length, state.last) = (place.saturating_add(1), seq);
        self.push_link(Link { seq, tag, prev });
        self.forget_trimmed(FORGOTTEN_PER_PLACE);
        place
    }

    /// Finds the record at `place`, which is lower than the tag's length.
    pub(crate) fn find_at(&self, state: TagState, place: u64) -> AtPlace {
        let steps_back = (state.length - 1).saturating_sub(place);
        if steps_back > CONFLICT_SEARCH_MAX {
            return AtPlace::TooFar;
        }

        let mut link = self.link(state.link);
        for _ in 0..steps_back {
            link = link.and_then(|link| self.link(link.prev));
        }

        let kept = link.filter(|link| link.seq > self.start);
        kept.map_or(AtPlace::Trimmed, |link| AtPlace::Record(link.seq))
    }

    /// Notes that the log is trimmed up to `start`. A tag without a later record is treated as if it had
    /// never existed.
    pub(crate) fn trim(&mut self, start: SeqNum) {
        self.start = self.start.max(start);
    }

    /// Removes up to `places_max` places of trimmed records. Returns whether there are more.
    pub(crate) fn forget_trimmed(&mut self, places_max: usize) -> bool {
        for _ in 0..places_max {
            let Some(oldest) = self.oldest_trimmed() else { return false };
            let states = &mut self.shards[shard_of(oldest.tag)];
            if states.get(&oldest.tag.0).is_some_and(|state| state.last == oldest.seq) {
                states.remove(&oldest.tag.0);
                self.len -= 1;
                if states.capacity() >= SHRINK_FROM && states.len() < states.capacity() / 8 {
                    states.shrink_to(2 * states.len());
                }
            } else if broken!(LengthIsACount)
                && let Some(state) = states.get_mut(&oldest.tag.0)
            {
                state.length = state.length.saturating_sub(1);
            }

            self.first_link += 1;
            if self.first_link.is_multiple_of(LINKS_PER_CHUNK as u64) {
                self.links.pop_front();
            }
        }

        self.oldest_trimmed().is_some()
    }

    /// Returns the oldest place, if its record is trimmed.
    fn oldest_trimmed(&self) -> Option<Link> {
        self.link(self.first_link).filter(|link| link.seq <= self.start)
    }

    /// The link with this index, unless it was removed.
    fn link(&self, index: u64) -> Option<Link> {
        if index < self.first_link {
            return None;
        }
        let start_of_chunks = self.first_link - self.first_link % LINKS_PER_CHUNK as u64;
        let offset = usize::try_from(index - start_of_chunks).ok()?;
        self.links.get(offset / LINKS_PER_CHUNK)?.get(offset % LINKS_PER_CHUNK).copied()
    }

    fn push_link(&mut self, link: Link) {
        match self.links.back_mut() {
            Some(chunk) if chunk.len() < LINKS_PER_CHUNK => chunk.push(link),
            _ => {
                let mut chunk = Vec::with_capacity(LINKS_PER_CHUNK);
                chunk.push(link);
                self.links.push_back(chunk);
            }
        }

        self.next_link += 1;
    }
}

/// Returns the index of a tag's shard. A tag is a hash, so its first byte will do. The map within a shard
/// depends on other bits of the tag.
const fn shard_of(tag: Tag) -> usize {
    tag.0.to_be_bytes()[0] as usize
}
