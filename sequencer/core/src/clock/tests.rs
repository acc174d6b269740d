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

    /// Opens the epoch if it may, a day after the last record unless the log is empty. Returns the error of
    /// its time.
    fn open(&mut self, is_log_empty: bool) -> Option<i64> {
        let (now, last_ns) = (self.now(), if is_log_empty { 0 } else { BEGIN_NS - DAY as u64 });
        self.clock.may_open(now, is_log_empty).then(|| self.clock.open(now, last_ns))?;
        self.error_ns()
    }

    /// The same, after as long as any opening waits for these members.
    fn open_with(&mut self, members: &[usize], is_log_empty: bool) -> Option<i64> {
        (0..2).find_map(|_| {
            self.mono_ns += OPENING_WAIT_NS;
            self.read(members, 0, 0);
            self.open(is_log_empty)
        })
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

/// What happens to a cluster whose right clocks differ by seconds.
#[derive(Clone, Debug)]
enum Event {
    /// The member with the wrong clock, or the sequencer, gets this error.
    SetWrong(i64),
    SetOwn(i64),
    /// All machines are suspended for this long. The wrong clock may stand still meanwhile.
    Suspend(i64, bool),
    /// All nodes are off for this long. The wrong clock may stand still meanwhile.
    Restart(i64, bool),
    Takeover,
}

fn event() -> impl Strategy<Value = Event> {
    const MINUTE: i64 = 60 * SECOND as i64;
    let error = || prop_oneof![Just(0), -2 * MINUTE..2 * MINUTE, -9 * DAY..9 * DAY];
    let pause = || (prop_oneof![0..2 * MINUTE, 0..9 * DAY], any::<bool>());
    prop_oneof![
        error().prop_map(Event::SetWrong),
        error().prop_map(Event::SetOwn),
        pause().prop_map(|(ns, stands_still)| Event::Suspend(ns, stands_still)),
        pause().prop_map(|(ns, stands_still)| Event::Restart(ns, stands_still)),
        Just(Event::Takeover),
    ]
}

/// Runs the events, from the founding of the cluster on. Member 0 has the wrong clock, and the others have
/// these errors. After each event, all members answer but the one whose index is beside it.
fn check_events(right_ns: &[i64], events: &[(Event, usize)]) {
    let mut cluster = Cluster::new(&[&[0], right_ns].concat(), 0);
    let nodes: Vec<_> = cluster.clock.members.iter().map(|member| member.node).collect();
    // The timestamp of the last record, and the time that the members have kept.
    let (mut last_ns, mut kept_ns) = (0, None);

    for (event, down) in events {
        match *event {
            Event::SetWrong(error_ns) => cluster.errors_ns[0] = cluster.errors_ns[1] + error_ns,
            Event::SetOwn(error_ns) => cluster.own_error_ns = cluster.errors_ns[1] + error_ns,
            Event::Suspend(ns, stands_still) | Event::Restart(ns, stands_still) => {
                cluster.errors_ns.iter_mut().skip(stands_still.into()).for_each(|it| *it += ns);
                cluster.own_error_ns += ns;
            }
            Event::Takeover => {}
        }
        if let Event::Restart(..) | Event::Takeover = event {
            cluster.clock = LogClock::new(&nodes);
            kept_ns = kept_ns.filter(|_| matches!(event, Event::Takeover));
        }

        let up = Vec::from_iter((0..nodes.len()).filter(|index| index != down));
        let before_ns = cluster.error_ns();
        for _ in 0..2 {
            cluster.mono_ns += OPENING_WAIT_NS;
            cluster.read(&up, 0, 0);
            let now = cluster.now();
            cluster.clock.members.iter_mut().for_each(|member| member.kept = kept_ns);
            if cluster.clock.may_open(now, last_ns == 0) {
                last_ns = cluster.clock.open(now, last_ns);
            }
        }
        judge(&cluster, *down, before_ns);
        let mono_ns = cluster.mono_ns;
        kept_ns = cluster.clock.time_ns(mono_ns).map(|wall_ns| Now { mono_ns, wall_ns });
    }
}

/// Judges the time of a cluster in which member 0 may have a wrong clock, and the member `down` is down.
/// `before_ns` is the error of the time that ran before.
fn judge(cluster: &Cluster, down: usize, before_ns: Option<i64>) {
    const TOLERANCE: i64 = CLOCK_TOLERANCE_NS as i64;
    let (wrong_ns, right_ns) = (cluster.errors_ns[0], &cluster.errors_ns[1..]);
    let (first_ns, last_ns) = (*right_ns.iter().min().unwrap(), *right_ns.iter().max().unwrap());
    let is_right = |ns: i64| (first_ns - TOLERANCE..=last_ns + TOLERANCE).contains(&ns);
    let right_ones = (1..=right_ns.len()).filter(|index| *index != down).count();
    let are_enough_right = right_ones >= cluster.clock.quorum();

    let Some(error_ns) = cluster.error_ns() else {
        assert!(!are_enough_right, "the epoch waits in vain");
        let named = cluster.clock.disagreement(cluster.now()).unwrap();
        assert!([named.earliest, named.latest].contains(&Some(NodeId(0))));
        return assert_eq!(named.missing, Some(NodeId(down as u32)));
    };
    assert!(is_right(error_ns) || !are_enough_right, "the time is not between the right clocks");
    assert!(error_ns <= last_ns + TOLERANCE, "the time is ahead");
    assert!(is_right(error_ns) || !before_ns.is_some_and(is_right), "one clock has decided");

    let all_ns = cluster.errors_ns.iter().chain([&cluster.own_error_ns]);
    assert!(all_ns.min().unwrap() - error_ns <= TOLERANCE, "the time is behind all clocks");
    let latest_ns = error_ns + cluster.clock.doubt_ns().cast_signed() + CLOCK_WRONG_NS as i64;
    assert!(latest_ns >= first_ns, "the time is behind, and is not in doubt");

    let is_far = wrong_ns.abs_diff(first_ns) > 2 * AGREE_WITHIN_NS;
    if before_ns.is_some_and(is_right) && is_far && right_ns.len() == 2 && are_enough_right {
        let has_stayed = before_ns == Some(error_ns) || error_ns == cluster.own_error_ns;
        assert!(has_stayed, "a clock that is far off has moved the time");
    }
}

#[test]
fn one_wrong_clock_never_decides_although_the_others_differ_and_a_member_is_down() {
    let config = ProptestConfig { failure_persistence: None, cases: 2000, ..Default::default() };
    let error = prop_oneof![Just(0), 0..SECOND as i64, 0..30 * SECOND as i64];
    let events = prop::collection::vec((event(), 0..8_usize), 0..12);
    proptest!(config, |(right_ns in prop::collection::vec(error, 2..=4), events in events)| {
        check_events(&right_ns, &events);
    });
}

#[test]
fn a_sequencer_with_a_wrong_clock_takes_the_time_of_the_members() {
    let mut cluster = Cluster::new(&[2 * DAY, 0, 0], 2 * DAY);
    assert_eq!((cluster.read(&[0, 1], 0, 0), cluster.open(false)), (Agreement::Missing, None));
    assert_eq!((cluster.read(&[2], 0, 0), cluster.open(false)), (Agreement::Found, Some(0)));
}

#[test]
fn without_agreement_the_time_runs_on_by_the_monotonic_clock_and_is_in_doubt() {
    for errors_ns in [&[0, DAY, 2 * DAY][..], &[2 * DAY]] {
        let mut cluster = Cluster::new(&vec![0; errors_ns.len()], 0);
        cluster.read_all();
        cluster.errors_ns = errors_ns.to_vec();
        cluster.mono_ns += 3600 * SECOND;
        assert_eq!((cluster.read_all(), cluster.error_ns()), (Agreement::Missing, Some(0)));
        assert_eq!(cluster.clock.doubt_ns(), 2 * DAY as u64);
    }
}

#[test]
fn a_clock_that_is_far_off_is_no_reason_for_doubt_if_the_others_agree() {
    let mut cluster = Cluster::new(&[2 * DAY, 0, 0], 2 * DAY);
    cluster.read(&[0, 1, 2], 200 * MS, 200 * MS);
    assert_eq!(cluster.clock.doubt_ns(), 0);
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
    let mut cluster = Cluster { have_kept_time: true, ..Cluster::new(&[0, 2 * DAY, 0], DAY) };
    assert_eq!((cluster.read(&[0], 0, 0), cluster.open(false)), (Agreement::Unknown, None));
    assert_eq!((cluster.read(&[1], 0, 0), cluster.open(false)), (Agreement::Missing, Some(0)));
}

#[test]
fn after_a_restart_an_epoch_waits_as_long_as_one_wrong_clock_explains_the_difference() {
    for (errors_ns, up) in [(&[-DAY, 0, 0][..], &[0, 1][..]), (&[DAY, 0], &[0, 1]), (&[-DAY], &[0])]
    {
        let mut cluster = Cluster::new(errors_ns, 0);
        assert_eq!(cluster.open_with(up, false), None);
        assert_eq!(cluster.clock.disagreement(cluster.now()).unwrap().apart_ns, DAY as u64);
        cluster.errors_ns[0] = 0;
        assert_eq!(cluster.open_with(up, false), Some(0));
    }
}

#[test]
fn if_all_clocks_differ_an_epoch_takes_the_first_one_after_the_last_record_but_a_new_cluster_waits()
{
    let cluster = || Cluster::new(&[-900 * DAY, 0, DAY], DAY);
    assert_eq!(cluster().open_with(&[0, 1, 2], false), Some(0));
    assert_eq!(cluster().open_with(&[0, 1, 2], true), None);
}

#[test]
fn an_epoch_waits_a_while_for_the_member_that_can_settle_a_small_difference() {
    let mut cluster = Cluster::new(&[-20 * SECOND as i64, 0, 0], 0);
    cluster.read(&[0, 1], 0, 0);
    assert_eq!(cluster.open(true), None);
    assert_eq!(cluster.open_with(&[0, 1], true), Some(-20 * SECOND as i64));
    assert_eq!(cluster.clock.doubt_ns(), 20 * SECOND);
}

#[test]
fn each_planted_bug_is_found() {
    let model = the_log_stays_within_a_second_of_the_true_time_while_most_members_have_it;
    let rough = one_wrong_clock_never_decides_although_the_others_differ_and_a_member_is_down;
    let kept = without_agreement_an_epoch_goes_on_from_the_time_that_the_members_have_kept;
    broken::assert_found(&[
        ("OneClockIsEnough", model),
        ("SlowReadingCounts", model),
        ("OldReadingCounts", clocks_that_are_wrong_one_after_the_other_make_no_quorum),
        (
            "MedianWithoutAgreement",
            without_agreement_the_time_runs_on_by_the_monotonic_clock_and_is_in_doubt,
        ),
        ("KeptTimeIgnored", kept),
        ("OpensByOwnClock", kept),
        ("RoughAgreementIgnored", rough),
        ("FarClockHasSay", rough),
        ("StaysBehindAllClocks", rough),
        ("DoubtUnnoticed", rough),
        (
            "OpensWithoutAgreement",
            after_a_restart_an_epoch_waits_as_long_as_one_wrong_clock_explains_the_difference,
        ),
        (
            "NewClusterGuessesTime",
            if_all_clocks_differ_an_epoch_takes_the_first_one_after_the_last_record_but_a_new_cluster_waits,
        ),
        (
            "LateMemberNotAwaited",
            an_epoch_waits_a_while_for_the_member_that_can_settle_a_small_difference,
        ),
    ]);
}
