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
        let (mut model, mut patch) = (stored.clone(), Patch::empty(stored.len()));
        // Memory that follows the patches, as a view does.
        let mut memory = [stored.clone(), vec![9; 5000]].concat();
        for change in changes {
            let next = match change {
                Change::Range(at, bytes) if at > model.len() => {
                    assert!(patch.with_range(at, &bytes).is_err());
                    assert!(write_at(&mut model.clone(), at, &bytes).is_err());
                    continue;
                }
                Change::Range(at, bytes) => {
                    let mut whole = model.clone();
                    write_at(&mut whole, at, &bytes).unwrap();
                    model.splice(at..model.len().min(at + bytes.len()), bytes.clone());
                    assert_eq!(whole, model);
                    patch.with_range(at, &bytes).unwrap()
                }
                Change::Resize(len) => {
                    model.resize(len, 0);
                    Patch::between(&stored, len, model.chunks(100), usize::MAX).unwrap()
                }
            };

            assert!(next.fits(stored.len()));
            assert_eq!(next.apply(&stored), model);
            for (at, bytes) in next.writes_after(&patch, &stored) {
                memory[at..][..bytes.len()].copy_from_slice(bytes);
            }
            assert_eq!(memory[..model.len()], model);
            patch = next;
        }
        Ok(())
    };
    TestRunner::new(config).run(&changes(), check).unwrap();
}

#[test]
fn a_change_costs_what_it_changes() {
    let stored = vec![0; 1 << 20];
    let add = |patch: Patch, at: usize| patch.with_range(at * 1000, &[1; 8]).unwrap();
    let patch = (0..1000).fold(Patch::empty(stored.len()), add);
    assert_eq!(patch.as_bytes().len(), 4 + 1000 * 16);
    assert_eq!(add(patch.clone(), 7), patch, "the same place adds nothing");

    let value = patch.apply(&stored);
    let between = |max| Patch::between(&stored, value.len(), [&value], max);
    assert_eq!((between(4 + 1000 * 16), between(1000 * 16)), (Some(patch.clone()), None));

    let next = patch.with_range(500_500, &[2]).unwrap();
    assert_eq!(next.writes_after(&patch, &stored), [(500_500, &[2][..])]);
}

#[test]
fn a_range_beyond_the_limit_is_refused() {
    let full = Patch::empty(VALUE_MAX_BYTES);
    assert!(full.with_range(VALUE_MAX_BYTES - 1, &[1]).is_ok());
    for offset in [VALUE_MAX_BYTES, usize::MAX] {
        assert_eq!(full.with_range(offset, &[1]), Err(Refused::RangeBeyondLimit));
    }
}

#[test]
fn only_a_whole_patch_without_gaps_fits() {
    let patch = Patch::empty(10).with_range(10, b"more").unwrap();
    assert!(patch.fits(10) && !patch.fits(9));
    assert!((0..patch.0.len()).all(|len| !Patch::from(&patch.0[..len]).fits(10)));
}

proptest::proptest! {
    #[test]
    fn any_bytes_that_fit_can_be_applied(numbers in vec(0..12_u32, 0..8), cut in any::<bool>()) {
        let bytes: Vec<u8> = numbers.into_iter().flat_map(u32::to_le_bytes).collect();
        let patch = Patch::from(&bytes[..bytes.len().saturating_sub(cut.into())]);
        if patch.fits(6) {
            assert_eq!(patch.apply(&[1; 6]).len(), patch.value_len());
        }
    }
}

#[test]
fn each_planted_bug_is_found() {
    let test = a_patch_makes_the_value_that_whole_writes_would;
    broken::assert_found(&[("RangeLeavesGap", test), ("OldRangeStays", test)]);
}
