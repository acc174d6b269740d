//! Tests that reads of the embedded database overlap, and that its writes go on.

use std::assert_matches;
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use fjall::AbstractTree as _;
use halfmoon_fold::StoreContents as _;
use halfmoon_wire::NodeId;

use super::overlap::{ALONE_MAX, ALONE_PER_READ, READS_PER_THREAD_LEAST};
use super::*;
use crate::limits::STORE_LONG_READ_BYTES;

/// A place where threads wait until [`STORE_READERS`] of them are there.
#[derive(Default)]
struct Meeting {
    arrived: Mutex<usize>,
    changed: Condvar,
}

impl Meeting {
    fn arrive(&self) {
        *self.arrived.lock().unwrap() += 1;
        self.changed.notify_all();
        self.wait_for_all();
    }

    fn wait_for_all(&self) {
        let (arrived, longest) = (self.arrived.lock().unwrap(), Duration::from_mins(1));
        let waited =
            self.changed.wait_timeout_while(arrived, longest, |count| *count < STORE_READERS);
        assert!(!waited.unwrap().1.timed_out(), "too few threads read at the same time");
    }
}

/// A thread of the store calls this after a read, and before it takes the next one.
impl Wake for Meeting {
    fn wake(&self) {
        self.arrive();
    }
}

#[test]
fn reads_that_are_held_up_do_not_hold_up_the_next_ones() {
    let (dir, meeting) = (tempfile::tempdir().unwrap(), Arc::<Meeting>::default());
    let config = RoleConfig::new(dir.path().to_owned(), NodeId(1), 1);
    let mut store =
        Store::open(dir.path(), &StoreSetup::new(&config, None, meeting.clone())).unwrap();
    let values = store.parts.as_ref().unwrap().first().values.clone();

    for id in 0..STORE_READERS as u64 {
        let key = format!("b{id}").into_bytes();
        values.insert(&*key, id.to_le_bytes()).unwrap();
        store.read(id, key.into());
    }
    meeting.wait_for_all();

    for _ in 0..STORE_READERS {
        let Some(KeyValueEvent::Value { id, value }) = store.next() else { panic!() };
        assert_eq!(value.as_deref(), Some(&id.to_le_bytes()[..]));
    }
}

#[test]
fn only_long_values_go_to_the_thread_for_long_reads() {
    let dir = tempfile::tempdir().unwrap();
    let embedded = Parts::open(dir.path(), None, Caches::SMALL).unwrap();
    let long = STORE_LONG_READ_BYTES as usize;
    for (key, len, expected) in [("v1", long, true), ("c1", long, true), ("c2", long - 1, false)] {
        let key: Arc<[u8]> = key.as_bytes().into();
        embedded.keyspace(&key).insert(&*key, vec![7; len]).unwrap();
        assert_eq!(embedded.is_long(&ReadTask::Value { id: 0, key }), expected, "{len} bytes");
    }
}

/// Reads these numbers from a disk that is slow for the first one.
#[expect(clippy::unwrap_in_result, reason = "only the errors of `read` are tested")]
fn read_slowly<T: Send>(
    count: usize,
    read: impl Fn(usize) -> fjall::Result<T> + Sync,
) -> fjall::Result<Vec<T>> {
    let (dir, numbers) = (tempfile::tempdir().unwrap(), Vec::from_iter(0..count));
    Embedded::open(dir.path()).unwrap().read_each(&numbers, |_, number| {
        if *number == 0 {
            std::thread::sleep(ALONE_MAX + ALONE_PER_READ);
        }
        read(*number)
    })
}

#[test]
fn slow_reads_of_the_writing_thread_overlap_and_keep_their_order() {
    let (meeting, count) = (Meeting::default(), STORE_READERS * READS_PER_THREAD_LEAST);
    let results = read_slowly(count, |number| {
        if number > 0 {
            meeting.arrive();
        }
        Ok(number)
    });
    assert_eq!(results.unwrap(), Vec::from_iter(0..count));
}

#[test]
fn the_error_of_any_of_the_overlapping_reads_is_returned() {
    for failing in [0, 1, 99] {
        let read = |number| if number == failing { Err(fjall::Error::Poisoned) } else { Ok(()) };
        assert!(read_slowly(100, read).is_err(), "read {failing}");
    }
}

#[test]
fn the_database_gets_half_of_the_memory_for_caches() {
    let dir = tempfile::tempdir().unwrap();
    let default = RoleConfig::new(dir.path().to_owned(), NodeId(1), 1);
    let config = RoleConfig { caches_bytes: 1 << 30, ..default };
    let store = Store::open(dir.path(), &StoreSetup::new(&config, None, Arc::<Meeting>::default()));
    assert_eq!(store.unwrap().parts.as_ref().unwrap().first().database.cache_capacity(), 1 << 29);
}

#[test]
fn a_scan_of_the_database_leaps_over_a_gap_until_a_key_is_written_into_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut embedded = Embedded::open(dir.path()).unwrap();
    embedded.gaps = Arc::new(gaps::Gaps::new(Duration::ZERO));
    assert!(embedded.keys(b"v", b"w", 9).unwrap().is_empty());

    // The gaps do not learn of the first key. So it shows whether its range is read.
    embedded.values.insert("v1", "value").unwrap();
    let key: Arc<[u8]> = Arc::from(*b"v2");
    let put = Put::new(key.clone(), key.clone());
    let mut garbage = GarbageCounter::new(sync_channel(1).0, Stagger::of(NodeId(1)));
    embedded.write(embedded::PartTask::Apply(vec![put]), &mut garbage).unwrap();
    assert_eq!(embedded.keys(b"v", b"w", 9).unwrap(), [key]);
}

pub(super) struct Unheard;

impl Wake for Unheard {
    fn wake(&self) {}
}

#[test]
fn writes_go_on_when_the_database_has_stopped_merging() {
    let dir = tempfile::tempdir().unwrap();
    let config = RoleConfig::new(dir.path().to_owned(), NodeId(1), 1);
    let mut store =
        Store::open(dir.path(), &StoreSetup::new(&config, None, Arc::new(Unheard))).unwrap();

    // The database does not learn of these tables, and so begins no merge.
    let cells = store.parts.as_ref().unwrap().first().cells.clone();
    while cells.tree.l0_run_count() < 30 {
        cells.insert("c", "value").unwrap();
        cells.tree.flush_active_memtable(0).unwrap();
    }

    store.persist(1);
    let event = store.events.recv_timeout(Duration::from_mins(1));
    // A writer that hangs is freed, so that the test ends.
    cells.major_compact().unwrap();
    assert_matches!(event, Ok(KeyValueEvent::Persisted(_)));
}
