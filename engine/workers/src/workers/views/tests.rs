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

/// Views of which a namespace may have this many bytes.
fn all_views(capacity: usize) -> Rc<AllViews> {
    let all = AllViews::new(Arc::default());
    all.capacity.set(capacity);
    all
}

/// A value whose place has 1 MiB.
fn large() -> Rc<StoredValue> {
    stored(vec![0; MIB - GROWTH_BYTES])
}

/// Takes views of new values for as long as there is room.
fn fill(views: &RefCell<Views>) -> Vec<View> {
    Vec::from_iter(std::iter::from_fn(|| views.borrow_mut().view_of(&large(), &[])))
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
        let views = all_views(8 * GROWTH_BYTES).of("a").unwrap();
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
            let patch = Patch::between(&base.bytes, whole.len(), [&whole], usize::MAX);
            let patch = patch.filter(|_| base.bytes != whole);
            if let Some(view) = views.borrow_mut().view_of(&base, patch.as_slice()) {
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
        patch = patch.then(&Patch::of_range(MIB, number * 1000, &[1]).unwrap());
        let view = || views.borrow_mut().view_of(&book, std::slice::from_ref(&patch)).unwrap();
        assert_eq!(view().offset, last.insert(view()).offset, "two readers share one view");
    }
    assert_eq!(metrics.snapshot().value_bytes_copied_total, 2 * MIB as u64);
}

#[test]
fn a_namespace_sees_nothing_of_another() {
    let all = AllViews::new(Arc::default());
    let [own, other] = ["a", "b"].map(|namespace| all.of(namespace).unwrap());
    let view = own.borrow_mut().view_of(&stored(vec![7; 100]), &[]).unwrap();
    assert_eq!(read(&inherited(&all.of("a").unwrap()), &view), [7; 100]);
    assert_eq!(read(&inherited(&other), &view), [0; 100]);
}

#[test]
fn the_memory_is_bounded_for_each_namespace_and_for_all_until_their_workers_are_gone() {
    let all = all_views(4 * MIB);
    let fill = |namespace| {
        let views = all.of(namespace).unwrap();
        (fill(&views).len(), views)
    };

    let filled = ["a", "b", "c"].map(fill);
    assert_eq!(filled.each_ref().map(|(count, _)| *count), [4, 4, 0]);
    assert_eq!(fill("a").0, 4, "released views make room");
    drop(filled);
    assert_eq!(all.metrics.snapshot().view_bytes, 0);
    assert_eq!(fill("c").0, 4);
}

#[test]
fn an_idle_namespace_gives_its_memory_to_one_that_lacks_room() {
    let all = all_views(4 * MIB);
    let [idle, busy, new] = ["a", "b", "c"].map(|namespace| all.of(namespace).unwrap());
    fill(&idle);
    all.now.set(IDLE_AFTER);
    fill(&busy);
    assert!(!idle.borrow().is_retired, "nobody lacks room so far");

    assert_eq!(fill(&new).len(), 4);
    assert_eq!([&idle, &busy].map(|it| it.borrow().is_retired), [true, false]);
    assert!(!Rc::ptr_eq(&idle, &all.of("a").unwrap()), "new workers get new memory");
    assert_eq!(fill(&idle).len(), 4, "the calls that run keep their room");
    drop(idle);
    assert_eq!((all.metrics.snapshot().view_bytes, all.retired_bytes.get()), (8 * MIB as u64, 0));
}

#[test]
fn a_call_without_other_room_gets_the_memory_that_no_call_holds_within_a_bound() {
    let all = all_views(4 * MIB);
    let [holding, other, third, fourth] = ["a", "b", "c", "d"].map(|it| all.of(it).unwrap());
    let need = |views: &RefCell<Views>| {
        Vec::from_iter(std::iter::from_fn(|| views.borrow_mut().needed_view_of(&large())))
    };
    let _held = fill(&holding);
    fill(&other);

    assert_eq!(need(&third).len(), 4);
    assert_eq!([&holding, &other].map(|it| it.borrow().is_retired), [false, true]);
    assert_eq!(need(&fourth).len(), 0, "too much memory is retired, and not gone");
    drop(other);
    assert_eq!(need(&fourth).len(), 4);
    assert!(!holding.borrow().is_retired);
}

#[test]
fn each_planted_bug_is_found() {
    let held: fn() = each_view_has_its_version_for_as_long_as_it_is_held;
    assert_found(&[
        ("ViewChangesUnderReader", held),
        ("NamespacesShareViews", a_namespace_sees_nothing_of_another),
        (
            "EvenShareWithheld",
            a_third_namespace_gets_its_share_after_a_few_copies_but_a_fourth_has_to_wait,
        ),
        ("ViewsNeverGoBack", an_idle_namespace_gives_its_memory_to_one_that_lacks_room),
        (
            "BusyNamespaceLosesViews",
            the_memory_is_bounded_for_each_namespace_and_for_all_until_their_workers_are_gone,
        ),
    ]);
}

#[test]
fn a_third_namespace_gets_its_share_after_a_few_copies_but_a_fourth_has_to_wait() {
    let all = all_views(4 * MIB);
    let [one, two, third, fourth] = ["a", "b", "c", "d"].map(|it| all.of(it).unwrap());
    drop([&one, &two].map(|views| fill(views)));
    let copies = |views: &RefCell<Views>| {
        (0..20).take_while(|_| views.borrow_mut().view_of(&large(), &[]).is_none()).count()
    };

    assert_eq!(copies(&third), COPIES_MAX as usize);
    let _held = fill(&third);
    assert_eq!(copies(&fourth), 20);
    assert_eq!([one, two].iter().filter(|it| it.borrow().is_retired).count(), 1);
}
