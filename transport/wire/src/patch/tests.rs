//! Compares patches with a model that keeps whole values.

use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, Strategy, any, prop_oneof};
use proptest::test_runner::TestRunner;

use super::*;

#[derive(Clone, Debug)]
enum Change {
    /// Writes a range. It may begin beyond the end.
    Range(usize, Vec<u8>),
    /// Cuts the value, or fills it up with zeros, and writes it back whole.
    Resize(usize),
}

fn changes() -> impl Strategy<Value = (Vec<u8>, Vec<Change>)> {
    let range = (0..900_usize, vec(0..3_u8, 0..60)).prop_map(|(at, it)| Change::Range(at, it));
    let change = prop_oneof![8 => range, 1 => (0..1200_usize).prop_map(Change::Resize)];
    (vec(0..3_u8, 600..800), vec(change, 1..60))
}

#[test]
fn a_patch_makes_the_value_that_whole_writes_would() {
    let config =
        ProptestConfig { failure_persistence: None, max_shrink_iters: 0, ..<_>::default() };
    let check = |(stored, changes): (Vec<u8>, Vec<Change>)| {
        let (mut model, mut changes_so_far) = (stored.clone(), Changes::default());
        // Memory that shows one version after the other, as a view does.
        let (mut memory, mut shown) = ([stored.clone(), vec![9; 5000]].concat(), 0);
        let mut versions = vec![(Vec::new(), stored.clone())];
        for change in changes {
            let patch = match change {
                Change::Range(at, bytes) if at > model.len() => {
                    assert!(Patch::of_range(model.len(), at, &bytes).is_err());
                    assert!(write_at(&mut model.clone(), at, &bytes).is_err());
                    continue;
                }
                Change::Range(at, bytes) => {
                    let (patch, mut whole) =
                        (Patch::of_range(model.len(), at, &bytes), model.clone());
                    write_at(&mut whole, at, &bytes).unwrap();
                    model.splice(at..model.len().min(at + bytes.len()), bytes.clone());
                    assert_eq!(whole, model);
                    patch.unwrap()
                }
                Change::Resize(len) => {
                    let old = model.clone();
                    model.resize(len, 0);
                    Patch::between(&old, len, model.chunks(100), usize::MAX).unwrap()
                }
            };
            changes_so_far.push(patch);
            versions.push((changes_so_far.patches().to_vec(), model.clone()));

            let merged = [changes_so_far.merged().unwrap()];
            assert!(merged[0].fits(stored.len()));
            assert_eq!(Layers { stored: &stored, patches: &merged }.to_vec(), model);

            for next in [versions.len() - 1, model.len() % versions.len()] {
                let ((patches, whole), (earlier, old)) = (&versions[next], &versions[shown]);
                let layers = Layers { stored: &stored, patches };
                assert_eq!(layers.to_vec(), *whole);
                let between = Patch::between(old, whole.len(), [whole], usize::MAX);
                assert_eq!(layers.patch_from(earlier, usize::MAX), between);

                layers.write_over(earlier, |(at, it)| memory[at..][..it.len()].copy_from_slice(it));
                assert_eq!(memory[..whole.len()], *whole);
                shown = next;
            }
        }
        Ok(())
    };
    TestRunner::new(config).run(&changes(), check).unwrap();
}

#[test]
fn a_change_costs_what_it_changes() {
    let stored = vec![0; 1 << 20];
    let range = |at: usize| Patch::of_range(stored.len(), at * 1000, &[1; 8]).unwrap();
    let patch = (0..1000).fold(Patch::empty(stored.len()), |patch, at| patch.then(&range(at)));
    assert_eq!(patch.as_bytes().len(), 4 + 1000 * 16);
    assert_eq!(patch.then(&range(7)), patch, "the same place adds nothing");

    let value = Layers { stored: &stored, patches: std::slice::from_ref(&patch) }.to_vec();
    let between = |max| Patch::between(&stored, value.len(), [&value], max);
    assert_eq!((between(4 + 1000 * 16), between(1000 * 16)), (Some(patch.clone()), None));
}

/// A function writes a range and reads the value, again and again.
#[test]
fn the_work_for_many_ranges_grows_with_their_number() {
    const RANGES: usize = 2000;
    let (stored, mut changes, mut written) = (vec![0; 1 << 20], Changes::default(), 0);
    for index in 0..RANGES {
        let earlier = changes.patches().to_vec();
        changes.push(Patch::of_range(stored.len(), index * 7919 % 60_000 * 16, &[1; 8]).unwrap());
        let layers = Layers { stored: &stored, patches: changes.patches() };
        layers.write_over(&earlier, |(_, bytes)| written += bytes.len());
    }
    assert!(written < 20 * 8 * RANGES, "{written} bytes are written");
}

#[test]
fn a_range_beyond_the_limit_is_refused() {
    let range = |offset| Patch::of_range(VALUE_MAX_BYTES, offset, &[1]);
    assert!(range(VALUE_MAX_BYTES - 1).is_ok());
    for offset in [VALUE_MAX_BYTES, usize::MAX] {
        assert_eq!(range(offset), Err(Refused::RangeBeyondLimit));
    }
}

#[test]
fn only_a_whole_patch_without_gaps_fits() {
    let patch = Patch::of_range(10, 10, b"more").unwrap();
    assert!(patch.fits(10) && !patch.fits(9));
    assert!((0..patch.bytes.len()).all(|len| !Patch::from(&patch.bytes[..len]).fits(10)));
}

proptest::proptest! {
    #[test]
    fn any_bytes_that_fit_can_be_applied(numbers in vec(0..12_u32, 0..8), cut in any::<bool>()) {
        let bytes: Vec<u8> = numbers.into_iter().flat_map(u32::to_le_bytes).collect();
        let patch = Patch::from(&bytes[..bytes.len().saturating_sub(cut.into())]);
        if patch.fits(6) {
            let patches = [patch];
            let (layers, mut written) = (Layers { stored: &[1; 6], patches: &patches }, 0);
            layers.write_over(&[], |(at, bytes)| written = written.max(at + bytes.len()));
            assert!(written <= layers.to_vec().len());
        }
    }
}

#[test]
fn each_planted_bug_is_found() {
    let test = a_patch_makes_the_value_that_whole_writes_would;
    broken::assert_found(&[("RangeLeavesGap", test), ("OldRangeStays", test)]);
    broken::assert_found(&[(
        "EachRangeCopiesPatch",
        the_work_for_many_ranges_grows_with_their_number,
    )]);
}
