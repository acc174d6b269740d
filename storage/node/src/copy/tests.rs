//! Tests copies whose sources fail, change while they are read, or send damaged pages.

mod garbage;
mod holes;

use std::collections::BTreeMap;
use std::ops::Bound;

use halfmoon_fold::key;
use halfmoon_wire::{Incarnation, ObjectKey, SeqNum, StoredItem, ValueId, WriteRank};
use proptest::prelude::*;

use super::*;
use crate::state::entry::cell_head;

/// The node that copies the state.
const OWN: NodeId = NodeId(9);

/// The most bytes of values on a page. This is so short that most values are sent in parts.
const PAGE_BYTES: usize = 40;

/// A request for the first page after a key.
struct PageRequest {
    lane: LaneId,
    token: u64,
    after: Vec<u8>,
    /// How many bytes of the first value the copy already has.
    offset: usize,
    known: Option<PageDigest>,
}

/// A node with the state.
#[derive(Default)]
struct TestSource {
    stored: BTreeMap<Vec<u8>, Vec<u8>>,
    /// What the source cannot read, in the order of keys.
    holes: Vec<Hole>,
    lane: Option<LaneId>,
    /// The request that the source has not answered yet.
    request: Option<PageRequest>,
    /// The key and the value of which only a part was sent.
    partly_sent: Option<(Vec<u8>, Vec<u8>)>,
    /// The log is folded up to here.
    folded: u64,
    can_confirm: bool,
    sent_bytes: usize,
}

impl TestSource {
    /// Writes a cell, unless the source has a newer one. The length of the value depends on the cursor.
    fn put_cell(&mut self, key: u8, cursor: u64) {
        let rank = WriteRank { cursor: SeqNum(cursor), ..WriteRank::default() };
        let mut value = cell_head(rank, true);
        value.resize(value.len() + cursor as usize * 7 % 90, key);
        let key = cell_key(key);
        // Comparing the bytes compares the cursors here, because all cursors are below 256.
        if self.stored.get(&key).is_none_or(|known| *known < value) {
            self.stored.insert(key, value);
        }
    }

    fn put_value(&mut self, key: u8) {
        let object = ObjectKey { table: "t", key: &[key] };
        let key = key::value(object, ValueId(1)).to_vec();
        self.stored.insert(key.clone(), key);
    }

    fn damage(&mut self, key: &[u8]) {
        self.holes.push(Hole::of_large(key.into(), &self.stored[key]));
    }

    /// Answers the last request with a page.
    fn answer(&mut self, copy: &mut StateCopy, now: Instant) {
        let Some(PageRequest { lane, token, after, offset, known }) = self.request.take() else {
            return;
        };
        let partly_sent = self.partly_sent.take();
        let hole = self.holes.iter().find(|hole| offset == 0 && *hole.last > *after);
        let mut pairs: Vec<_> = if offset == 0 {
            let after = (Bound::Excluded(after), Bound::Unbounded);
            self.stored.range(after).map(|(key, value)| (key.clone(), value.clone())).collect()
        } else if let Some(pair) = partly_sent {
            vec![pair]
        } else {
            let unknown = StateReply::Failed("read that value from its start again");
            copy.add_page(lane, token, &unknown, now).unwrap();
            return;
        };

        if let Some(hole) = hole {
            pairs.retain(|(key, _)| **key < *hole.first);
            if pairs.is_empty() {
                copy.add_page(lane, token, &hole.reply(SeqNum(self.folded)), now).unwrap();
                return;
            }
        }

        let shared =
            Vec::from_iter(pairs.iter().map(|(key, value)| (key[..].into(), value[..].into())));
        if known.is_some_and(|known| known.begins(&shared)) {
            let same = StateReply::Same { folded: SeqNum(self.folded) };
            copy.add_page(lane, token, &same, now).unwrap();
            return;
        }

        let (mut room, mut end, mut items) =
            (PAGE_BYTES, offset == 0 && hole.is_none(), Vec::new());
        for (index, (key, value)) in pairs.iter().enumerate() {
            let part_start = if index == 0 { offset } else { 0 };
            let part_end = value.len().min(part_start + room);
            let bytes = &value[part_start..part_end];
            if bytes.is_empty() {
                end = false;
                break;
            }
            room -= bytes.len();
            items.push(StoredItem { key, total: value.len() as u32, bytes });
            if part_end < value.len() {
                self.partly_sent = Some((key.clone(), value.clone()));
                end = false;
                break;
            }
        }

        let reply = StateReply::Page { items, end, folded: SeqNum(self.folded) };
        self.sent_bytes += copy.add_page(lane, token, &reply, now).unwrap();
    }
}

/// A copy with its sources.
struct Fixture {
    copy: StateCopy,
    sources: BTreeMap<NodeId, TestSource>,
    now: Instant,
    lane_count: u64,
    /// What the copy has returned.
    merged: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The lanes that the copy has closed.
    closed: Vec<LaneId>,
}

impl Fixture {
    fn new(members: &[u32]) -> Self {
        Self::with_replaced(members, &[])
    }

    /// The copy of a new member, in epoch 2. `members` are the others.
    fn with_replaced(members: &[u32], replaced: &[u32]) -> Self {
        let node_ids = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        let (members, replaced) = (node_ids(members), node_ids(replaced));
        let mut copy = StateCopy::new(OWN, replaced.clone());
        let now = Instant::now();
        copy.enter_epoch(Epoch(2), &[&members[..], &[OWN]].concat(), now);

        let others = members.into_iter().chain(replaced);
        Self {
            copy,
            sources: others.map(|node| (node, TestSource::default())).collect(),
            now,
            lane_count: 0,
            merged: BTreeMap::new(),
            closed: Vec::new(),
        }
    }

    fn source(&mut self, node: u32) -> &mut TestSource {
        self.sources.get_mut(&NodeId(node)).unwrap()
    }

    /// Lets time pass, and carries out the steps of the copy.
    fn carry_out_steps(&mut self) {
        self.now += COPY_RETRY_MAX;
        while let Some(step) = self.copy.next_step(self.now) {
            match step {
                CopyStep::LookUp(node) => self.connect(node),
                CopyStep::Send { lane, message } => self.deliver(lane, &message),
                CopyStep::Close(lane) => self.closed.push(lane),
                CopyStep::ReadOwn { token, after } => {
                    let after = (Bound::Excluded(after.to_vec()), Bound::Unbounded);
                    let pairs = self.sources[&OWN].stored.range(after);
                    let items = pairs.map(|(key, value)| stored(key, value)).collect();
                    let reply = StateReply::Page { items, end: true, folded: SeqNum::ZERO };
                    self.copy.add_own_page(token, &reply, self.now).unwrap();
                }
            }
        }
    }

    /// Gives the copy a lane to a source.
    fn connect(&mut self, node: NodeId) {
        assert!(self.copy.wants_address(node));
        self.lane_count += 1;
        let lane = LaneId::from_raw(self.lane_count);
        self.copy.dialled(node, Some(lane), self.now);
        assert!(self.copy.lane_up(lane, &hello(node), self.sources[&node].can_confirm, self.now));

        let source = self.sources.get_mut(&node).unwrap();
        source.lane = Some(lane);
        source.request = None;
        source.partly_sent = None;
    }

    /// Gives a request to the source with this lane.
    fn deliver(&mut self, lane: LaneId, message: &[u8]) {
        let Ok(Message::State { token, epoch, request }) = Message::parse(message) else {
            panic!("a copy sends only requests for the state");
        };
        let (after, offset, known) = if let StateRequest::Scan { after, offset } = request {
            (after, offset, None)
        } else if let StateRequest::ScanUnless { after, count, digest } = request {
            (after, 0, Some(PageDigest { count, digest }))
        } else {
            panic!("a copy asks only for pages");
        };
        assert_eq!(epoch, Epoch(2));

        let mut sources = self.sources.values_mut();
        let source = sources.find(|source| source.lane == Some(lane)).unwrap();
        let (after, offset) = (after.to_vec(), offset as usize);
        assert!(known.is_none() || source.can_confirm);
        source.request = Some(PageRequest { lane, token, after, offset, known });
    }

    /// Lets a source answer its last request.
    fn answer(&mut self, node: u32) {
        let source = self.sources.get_mut(&NodeId(node)).unwrap();
        source.answer(&mut self.copy, self.now);
    }

    /// Lets a source say that it cannot answer its last request. Returns whether there was one.
    fn refuse(&mut self, node: u32) -> bool {
        let source = self.sources.get_mut(&NodeId(node)).unwrap();
        let Some(PageRequest { lane, token, .. }) = source.request.take() else { return false };
        source.partly_sent = None;
        let refusal = StateReply::Failed("this node still copies the state");
        self.copy.add_page(lane, token, &refusal, self.now).unwrap();
        true
    }

    /// Takes the merged values that the copy has.
    fn take_merged(&mut self) {
        while let Some(put) = self.copy.next() {
            let (key, value) = (put.key.to_vec(), put.value.to_vec());
            let is_next = self.merged.last_key_value().is_none_or(|(last, _)| *last < key);
            assert!(is_next, "each key is returned once, in order");
            self.merged.insert(key, value);
        }
    }

    /// Lets the node crash, and go on from a bookmark. The values after it are lost.
    fn restart(&mut self, bookmark: &[u8]) {
        self.copy = StateCopy::new(OWN, Vec::new()).with_bookmark(bookmark);
        self.copy.enter_epoch(Epoch(2), &[NodeId(1), NodeId(2), OWN], self.now);
        self.merged.retain(|key, _| **key <= *self.copy.merged_upto);
    }

    /// Continues until the copy is over.
    fn finish(&mut self) {
        assert!(self.ends_within(10_000), "the copy does not end");
    }

    fn ends_within(&mut self, turns: usize) -> bool {
        for _ in 0..turns {
            self.carry_out_steps();
            let nodes: Vec<_> = self.sources.keys().map(|node| node.0).collect();
            nodes.into_iter().for_each(|node| self.answer(node));
            self.take_merged();
            if self.copy.is_over() {
                return true;
            }
        }
        false
    }
}

fn cell_key(key: u8) -> Vec<u8> {
    key::cell(ObjectKey { table: "t", key: &[key] }).to_vec()
}

/// An item of a page, with its whole value.
fn stored<'a>(key: &'a [u8], value: &'a [u8]) -> StoredItem<'a> {
    StoredItem { key, total: value.len() as u32, bytes: value }
}

fn hello(node: NodeId) -> Hello {
    Hello { cluster: 1, role: Role::Storage, node, incarnation: Incarnation(1) }
}

/// Something that happens during a copy.
#[derive(Clone, Debug)]
enum Event {
    /// The copy continues.
    CarryOutSteps,
    /// A source answers.
    Answer { node: u32 },
    /// The lane to a source goes down.
    LaneDown { node: u32 },
    /// A source cannot answer now.
    Refuse { node: u32 },
    /// The merged values are taken.
    TakeMerged,
    /// A bookmark becomes durable.
    Bookmark,
    /// The node crashes.
    Crash,
    /// A source gets a write.
    Put { node: u32, key: u8, cursor: u64 },
}

fn any_event() -> impl Strategy<Value = Event> {
    let node = 1u32..3;
    prop_oneof![
        6 => Just(Event::CarryOutSteps),
        6 => node.clone().prop_map(|node| Event::Answer { node }),
        1 => node.clone().prop_map(|node| Event::LaneDown { node }),
        1 => node.clone().prop_map(|node| Event::Refuse { node }),
        3 => Just(Event::TakeMerged),
        2 => Just(Event::Bookmark),
        1 => Just(Event::Crash),
        2 => (node, 0u8..12, 1u64..60)
            .prop_map(|(node, key, cursor)| Event::Put { node, key, cursor }),
    ]
}

proptest! {
    #[test]
    fn everything_that_a_source_had_at_the_beginning_is_copied_whatever_fails(
        cells in prop::collection::vec((1u32..3, 0u8..12, 1u64..60), 0..40),
        values in prop::collection::vec((1u32..3, 0u8..12), 0..10),
        events in prop::collection::vec(any_event(), 0..120),
        common in prop::collection::vec((0u8..12, 30u64..90), 0..20),
        confirms in any::<[bool; 2]>(),
    ) {
        let mut fixture = Fixture::new(&[1, 2]);
        for (source, can_confirm) in fixture.sources.values_mut().zip(confirms) {
            source.can_confirm = can_confirm;
            common.iter().for_each(|(key, cursor)| source.put_cell(*key, *cursor));
        }
        for (node, key, cursor) in cells {
            fixture.source(node).put_cell(key, cursor);
        }
        for (node, key) in values {
            fixture.source(node).put_value(key);
        }

        let mut expected = fixture.source(1).stored.clone();
        for (key, value) in &fixture.source(2).stored {
            let known = expected.entry(key.clone()).or_default();
            if *known < *value {
                known.clone_from(value);
            }
        }

        let mut bookmark = Vec::new();
        for event in events {
            match event {
                Event::Bookmark => bookmark = fixture.copy.bookmark(),
                Event::Crash => fixture.restart(&bookmark),
                Event::CarryOutSteps => fixture.carry_out_steps(),
                Event::Answer { node } => fixture.answer(node),
                Event::Refuse { node } => {
                    fixture.refuse(node);
                }
                Event::TakeMerged => fixture.take_merged(),
                Event::Put { node, key, cursor } => fixture.source(node).put_cell(key, cursor),
                Event::LaneDown { node } => {
                    if let Some(lane) = fixture.source(node).lane.take() {
                        fixture.copy.lane_down(lane, fixture.now);
                    }
                }
            }
        }

        fixture.finish();
        for (key, value) in expected {
            let found = fixture.merged.get(&key);
            prop_assert!(found.is_some_and(|found| *found >= value), "{key:?}: {found:?}");
        }
    }
}

#[test]
fn three_of_five_members_are_sources_and_another_one_takes_the_place_of_one_that_fails() {
    let mut fixture = Fixture::new(&[1, 2, 3, 4]);
    for node in 1..=4 {
        fixture.source(node).put_cell(u8::try_from(node).unwrap(), 1);
    }

    fixture.carry_out_steps();
    let is_asked: Vec<_> =
        fixture.sources.values().map(|source| source.request.is_some()).collect();
    assert_eq!(is_asked, [true, true, true, false]);

    let lane = fixture.source(2).lane.unwrap();
    while fixture.refuse(2) {
        fixture.answer(1);
        fixture.answer(3);
        fixture.carry_out_steps();
    }

    fixture.finish();
    assert!(fixture.merged.into_keys().eq([1, 3, 4].map(cell_key)));
    assert_eq!(fixture.closed, [lane]);
}

#[test]
fn a_replaced_node_is_asked_once_a_member_is_gone_and_stays_a_source_in_later_epochs() {
    let mut fixture = Fixture::with_replaced(&[1, 3], &[2]);
    for node in 1..=3 {
        fixture.source(node).put_cell(0, 1);
    }

    // A quorum of 2 and 3 has acknowledged this value, and 3 is gone now.
    fixture.source(2).put_value(7);
    fixture.carry_out_steps();
    assert!(fixture.source(1).request.is_some() && fixture.source(3).request.is_some());
    assert!(fixture.source(2).request.is_none());

    let lane = fixture.source(3).lane.unwrap();
    fixture.copy.lane_down(lane, fixture.now);
    fixture.carry_out_steps();
    assert!(fixture.source(2).request.is_some());

    let members = [NodeId(1), NodeId(3), OWN];
    fixture.copy.enter_epoch(Epoch(3), &members, fixture.now);
    assert!(fixture.copy.sources.iter().any(|source| source.node == NodeId(2)));
}

#[test]
fn the_old_store_of_the_node_replaces_a_source_that_is_damaged_too() {
    let mut fixture = Fixture::new(&[1, 2]);
    fixture.copy = StateCopy::repair(OWN).with_own_store();
    fixture.copy.enter_epoch(Epoch(2), &[NodeId(1), NodeId(2), OWN], fixture.now);
    fixture.sources.insert(OWN, TestSource::default());

    // Each of these values was on two of three members, and one of the two has lost it.
    fixture.source(1).put_cell(1, 1);
    fixture.source(2).put_cell(2, 1);
    fixture.source(OWN.0).put_cell(3, 1);

    fixture.carry_out_steps();
    while fixture.refuse(2) {
        fixture.carry_out_steps();
    }
    fixture.finish();
    assert!(fixture.merged.into_keys().eq([1, 3].map(cell_key)));
}

#[test]
fn the_copy_counts_as_folded_only_as_far_as_the_furthest_source_was_at_its_first_page() {
    let mut fixture = Fixture::new(&[1, 2]);
    for (node, folded) in [(1, 10), (2, 20)] {
        for key in 0..20 {
            fixture.source(node).put_cell(key, 9);
        }
        fixture.source(node).folded = folded;
    }

    fixture.carry_out_steps();
    for node in [1, 2] {
        fixture.answer(node);
        fixture.source(node).folded += 100;
    }
    fixture.take_merged();
    assert!(!fixture.copy.is_over(), "later pages are read after more folding");

    fixture.finish();
    assert_eq!(fixture.copy.folded(), SeqNum(20));
}

#[test]
fn a_copy_goes_on_from_its_bookmark_unless_the_log_lacks_records_after_it() {
    for (log_start, keys, folded) in [(10, 1..5, 10), (11, 0..5, 20)] {
        let mut fixture = Fixture::new(&[1, 2]);
        for source in fixture.sources.values_mut() {
            (0..5).for_each(|key| source.put_cell(key, 1));
            source.folded = 10;
        }
        while fixture.merged.is_empty() {
            fixture.carry_out_steps();
            [1, 2].into_iter().for_each(|node| fixture.answer(node));
            fixture.take_merged();
        }

        fixture.restart(&fixture.copy.bookmark());
        fixture.merged.clear();
        fixture.sources.values_mut().for_each(|source| source.folded = 20);
        fixture.carry_out_steps();
        fixture.copy.note_log_start(SeqNum(log_start), fixture.now);
        fixture.answer(1);
        fixture.finish();
        assert_eq!(fixture.copy.folded(), SeqNum(folded));
        assert!(fixture.merged.into_keys().eq(keys.map(cell_key)));
    }
}

#[test]
fn a_further_source_sends_only_the_pages_in_which_it_differs() {
    let mut fixture = Fixture::new(&[1, 2, 3, 4]);
    for source in fixture.sources.values_mut() {
        source.can_confirm = true;
        (0..100).for_each(|key| source.put_cell(2 * key, 1));
    }
    // Source 3 has a newer cell, one between the others, and one after them.
    [20, 41, 255].into_iter().for_each(|key| fixture.source(3).put_cell(key, 2));
    fixture.source(2).folded = 7;

    fixture.finish();
    assert!(fixture.merged == fixture.sources[&NodeId(3)].stored);
    assert_eq!(fixture.copy.folded(), SeqNum(7));
    let [first, same, different] = [1, 2, 3].map(|node| fixture.source(node).sent_bytes);
    assert!(same == 0 && different < first / 5, "{first}, {same}, {different}");
}

#[test]
fn each_planted_bug_is_found() {
    use halfmoon_wire::broken::assert_found;
    assert_found(&[
        (
            "BookmarkForgetsFolded",
            a_copy_goes_on_from_its_bookmark_unless_the_log_lacks_records_after_it,
        ),
        ("DigestLacksValues", a_further_source_sends_only_the_pages_in_which_it_differs),
    ]);
}

#[test]
fn a_peer_that_is_not_the_dialled_node_is_refused_as_a_source() {
    let mut copy = StateCopy::new(OWN, vec![]);
    let now = Instant::now();
    copy.enter_epoch(Epoch(2), &[NodeId(1), NodeId(2), OWN], now);
    assert_eq!(copy.next_step(now), Some(CopyStep::LookUp(NodeId(1))));

    let lane = LaneId::from_raw(1);
    copy.dialled(NodeId(1), Some(lane), now);
    assert!(!copy.lane_up(lane, &hello(NodeId(2)), true, now));
    assert_eq!(copy.next_step(now), Some(CopyStep::LookUp(NodeId(2))));
    assert_eq!(copy.next_step(now), Some(CopyStep::Close(lane)));
}

#[test]
fn a_copy_takes_one_more_source_after_the_removal_of_a_member() {
    for (sources_min, expected) in [(2, 2), (3, 3)] {
        let mut copy = StateCopy::repair(OWN).with_sources(sources_min);
        let now = Instant::now();
        copy.enter_epoch(Epoch(2), &[NodeId(1), NodeId(2), NodeId(3), OWN], now);
        assert_eq!(std::iter::from_fn(|| copy.next_step(now)).count(), expected);
    }
}

#[test]
fn no_source_is_asked_in_an_epoch_in_which_the_node_is_not_a_member() {
    let mut copy = StateCopy::new(OWN, vec![]);
    let now = Instant::now();
    copy.enter_epoch(Epoch(2), &[NodeId(1), NodeId(2), NodeId(3)], now);
    assert_eq!(copy.next_step(now), None);
    assert!(!copy.is_over() && !copy.has_next());
}

#[test]
fn an_invalid_page_is_refused() {
    let cell = |key: u8| {
        let mut source = TestSource::default();
        source.put_cell(key, 9);
        source.stored.pop_first().unwrap()
    };
    let ((first_key, first_value), (second_key, second_value)) = (cell(1), cell(2));
    let first = stored(&first_key, &first_value);
    let second = stored(&second_key, &second_value);
    let begin_of_first = StoredItem { bytes: &first_value[..30], ..first };
    let end_of_first = StoredItem { bytes: &first_value[30..], ..first };
    let end_of_second = StoredItem { bytes: &second_value[30..], ..second };
    let nothing_of_first = StoredItem { bytes: &[], ..first };

    // Adds one page after the other. The last one says that it is the last.
    let add = |pages: &[&[StoredItem<'_>]]| -> Result<(), PageError> {
        let mut feed = Feed::after(Arc::from([]));
        for (index, items) in pages.iter().enumerate() {
            let is_last = index + 1 == pages.len();
            feed.add_page(items, is_last, SeqNum::ZERO)?;
        }
        Ok(())
    };
    assert_eq!(add(&[&[first, second]]), Ok(()));
    assert_eq!(add(&[&[begin_of_first], &[end_of_first], &[]]), Ok(()));

    assert_eq!(add(&[&[second], &[first]]), Err(PageError::Order));
    assert_eq!(add(&[&[begin_of_first], &[second]]), Err(PageError::Order));
    assert_eq!(add(&[&[begin_of_first], &[first]]), Err(PageError::Order));
    assert_eq!(add(&[&[begin_of_first], &[end_of_second]]), Err(PageError::Order));
    assert_eq!(add(&[&[begin_of_first]]), Err(PageError::Order));

    assert_eq!(add(&[&[], &[first]]), Err(PageError::Nothing));
    assert_eq!(add(&[&[nothing_of_first], &[first]]), Err(PageError::Nothing));

    assert_eq!(add(&[&[stored(b"!synced", b"12345678")]]), Err(PageError::Unknown));
    assert_eq!(add(&[&[stored(&first_key, b"short")]]), Err(PageError::Unknown));
}
