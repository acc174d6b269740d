//! Tests how large values get into the state log.

use super::*;

fn put(fixture: &mut Fixture, name: u8, len: usize) {
    fixture.state.put(Put::new(Arc::from([b'v', name]), vec![name; len].into()));
}

/// The KiB that are on their way to the disk, if the state log has all segments that it needs.
fn kib_under_way(fixture: &mut Fixture) -> usize {
    let Fixture { state, disk, helper, .. } = fixture;
    (2..9).for_each(|id| state.add_segment(Segment { id: SegmentId(id), file: (), direct: true }));
    state.begin_writes(disk, helper, true).unwrap();
    disk.0.iter().map(|done| done.result.as_ref().unwrap() >> 10).sum()
}

#[test]
fn a_large_value_is_written_in_steps_until_another_write_waits_behind_it() {
    let mut fixture = Fixture::new();
    fixture.handle_events();
    put(&mut fixture, 1, 1 << 20);
    assert_eq!(kib_under_way(&mut fixture), 260);
    put(&mut fixture, 2, 100);
    assert!(kib_under_way(&mut fixture) > 1024);
}

#[test]
fn only_segments_for_small_writes_are_filled_with_zeros() {
    for (len, fill) in [(VALUE_BYTES, Fill::Zeros), (200_000, Fill::Reserved)] {
        let mut fixture = Fixture::new();
        for name in 0..30 {
            put(&mut fixture, name, len);
            fixture.handle_events();
        }
        assert_eq!(fixture.helper.last_fill, Some(fill));
    }
}
