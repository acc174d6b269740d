//! Tests of snapshots, while the database is written and merged.

use fjall::AbstractTree as _;

use super::*;

/// Gives 600 keys of three kinds new values, of which some are long. Most of them go into table files.
/// Returns the contents.
fn write_all(embedded: &Embedded, byte: u8) -> Vec<Pair> {
    let mut contents = Vec::new();
    for number in 0..600 {
        let key = format!("{}{number:03}", ['b', 'c', 'v'][number / 200]).into_bytes();
        let len = if number % 250 == 9 { 3 * SCAN_PAGE_BYTES } else { number * 37 % 9000 };
        let (keyspace, value) = (embedded.keyspace(&key), vec![byte; len]);
        keyspace.insert(&*key, &*value).unwrap();
        if number % 130 == 129 {
            embedded.flush(keyspace, || true).unwrap();
        }
        contents.push((key.into(), value.into()));
    }
    contents
}

fn keep(embedded: &Embedded) -> Snapshot {
    embedded.snapshot.keep(std::slice::from_ref(embedded));
    embedded.snapshot.current()
}

/// Checks the page that begins with this one of the contents. Returns where the next one begins.
fn check_page(snapshot: &Snapshot, contents: &[Pair], first: usize) -> usize {
    let after = first.checked_sub(1).map_or_else(Arc::default, |last| contents[last].0.clone());
    let expected = Page::take(contents[first..].iter().cloned().map(Ok::<_, ()>)).unwrap();
    assert!(snapshot.page(&after).unwrap() == Ok(expected.clone()), "the page at {first}");
    first + expected.items.len()
}

#[test]
fn a_snapshot_has_its_contents_and_keeps_no_later_write_buffer() {
    let dir = tempfile::tempdir().unwrap();
    let embedded = Embedded::open(dir.path()).unwrap();
    let contents = write_all(&embedded, 1);
    let snapshot = keep(&embedded);

    embedded.flush(&embedded.values, || true).unwrap();
    let later_buffer = Arc::downgrade(&embedded.values.tree.active_memtable());
    for byte in 2..4 {
        write_all(&embedded, byte);
        embedded.values.remove("b007").unwrap();
        embedded.values.insert("b007 new", "").unwrap();
        embedded.values.major_compact().unwrap();
    }
    assert!(later_buffer.upgrade().is_none());

    let mut next = 0;
    while next < contents.len() {
        next = check_page(&snapshot, &contents, next);
    }
}

#[test]
fn a_backup_may_begin_anywhere_and_go_back_to_what_it_has_not_merged() {
    let dir = tempfile::tempdir().unwrap();
    let embedded = Embedded::open(dir.path()).unwrap();
    let contents = write_all(&embedded, 1);
    let bytes =
        |pairs: &[Pair]| pairs.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();

    for start in [0, 1, 129, 130, 131, 200, 260, 399, 400, 599, 600] {
        let (snapshot, mut merged, mut next) = (keep(&embedded), start, start);
        loop {
            while bytes(&contents[merged..next]) >= 2 * SCAN_PAGE_BYTES {
                merged += 1;
            }
            next = check_page(&snapshot, &contents, next);
            check_page(&snapshot, &contents, merged);
            if next == contents.len() {
                break;
            }
        }
        assert_eq!(snapshot.page(&Arc::default()).unwrap(), Ok(Page::default()), "it is forgotten");
    }
}

#[test]
fn a_snapshot_names_a_value_that_it_cannot_read_each_time_and_goes_on_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let embedded = Embedded::open(dir.path()).unwrap();
    embedded.values.insert("b1", vec![1; 100_000]).unwrap();
    embedded.values.insert("b2", "short").unwrap();
    embedded.flush(&embedded.values, || true).unwrap();
    let snapshot = keep(&embedded);

    for file in embedded.values.tree.current_version().blob_files.iter() {
        std::fs::write(file.path(), vec![0; 200_000]).unwrap();
    }
    for _ in 0..2 {
        let hole = snapshot.page(&Arc::default()).unwrap().unwrap_err();
        assert_eq!(**hole.key().unwrap(), *b"b1");
        let items = vec![(Arc::from(*b"b2"), Arc::from(*b"short"))];
        assert_eq!(snapshot.page(&hole.last).unwrap(), Ok(Page { items, end: true }));
    }
}
