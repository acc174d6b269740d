//! The model knows the true time, and what is wrong with each clock.

use proptest::prelude::*;

use super::*;

const MS: u64 = 1_000_000;
const SECOND: u64 = 1000 * MS;
const DAY: i64 = 86_400 * SECOND as i64;

/// The true time when the monotonic clock shows 0.
const BEGIN_NS: u64 = 1000 * DAY as u64;

/// Members, and a sequencer whose monotonic clock is right.
struct Cluster {
    clock: LogClock,
    mono_ns: u64,
    /// How far the clock of each member is ahead of the true time, in ns.
    errors_ns: Vec<i64>,
    own_error_ns: i64,
    /// Whether the members have kept the true time from an earlier epoch.
    have_kept_time: bool,
}

impl Cluster {
    fn new(errors_ns: &[i64], own_error_ns: i64) -> Self {
        let nodes: Vec<_> = (0..).take(errors_ns.len()).map(NodeId).collect();
        let (clock, errors_ns) = (LogClock::new(&nodes), errors_ns.to_vec());
        Self { clock, mono_ns: 0, errors_ns, own_error_ns, have_kept_time: false }
    }

    const fn true_ns(&self) -> u64 {
        BEGIN_NS + self.mono_ns
    }

    const fn now(&self) -> Now {
        let wall_ns = self.true_ns().saturating_add_signed(self.own_error_ns);
        Now { mono_ns: self.mono_ns, wall_ns }
    }

    /// Reads these members. The question takes `there_ns`, and the answers `back_ns`.
    fn read(&mut self, members: &[usize], there_ns: u64, back_ns: u64) -> Agreement {
        let (asked_ns, true_ns) = (self.mono_ns, self.true_ns() + there_ns);
        self.mono_ns += there_ns + back_ns;
        for member in members {
            let clock_ns = true_ns.saturating_add_signed(self.errors_ns[*member]);
            let reading = Reading { asked_ns, heard_ns: self.mono_ns, clock_ns };
            let kept_ns = self.have_kept_time.then_some(true_ns);
            self.clock.note_reading(NodeId(*member as u32), reading, kept_ns);
        }
        self.clock.adjust(self.now())
    }

    fn read_all(&mut self) -> Agreement {
        self.read(&Vec::from_iter(0..self.errors_ns.len()), 0, 0)
    }

    /// How far the time of the log is ahead of the true time, in ns.
    fn error_ns(&self) -> Option<i64> {
        Some(self.clock.time_ns(self.mono_ns)?.cast_signed() - self.true_ns().cast_signed())
    }

    /// Opens the epoch a day after the last record, if it may. Returns the error of its time.
    fn open(&mut self) -> Option<i64> {
        let now = self.now();
        self.clock
            .may_open(now, false)
            .then(|| self.clock.open(now, false, BEGIN_NS - DAY as u64))?;
        self.error_ns()
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// The clock of the member with this index among the wrong ones gets this error.
    SetWrong(usize, i64),
    SetOwn(i64),
    /// The members whose bits are set answer, with these delays.
    Read(u8, u64, u64),
    Pass(u64),
    /// All clocks are put forward, as after a sleep of all machines.
    Sleep(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let error = || {
        let near = -3 * SECOND as i64..3 * SECOND as i64;
        prop_oneof![Just(0), Just(2 * DAY), near, -900 * DAY..900 * DAY]
    };
    let delay = || prop_oneof![3 => 0..MS, 2 => 0..300 * MS, 1 => 0..5 * SECOND];
    prop_oneof![
        2 => (0..2_usize, error()).prop_map(|(index, error)| Step::SetWrong(index, error)),
        2 => error().prop_map(Step::SetOwn),
        6 => (any::<u8>(), delay(), delay()).prop_map(|(set, to, back)| Step::Read(set, to, back)),
        1 => (0..5 * SECOND).prop_map(Step::Pass),
        1 => (10 * SECOND..7 * DAY as u64).prop_map(Step::Sleep),
    ]
}

/// Runs the steps. The sequencer and a minority of the members may have any clock.
fn check_steps(members: usize, steps: &[Step]) {
    let mut cluster = Cluster::new(&vec![0; members], 0);
    // How far the true time has jumped. The other errors are counted from there.
    let mut slept_ns = 0;
    cluster.read_all();

    for step in steps {
        match *step {
            Step::SetWrong(index, error_ns) if index < (members - 1) / 2 => {
                cluster.errors_ns[index] = slept_ns + error_ns;
            }
            Step::SetWrong(..) => {}
            Step::SetOwn(error_ns) => cluster.own_error_ns = slept_ns + error_ns,
            Step::Read(set, there_ns, back_ns) => {
                let answering = Vec::from_iter((0..members).filter(|index| set >> index & 1 == 1));
                cluster.read(&answering, there_ns, back_ns);
            }
            Step::Pass(ns) => cluster.mono_ns += ns,
            Step::Sleep(ns) => {
                slept_ns += ns as i64;
                cluster.errors_ns.iter_mut().for_each(|error_ns| *error_ns += ns as i64);
                cluster.own_error_ns = slept_ns;
                assert_eq!(cluster.read_all(), Agreement::Found);
                assert_eq!(cluster.error_ns(), Some(slept_ns), "a right clock is used as it is");
            }
        }
        let error_ns = (cluster.error_ns().unwrap() - slept_ns).unsigned_abs();
        assert!(error_ns <= SECOND, "the log is off by {error_ns} ns after {step:?}");
    }
}

#[test]
fn the_log_stays_within_a_second_of_the_true_time_while_most_members_have_it() {
    let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
    proptest!(config, |(members in 1..=5_usize, steps in prop::collection::vec(step(), 0..60))| {
        check_steps(members, &steps);
    });
}

#[test]
fn a_sequencer_with_a_wrong_clock_takes_the_time_of_the_members() {
    let mut cluster = Cluster::new(&[2 * DAY, 0, 0], 2 * DAY);
    assert_eq!((cluster.read(&[0, 1], 0, 0), cluster.open()), (Agreement::Missing, None));
    assert_eq!((cluster.read(&[2], 0, 0), cluster.open()), (Agreement::Found, Some(0)));
}

#[test]
fn without_agreement_the_time_runs_on_by_the_monotonic_clock() {
    for errors_ns in [&[0, DAY, 2 * DAY][..], &[DAY]] {
        let mut cluster = Cluster::new(&vec![0; errors_ns.len()], 0);
        cluster.read_all();
        cluster.errors_ns = errors_ns.to_vec();
        cluster.mono_ns += 3600 * SECOND;
        assert_eq!((cluster.read_all(), cluster.error_ns()), (Agreement::Missing, Some(0)));
    }
}

#[test]
fn clocks_that_are_wrong_one_after_the_other_make_no_quorum() {
    let mut cluster = Cluster::new(&[DAY, 0, 0], 0);
    cluster.read_all();
    cluster.errors_ns = vec![0, DAY, 0];
    cluster.mono_ns += 60 * SECOND;
    cluster.read(&[1, 2], 0, 0);
    assert_eq!(cluster.error_ns(), Some(0));
}

#[test]
fn without_agreement_an_epoch_goes_on_from_the_time_that_the_members_have_kept() {
    let mut cluster = Cluster { have_kept_time: true, ..Cluster::new(&[DAY, 2 * DAY, 0], DAY) };
    assert_eq!((cluster.read(&[0], 0, 0), cluster.open()), (Agreement::Unknown, None));
    assert_eq!((cluster.read(&[1], 0, 0), cluster.open()), (Agreement::Missing, Some(0)));
}

#[test]
fn after_a_restart_without_agreement_the_earliest_clock_counts_or_else_the_last_record() {
    for (other_ns, expected_ns) in [(DAY, 0), (-900 * DAY, -DAY - OPENING_WAIT_NS as i64)] {
        let mut cluster = Cluster::new(&[other_ns, 0, 0], other_ns);
        cluster.read(&[0, 1], 0, 0);
        assert_eq!(cluster.open(), None);
        cluster.mono_ns += OPENING_WAIT_NS;
        assert_eq!(cluster.open(), Some(expected_ns));
    }
}

#[test]
fn a_new_cluster_whose_clocks_disagree_waits_a_while_for_its_other_member() {
    for is_member_late in [true, false] {
        let mut cluster = Cluster::new(&[-2 * DAY, 0, 0], 0);
        cluster.read(&[0, 1], 0, 0);
        for passed_ns in [0, FIRST_OPENING_WAIT_NS - 1] {
            cluster.mono_ns += passed_ns;
            assert!(!cluster.clock.may_open(cluster.now(), true));
        }

        cluster.mono_ns += 1;
        if is_member_late {
            cluster.read_all();
            assert_eq!(cluster.error_ns(), Some(0));
        }
        assert!(cluster.clock.may_open(cluster.now(), true));
    }
}

#[test]
fn a_late_member_shortens_no_key_of_a_new_cluster() {
    for error_ns in [-2 * DAY, 2 * DAY] {
        let mut cluster = Cluster::new(&[error_ns, 0, 0], error_ns);
        assert_eq!(cluster.read(&[0, 1], 0, 0), Agreement::Missing);
        let begun_ns = cluster.clock.open(cluster.now(), true, 0);
        assert_eq!(cluster.read_all(), Agreement::Found);
        assert!(cluster.clock.time_ns(cluster.mono_ns) <= Some(begun_ns));
    }
}

#[test]
fn each_planted_bug_is_found() {
    let model = the_log_stays_within_a_second_of_the_true_time_while_most_members_have_it;
    let kept = without_agreement_an_epoch_goes_on_from_the_time_that_the_members_have_kept;
    broken::assert_found(&[
        ("OneClockIsEnough", model),
        ("SlowReadingCounts", model),
        ("OldReadingCounts", clocks_that_are_wrong_one_after_the_other_make_no_quorum),
        ("MedianWithoutAgreement", without_agreement_the_time_runs_on_by_the_monotonic_clock),
        ("KeptTimeIgnored", kept),
        ("OpensByOwnClock", kept),
        (
            "NewClusterGuessesTime",
            a_new_cluster_whose_clocks_disagree_waits_a_while_for_its_other_member,
        ),
        ("NewClusterBeginsEarly", a_late_member_shortens_no_key_of_a_new_cluster),
    ]);
}
