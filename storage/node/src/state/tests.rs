//! Tests the state store with a database, a helper and a disk that the test controls.

mod large;
mod overlapping;

use std::assert_matches;
use std::cell::RefCell;
use std::rc::Rc;

use halfmoon_fold::{Task, TaskResult};
use halfmoon_log::{Contents, LogConfig, LogId, Scan, SegmentId};
use halfmoon_wire::{
    Hello, Incarnation, Message, NodeId, ObjectKey, Role, ValueId, ValueSource, WriteRank,
};

use super::*;
use crate::disk::DiskDone;
use crate::host::{Fill, HelperEvent};
use crate::lanes::RequestId;
use crate::limits::OVERLAY_MAX_BYTES;
use crate::state::entry::{cell_head, is_not_older};

const SEGMENT_BYTES: u64 = 512 << 10;
/// The length of each value. It fits into one entry of the state log.
const VALUE_BYTES: usize = 20_000;
const OBJECT: ObjectKey<'_> = ObjectKey { table: "t", key: b"k" };

/// A disk on which everything is durable at once.
#[derive(Default)]
struct FastDisk(VecDeque<DiskDone>);

impl Disk for FastDisk {
    type File = ();

    fn write(&mut self, _: &(), _: u64, buffer: AlignedBuffer, len: usize, _: bool, token: u64) {
        self.0.push_back(DiskDone { token, result: Ok(len), buffer });
    }

    fn read(&mut self, _: &(), _: u64, _: AlignedBuffer, _: usize, _: u64) {
        unreachable!("the state log is read only when it is opened");
    }

    fn next_done(&mut self) -> Option<DiskDone> {
        self.0.pop_front()
    }
}

/// A helper that prepares every segment at once, and notes which ones it gets back.
#[derive(Default)]
struct FastHelper {
    prepared: VecDeque<SegmentId>,
    last_fill: Option<Fill>,
    recycled: Vec<SegmentId>,
    /// How much of the next segment should be ready, as the helper was told last.
    ready_bytes: Option<u64>,
}

impl Helper<()> for FastHelper {
    fn prepare(&mut self, _: LogKind, id: SegmentId, fill: Fill) -> Result<(), NodeError> {
        self.last_fill = Some(fill);
        self.prepared.push_back(id);
        Ok(())
    }

    fn set_due(&mut self, _: LogKind, ready_bytes: u64) {
        self.ready_bytes = Some(ready_bytes);
    }

    fn recycle(&mut self, _: LogKind, id: SegmentId) -> Result<(), NodeError> {
        self.recycled.push(id);
        Ok(())
    }

    fn find(&mut self, _: NodeId) -> Result<(), NodeError> {
        unreachable!("a state store knows no peers");
    }

    fn next(&mut self) -> Option<HelperEvent<()>> {
        let id = self.prepared.pop_front()?;
        Some(HelperEvent::Prepared(LogKind::StateLog, Segment { id, file: (), direct: true }))
    }

    fn record_refill(&mut self, _: Epoch) -> Result<(), NodeError> {
        unreachable!("a state store knows no peers");
    }

    fn record_logs(&mut self) -> Result<(), NodeError> {
        Ok(())
    }

    fn record_all_state(&mut self) -> Result<(), NodeError> {
        unreachable!("a state store does not know what others have");
    }
}

/// What the database was asked to do, and its events.
#[derive(Default)]
struct Calls {
    /// The last entry that the database has got.
    last_applied: u64,
    /// The entry in the last call of `persist`. The test takes it when it lets that call complete.
    persist: Option<u64>,
    /// The ids of all reads of values.
    reads: Vec<u64>,
    /// The ids of all reads of pages.
    scans: Vec<u64>,
    /// If this is set, writes wait here until the test applies them.
    held_writes: Option<Vec<Put>>,
    bookmark: Vec<u8>,
    events: VecDeque<KeyValueEvent>,
}

/// A database that applies writes at once. The test decides when the other events happen.
struct TestDatabase(Rc<RefCell<Calls>>);

impl KeyValue for TestDatabase {
    fn synced(&self) -> Synced {
        Synced::default()
    }

    fn bookmark(&self) -> Vec<u8> {
        self.0.borrow().bookmark.clone()
    }

    fn set_bookmark(&mut self, bookmark: Vec<u8>) {
        self.0.borrow_mut().bookmark = bookmark;
    }

    fn run_task(&mut self, _: Task) {
        unreachable!("no garbage is collected");
    }

    fn apply(&mut self, puts: Vec<Put>) {
        let mut calls = self.0.borrow_mut();
        calls.last_applied = puts.last().map_or(calls.last_applied, |put| put.last_entry);
        match &mut calls.held_writes {
            Some(held) => held.extend(puts),
            None => calls.events.push_back(KeyValueEvent::Applied),
        }
    }

    fn persist(&mut self, last_entry: u64) {
        let mut calls = self.0.borrow_mut();
        assert_eq!(calls.persist, None, "one call at a time");
        assert!(last_entry <= calls.last_applied, "the database has this entry");
        calls.persist = Some(last_entry);
    }

    fn read(&mut self, id: u64, _: Arc<[u8]>) {
        self.0.borrow_mut().reads.push(id);
    }

    fn read_many(&mut self, _: u64, _: Arc<[Arc<[u8]>]>) {
        unreachable!("no base is read");
    }

    fn read_binary(&mut self, _: u64, _: [u8; 32], _: u64) {
        unreachable!("no binary is read");
    }

    fn scan(&mut self, id: u64, _: Arc<[u8]>) {
        self.0.borrow_mut().scans.push(id);
    }

    fn select(&mut self, id: u64, _: Selection) {
        self.0.borrow_mut().scans.push(id);
    }

    fn keep_snapshot(&mut self) {
        unreachable!("no backup is made");
    }

    fn drop_snapshot(&mut self) {
        unreachable!("no backup is made");
    }

    fn scan_snapshot(&mut self, _: u64, _: Arc<[u8]>) {
        unreachable!("no backup is made");
    }

    fn next(&mut self) -> Option<KeyValueEvent> {
        self.0.borrow_mut().events.pop_front()
    }
}

/// A state store with everything around it.
struct Fixture {
    state: State<()>,
    calls: Rc<RefCell<Calls>>,
    helper: FastHelper,
    disk: FastDisk,
    lanes: Lanes,
    put_count: u64,
}

impl Fixture {
    fn new() -> Self {
        Self::of_node(NodeId(1))
    }

    fn of_node(node: NodeId) -> Self {
        let config = LogConfig {
            id: LogId(1),
            segment_bytes: SEGMENT_BYTES,
            contents: Contents::Opaque,
            tail_bytes: 0,
        };
        let recovered = Scan::new(config).finish().unwrap();
        let segments = vec![Segment { id: recovered.segment(), file: (), direct: true }];
        let calls = Rc::new(RefCell::new(Calls::default()));
        let parts = StateParts {
            log: OpenedLog { log: Log::resume(config, recovered), segments },
            puts: Vec::new(),
            database: Box::new(TestDatabase(calls.clone())),
            flushes: true,
            has_all_state: true,
            stagger: Stagger::of(node),
            cache_bytes: 1 << 20,
        };
        Self {
            state: State::open(parts, Arc::default()).unwrap(),
            calls,
            helper: FastHelper::default(),
            disk: FastDisk::default(),
            lanes: Lanes::default(),
            put_count: 0,
        }
    }

    /// The last entry that the state log has trimmed.
    fn trimmed(&self) -> u64 {
        self.state.log.accepted().trimmed.0
    }

    /// Writes a value to a new key, and handles events until the database has it.
    fn put_value(&mut self) {
        self.put_count += 1;
        self.state.put(Put {
            rule: PutRule::Always,
            key: Arc::new(self.put_count.to_le_bytes()),
            value: vec![7; VALUE_BYTES].into(),
            last_entry: 0,
            extents: Vec::new(),
        });
        self.handle_events();
        assert_eq!(self.calls.borrow().last_applied, self.state.last_accepted());
    }

    /// Writes a cell with this cursor. The disk and the database do nothing yet.
    fn put_cell(&mut self, key: &Arc<[u8]>, cursor: u64) {
        let (rule, key, value) = (PutRule::IfNewer, key.clone(), cell(cursor));
        self.state.put(Put { rule, ..Put::new(key, value) });
    }

    /// Runs the helper, the disk and the database, as far as they do not wait for the test.
    fn handle_events(&mut self) {
        for _ in 0..8 {
            while let Some(event) = self.helper.next() {
                if let HelperEvent::Prepared(_, segment) = event {
                    self.state.add_segment(segment);
                }
            }
            self.state.begin_writes(&mut self.disk, &mut self.helper, true).unwrap();
            while let Some(DiskDone { token, result, buffer }) = self.disk.next_done() {
                let number = token & ((1 << crate::log_writer::TOKEN_SHIFT) - 1);
                self.state.finish_write(number, result, buffer, &mut self.lanes).unwrap();
            }
            self.state.handle_database_events(&mut self.lanes).unwrap();
        }
    }

    /// Lets the database answer the last read with the cell that has this cursor.
    fn finish_last_read(&mut self, cursor: u64) {
        let id = *self.calls.borrow().reads.last().unwrap();
        let event = KeyValueEvent::Value { id, value: Some(cell(cursor)) };
        self.calls.borrow_mut().events.push_back(event);
        self.state.handle_database_events(&mut self.lanes).unwrap();
    }

    /// Lets a peer that is in this epoch send a request.
    fn request(&mut self, epoch: u64, content: StateRequest<'_>) {
        let request = PeerRequest { id: request_id(), epoch: Epoch(epoch), content };
        self.state.request(&request, &mut self.lanes).unwrap();
    }
}

/// The id of every request in these tests.
fn request_id() -> RequestId {
    RequestId { lane: LaneId::from_raw(1), token: 1 }
}

const PUT_VALUE: StateRequest<'_> = StateRequest::PutValue {
    object: OBJECT,
    id: ValueId(1),
    at: SeqNum::ZERO,
    value: ValueSource::Inline(b"v"),
};

const SCAN: StateRequest<'_> = StateRequest::Scan { after: b"", offset: 0 };

fn cell(cursor: u64) -> Arc<[u8]> {
    let rank = WriteRank { cursor: SeqNum(cursor), ..WriteRank::default() };
    cell_head(rank, false).into()
}

#[test]
fn a_late_write_does_not_hide_a_newer_one_that_reached_the_database_during_a_read() {
    let mut fixture = Fixture::new();
    let key = key::cell(OBJECT);
    fixture.put_cell(&key, 5);
    // The read begins while the database still has the cell with cursor 3.
    let wanted = Wanted::Value { form: ValueForm::Cell, key: key.clone(), landing: None };
    fixture.state.read(Pending { id: request_id(), wanted }, &mut fixture.lanes);

    // The database gets the write with cursor 5. Then a write with cursor 4 arrives late, and only then the
    // result of the read.
    fixture.handle_events();
    fixture.put_cell(&key, 4);
    fixture.finish_last_read(3);
    assert!(!fixture.state.overlay[&key].is_newest, "the database has a newer cell than 4");
    assert_eq!(fixture.calls.borrow().reads.len(), 2, "the cell is read again");

    fixture.finish_last_read(5);
    fixture.handle_events();
    let cached = fixture.state.cache.get(&key);
    assert!(cached.is_none_or(|cached| is_not_older(&key, cached, &cell(5))));
    assert!(fixture.state.database_reads.is_empty());
}

#[test]
fn the_state_log_is_trimmed_only_once_the_database_has_its_entries_durably() {
    let mut fixture = Fixture::new();
    for _ in 0..8 {
        let trimmed = fixture.trimmed();
        while fixture.calls.borrow().persist.is_none() {
            fixture.put_value();
        }

        // The database takes its time, and more is written in the meantime.
        for _ in 0..30 {
            fixture.put_value();
            assert_eq!(fixture.trimmed(), trimmed);
        }

        let entries = fixture.calls.borrow_mut().persist.take().unwrap();
        let persisted = KeyValueEvent::Persisted(Synced { entries, ..Synced::default() });
        fixture.calls.borrow_mut().events.push_back(persisted);
        fixture.put_value();
        assert_eq!(fixture.trimmed(), entries);
    }
    assert!(fixture.helper.recycled.len() > 4, "trimmed segments are handed back");
}

#[test]
fn members_with_the_same_writes_prepare_their_segments_at_different_times() {
    let writes_until_due = |node| {
        let mut fixture = Fixture::of_node(NodeId(node));
        while fixture.helper.ready_bytes.is_none() {
            fixture.put_value();
        }
        assert!(fixture.helper.ready_bytes < Some(SEGMENT_BYTES / 2), "the helper has time");
        fixture.put_count
    };
    let [first, second, third] = [1, 2, 3].map(writes_until_due);
    assert!(first != second && second != third && first != third);
}

#[test]
fn a_segment_that_could_not_be_prepared_is_made_without_pauses() {
    let mut fixture = Fixture::new();
    while fixture.helper.ready_bytes.is_none() {
        fixture.put_value();
    }

    // The same node, but its helper finds no room.
    let (writes, mut fixture) = (fixture.put_count, Fixture::new());
    fixture.state.preparation_failed();
    (0..writes).for_each(|_| fixture.put_value());
    assert_eq!(fixture.helper.ready_bytes, Some(SEGMENT_BYTES));
}

#[test]
fn a_write_that_waited_for_room_is_refused_if_its_epoch_has_ended() {
    let mut fixture = Fixture::new();
    fixture.put_value();
    let overlay_bytes = std::mem::replace(&mut fixture.state.overlay_bytes, OVERLAY_MAX_BYTES);
    fixture.request(1, PUT_VALUE);
    fixture.request(2, PUT_VALUE);
    assert_eq!(fixture.state.delayed_writes.len(), 2);

    let before = fixture.state.last_accepted();
    fixture.state.note_promise(Epoch(2), true);
    fixture.state.overlay_bytes = overlay_bytes;
    fixture.state.finish_batch(&mut fixture.lanes);
    assert!(fixture.state.delayed_writes.is_empty());
    assert_eq!(fixture.state.last_accepted(), before + 1, "only the write of epoch 2 is accepted");
}

#[test]
fn a_write_waits_while_the_disk_is_full() {
    let mut fixture = Fixture::new();
    fixture.put_value();
    let before = fixture.state.last_accepted();
    fixture.state.set_room(false, &mut fixture.lanes);
    fixture.request(1, PUT_VALUE);
    fixture.state.finish_batch(&mut fixture.lanes);
    assert_eq!(fixture.state.delayed_writes.len(), 1);
    assert_eq!(fixture.state.last_accepted(), before);

    fixture.state.set_room(true, &mut fixture.lanes);
    assert!(fixture.state.delayed_writes.is_empty());
    assert_eq!(fixture.state.last_accepted(), before + 1);
}

#[test]
fn a_page_waits_until_the_database_has_all_that_was_accepted_before_the_promise() {
    let mut fixture = Fixture::new();
    let key = key::cell(OBJECT);
    fixture.put_cell(&key, 1);
    let scans_after_request = |fixture: &mut Fixture, epoch| {
        fixture.request(epoch, SCAN);
        fixture.calls.borrow().scans.len()
    };
    fixture.state.note_promise(Epoch(2), false);
    assert_eq!(scans_after_request(&mut fixture, 2), 0, "a crash may undo the promise");

    fixture.state.note_promise(Epoch(2), true);
    assert_eq!(scans_after_request(&mut fixture, 3), 0, "epoch 3 is not promised");
    assert_eq!(scans_after_request(&mut fixture, 1), 0, "epoch 1 has ended");
    assert_eq!(scans_after_request(&mut fixture, 2), 0, "the database lacks the cell");

    fixture.handle_events();
    assert_eq!(fixture.calls.borrow().scans.len(), 1);

    fixture.put_cell(&key, 2);
    assert_eq!(scans_after_request(&mut fixture, 2), 2, "later writes need not be on the page");
}

#[test]
fn a_page_says_how_far_the_log_was_folded_before_it_was_read() {
    let mut fixture = Fixture::new();
    let (role, node, incarnation) = (Role::Storage, NodeId(2), Incarnation(1));
    fixture.lanes.add(request_id().lane, Hello { cluster: 1, role, node, incarnation });
    fixture.state.note_promise(Epoch(2), true);
    fixture.request(2, SCAN);

    // The database folds the log while its other thread reads the page.
    let id = fixture.calls.borrow().scans[0];
    let upto = SeqNum(9);
    let result = TaskResult::Folded { upto, expired_upto_ns: 0, first_expiry_ns: u64::MAX };
    fixture.calls.borrow_mut().events.extend([
        KeyValueEvent::TaskDone { result, changed: Vec::new() },
        KeyValueEvent::Page { id, page: Page::default() },
    ]);
    fixture.state.handle_database_events(&mut fixture.lanes).unwrap();
    assert_eq!(fixture.state.folded(), upto);

    let sent = fixture.lanes.take_messages(request_id().lane);
    let Ok(Message::StateAnswer { reply, .. }) = Message::parse(&sent[0]) else { panic!() };
    let folded_before = SeqNum::ZERO;
    assert_eq!(reply, StateReply::Page { items: Vec::new(), end: false, folded: folded_before });
}

#[test]
fn the_stamp_differs_between_nodes_between_starts_and_after_a_copy() {
    let mut fixture = Fixture::new();
    let stamp_at_start = |log: &Log| {
        let mut state = Fixture::new().state;
        state.garbage = GarbageState::new(log, SeqNum::ZERO);
        state.stamp()
    };
    let config = LogConfig { id: LogId(2), ..*fixture.state.log.config() };
    let other_log = Log::resume(config, Scan::new(config).finish().unwrap());
    let mut stamps = vec![fixture.state.stamp(), stamp_at_start(&other_log)];

    assert!(!fixture.state.can_run_task(), "the next start would have the same stamp");
    fixture.handle_events();
    assert!(fixture.state.can_run_task());
    stamps.push(stamp_at_start(&fixture.state.log));

    let result = key::result(halfmoon_wire::InstanceId(1));
    for key in [key::reminder(key::Kind::ExpiryReminder, 1, &result), result] {
        let (rule, value) = (PutRule::of(&key), Arc::from([]));
        fixture.state.put_copied(Put { rule, ..Put::new(key, value) });
        stamps.push(fixture.state.stamp());
    }
    assert_eq!(std::collections::BTreeSet::from_iter(&stamps).len(), 5, "{stamps:?}");
}

#[test]
fn bases_may_be_ahead_up_to_the_tail_of_a_welcome_or_up_to_a_copied_one() {
    let mut state = Fixture::new().state;
    let (key, value) = (key::base(OBJECT), crate::Base::of(SeqNum(7), None).encode().into());
    state.put_copied(Put::new(key, value));
    let ahead = [None, Some(SeqNum(5)), Some(SeqNum(9))].map(|tail| state.ahead_upto(tail));
    assert_eq!(ahead, [SeqNum::MAX, SeqNum(7), SeqNum(9)]);
}

#[test]
fn a_bookmark_follows_its_values_into_the_database() {
    let mut fixture = Fixture::new();
    fixture.put_cell(&key::cell(OBJECT), 1);
    fixture.state.offer_bookmark(vec![1]);
    assert!(fixture.calls.borrow().bookmark.is_empty());

    fixture.handle_events();
    assert_eq!(fixture.calls.borrow().bookmark, [1]);
}

#[test]
fn a_bookmark_is_removed_if_the_database_has_lost_writes_or_the_copy_is_over() {
    for (trimmed, has_all_state, left) in [(0, false, &[1][..]), (1, false, &[]), (0, true, &[])] {
        let Fixture { mut state, calls, .. } = Fixture::new();
        calls.borrow_mut().bookmark = vec![1];
        state.bookmarks = Bookmarks::open(&mut *state.database, trimmed, has_all_state);
        assert_eq!(state.take_bookmark(), left);
        assert_eq!(calls.borrow().bookmark, left);
    }
}

#[test]
fn each_planted_bug_is_found() {
    use halfmoon_wire::broken::assert_found;
    let overlapping = overlapping::no_reader_gets_an_older_cell_than_was_known_when_it_asked;
    assert_found(&[
        ("CopyFoldedTooFar", a_page_says_how_far_the_log_was_folded_before_it_was_read),
        ("BookmarkBeforeValues", a_bookmark_follows_its_values_into_the_database),
        (
            "BookmarkOutlivesLoss",
            a_bookmark_is_removed_if_the_database_has_lost_writes_or_the_copy_is_over,
        ),
        (
            "CopiedBaseForgotten",
            bases_may_be_ahead_up_to_the_tail_of_a_welcome_or_up_to_a_copied_one,
        ),
        ("OvertakenReadCached", overlapping),
        ("MovedWriteMissed", overlapping),
        ("StampTrustedAfterCopy", the_stamp_differs_between_nodes_between_starts_and_after_a_copy),
    ]);
}

#[test]
fn a_value_is_copied_once_out_of_its_request_and_once_into_the_write_of_the_state_log() {
    let (mut fixture, sent) = (Fixture::new(), vec![7; VALUE_BYTES]);
    fixture.handle_events();
    fixture.calls.borrow_mut().held_writes = Some(Vec::new());
    let (id, value) = (ValueId(1), ValueSource::Inline(&sent));
    fixture.request(1, StateRequest::PutValue { object: OBJECT, id, at: SeqNum::ZERO, value });

    let first = fixture.state.overlay[&key::value(OBJECT, id)].value.clone();
    assert_eq!(*first, sent);
    let owners = Arc::strong_count(&first);
    fixture.state.begin_writes(&mut fixture.disk, &mut fixture.helper, true).unwrap();
    assert_eq!(Arc::strong_count(&first), owners - 1, "the state log had no copy until now");
    let written = fixture.disk.0.iter().map(|write| *write.result.as_ref().unwrap());
    assert_eq!(written.sum::<usize>() / VALUE_BYTES, 1);

    fixture.handle_events();
    let applied = fixture.calls.borrow_mut().held_writes.take().unwrap();
    assert_matches!(&applied[..], [put] if Arc::ptr_eq(&put.value, &first));
}
