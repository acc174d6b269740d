use halfmoon_wire::broken::assert_found;

use super::Verdict::{Elsewhere, Nowhere, Open};
use super::*;

const PROGRAM: Version = Version([1; 32]);

fn failure() -> Failure {
    let function = FunctionName::parse("shop.pay", "shop").unwrap();
    Failure { function, why: "no library".to_owned(), is_of_host: false }
}

/// An engine, and the engines 1 and 2 beside it.
struct Engines {
    own: StartProbes,
    others: [StartProbes; 2],
}

impl Engines {
    fn new() -> Self {
        let mut engines = Self { own: StartProbes::default(), others: Default::default() };
        engines.own.note_deployed(&[PROGRAM].into());
        engines.exchange([None; 2], Duration::ZERO);
        engines
    }

    /// The others hear the engine, and answer if they do.
    fn exchange(&mut self, answers: [Option<bool>; 2], now: Duration) {
        for (other, answer) in self.others.iter_mut().zip(answers) {
            let open = other.hear(&[(NodeId(0), self.own.say())], now);
            if let ([probe], Some(answer)) = (&open[..], answer) {
                other.note_start(probe.version, answer);
            }
            assert!(!other.say().has_probes(), "a try asks nobody");
        }
        let notes = (1..).map(NodeId).zip(self.others.iter().map(StartProbes::say));
        self.own.hear(&Vec::from_iter(notes), now);
    }

    /// The verdicts at these seconds. An exchange follows each.
    fn verdicts(&mut self, answers: [Option<bool>; 2], seconds: &[u64]) -> Vec<Verdict> {
        let judge = |second: &u64| {
            let now = Duration::from_secs(*second);
            let verdict = self.own.judge(PROGRAM, failure(), *second, now);
            self.exchange(answers, now);
            verdict
        };
        seconds.iter().map(judge).collect()
    }

    fn declining() -> Self {
        let mut engines = Self::new();
        let verdicts = engines.verdicts([Some(false), Some(true)], &[0, 1]);
        assert_eq!(verdicts, [Open, Elsewhere]);
        engines
    }
}

#[test]
fn a_program_is_declined_if_any_other_engine_starts_it() {
    let verdicts = |answers, seconds| Engines::new().verdicts(answers, seconds);
    assert_eq!(verdicts([None, Some(true)], &[0, 61, 900]), [Open, Elsewhere, Elsewhere]);
    assert_eq!(verdicts([Some(false); 2], &[0, 1, 61, 500]), [Open, Nowhere, Nowhere, Open]);
    assert_eq!(verdicts([Some(false), None], &[0, 19, 20]), [Open, Open, Nowhere]);
    assert_eq!(StartProbes::default().judge(PROGRAM, failure(), 1, Duration::ZERO), Nowhere);
}

#[test]
fn an_engine_that_has_started_a_program_counts_until_it_denies_that_or_is_silent_for_long() {
    let verdicts = |answers, seconds| Engines::declining().verdicts(answers, seconds);
    assert_eq!(verdicts([Some(false); 2], &[61, 62]), [Elsewhere, Nowhere]);
    assert_eq!(
        verdicts([Some(false), None], &[61, 500, 700, 701]),
        [Elsewhere, Elsewhere, Elsewhere, Nowhere]
    );
}

#[test]
fn a_declined_program_is_named_and_tried_until_it_starts_or_is_replaced() {
    let Engines { mut own, .. } = Engines::declining();
    let named = "cannot start the program of shop.pay (version 010101010101), which starts on engine 2: \
                 no library";
    assert_eq!(Vec::from_iter(own.problems()), [named]);

    let is_tried = |second: &u64| !own.take_due(Duration::from_secs(*second)).is_empty();
    assert_eq!(Vec::from_iter((0..200).filter(is_tried)), [4, 12, 28, 60, 120, 180]);
    own.note_start(PROGRAM, true);
    assert_eq!(own.decline(PROGRAM, Duration::ZERO), None);

    let Engines { mut own, .. } = Engines::declining();
    own.note_deployed(&BTreeSet::new());
    assert_eq!(own.problems().count(), 0);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("ProgramAlwaysBlamed", a_program_is_declined_if_any_other_engine_starts_it),
        (
            "StarterForgotten",
            an_engine_that_has_started_a_program_counts_until_it_denies_that_or_is_silent_for_long,
        ),
        ("DeclinedForEver", a_declined_program_is_named_and_tried_until_it_starts_or_is_replaced),
    ]);
}
