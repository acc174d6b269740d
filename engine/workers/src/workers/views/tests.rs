//! Views as a worker sees them: through the descriptor that it inherits.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use halfmoon_channel::{ChannelConfig, Doorbell, EngineSide};
use halfmoon_wire::broken::assert_found;

use super::*;

const MIB: usize = 1 << 20;

fn stored(bytes: Vec<u8>) -> Rc<StoredValue> {
    StoredValue::new(bytes.into(), &Arc::default())
}

/// The memory of these views, as a worker gets it.
fn inherited(views: &RefCell<Views>) -> File {
    let mut side =
        EngineSide::create(&ChannelConfig::default(), &Doorbell::new().unwrap()).unwrap();
    side.share_views(views.borrow().memory());
    side.inheritance().fds.last().unwrap().try_clone().unwrap().into()
}

fn read(memory: &File, view: &View) -> Vec<u8> {
    let mut bytes = vec![0; view.len];
    memory.read_exact_at(&mut bytes, view.offset as u64).unwrap();
    bytes
}

/// Three values change, grow, shrink and are stored anew. Readers ask for any version, and hold it a while.
#[test]
fn each_view_has_its_version_for_as_long_as_it_is_held() {
    for seed in 0..20 {
        let mut random = fastrand::Rng::with_seed(seed);
        let all = AllViews::new(Arc::default());
        let views = AllViews { capacity: 8 * GROWTH_BYTES, ..all }.of("a").unwrap();
        let (memory, mut held, mut shown) = (inherited(&views), Vec::new(), 0);
        let mut versions = Vec::from_iter((0..3).map(|it| (stored(vec![it; 999]), vec![it; 999])));

        for _ in 0..300 {
            let (mut base, mut whole) = versions[random.usize(..versions.len())].clone();
            match random.u8(..8) {
                0 => whole.truncate(random.usize(1..=whole.len())),
                1 => whole.extend(vec![random.u8(..); random.usize(..100)]),
                2 => base = stored(whole.clone()),
                3 => {}
                _ => *random.choice(&mut whole).unwrap() = random.u8(..),
            }
            let patch = Patch::between(&base.bytes, whole.len(), [&whole], usize::MAX).map(Rc::new);
            let patch = patch.filter(|_| base.bytes != whole);
            if let Some(view) = views.borrow_mut().view_of(&base, patch.as_ref()) {
                assert_eq!(view.offset % BUFFER_ALIGN_BYTES, 0);
                held.push((view, whole.clone()));
                shown += 1;
            }

            assert!(held.iter().all(|(view, whole)| read(&memory, view) == *whole), "seed {seed}");
            held.retain(|_| random.u8(..5) > 0);
            versions.push((base, whole));
            versions.drain(..versions.len().saturating_sub(10));
        }
        assert!(shown > 200, "seed {seed}: only {shown} views had room");
    }
}

#[test]
fn a_value_that_changes_while_it_is_read_is_copied_twice_in_all() {
    let metrics = Arc::<Metrics>::default();
    let views = AllViews::new(Arc::clone(&metrics)).of("a").unwrap();
    let (book, mut patch, mut last) = (stored(vec![0; MIB]), Patch::empty(MIB), None);
    for number in 1..100 {
        patch = patch.with_range(number * 1000, &[1]).unwrap();
        let patch = Rc::new(patch.clone());
        let view = || views.borrow_mut().view_of(&book, Some(&patch)).unwrap();
        assert_eq!(view().offset, last.insert(view()).offset, "two readers share one view");
    }
    assert_eq!(metrics.snapshot().value_bytes_copied_total, 2 * MIB as u64);
}

#[test]
fn a_namespace_sees_nothing_of_another() {
    let mut all = AllViews::new(Arc::default());
    let [own, other] = ["a", "b"].map(|namespace| all.of(namespace).unwrap());
    let view = own.borrow_mut().view_of(&stored(vec![7; 100]), None).unwrap();
    assert_eq!(read(&inherited(&all.of("a").unwrap()), &view), [7; 100]);
    assert_eq!(read(&inherited(&other), &view), [0; 100]);
}

#[test]
fn the_memory_is_bounded_for_each_namespace_and_for_all_until_their_workers_are_gone() {
    let metrics = Arc::<Metrics>::default();
    let mut all = AllViews { capacity: 4 * MIB, ..AllViews::new(Arc::clone(&metrics)) };
    let mut fill = |namespace| {
        let views = all.of(namespace).unwrap();
        let next = || views.borrow_mut().view_of(&stored(vec![0; MIB - GROWTH_BYTES]), None);
        let held = Vec::from_iter(std::iter::from_fn(next));
        (held.len(), views)
    };

    let filled = ["a", "b", "c"].map(&mut fill);
    assert_eq!(filled.each_ref().map(|(count, _)| *count), [4, 4, 0]);
    assert_eq!(fill("a").0, 4, "released views make room");
    drop(filled);
    assert_eq!(metrics.snapshot().view_bytes, 0);
    assert_eq!(fill("c").0, 4);
}

#[test]
fn each_planted_bug_is_found() {
    let held: fn() = each_view_has_its_version_for_as_long_as_it_is_held;
    assert_found(&[
        ("ViewChangesUnderReader", held),
        ("NamespacesShareViews", a_namespace_sees_nothing_of_another),
    ]);
}
