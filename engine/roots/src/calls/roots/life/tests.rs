//! Tries every event in every stage.

use std::assert_matches;

use halfmoon_registry::manifest::FunctionSpec;

use super::*;

const SECOND: u64 = 1_000_000_000;
/// The length of the histories that are tried. Two failures with their settling, and two events more, fit in.
const EVENTS_MAX: usize = 7;

/// A life, with what a witness has seen of it.
#[derive(Clone)]
struct Watched {
    life: Life,
    now_ns: u64,
    limits: Limits,
    /// Whether the Finish came after the last attempt began.
    has_finish: bool,
    /// Whether the function has ever been at fault.
    has_failed: bool,
    has_machine_failed: bool,
}

fn limits(spec: &str) -> Limits {
    Limits::of(Some(&serde_json::from_str::<FunctionSpec>(spec).unwrap()))
}

impl Watched {
    fn new(limits: Limits) -> Self {
        let (has_finish, has_failed, has_machine_failed) = (false, false, false);
        Self {
            life: Life::default(),
            now_ns: 0,
            limits,
            has_finish,
            has_failed,
            has_machine_failed,
        }
    }

    fn circumstances(&self) -> Circumstances {
        let (now_ns, limits) = (self.now_ns, self.limits);
        Circumstances { now_ns, limits, is_failing: false, init: None, random: 7 }
    }

    fn events(&self) -> Vec<Event> {
        let (text, circumstances) = (String::new, self.circumstances());
        let setbacks = [
            Setback::StartOver,
            Setback::Moved,
            Setback::TooEarly(0),
            Setback::failed(""),
            Setback::Failed { error: text(), after_ns: Some(60 * SECOND) },
            Setback::Outage(text()),
            Setback::SharedWorker { why: text(), invocations: 64 },
            Setback::QueueFull(text()),
            Setback::Machine(text()),
            Setback::Stopping,
            Setback::Fault(text()),
        ];
        let others = [
            Event::Settled { has_effects: false, circumstances },
            Event::Settled { has_effects: true, circumstances },
            Event::Time(self.now_ns),
            Event::Time(self.now_ns + 100 * SECOND),
            Event::Listening(Some(0)),
            Event::Letters(0),
            Event::Letters(1),
            Event::Progressed,
            Event::Left,
            Event::Blamed(Some(Box::new(Blame::new(text(), None, Some(Limits::NONE), false)))),
            Event::Resumed,
            Event::Cancelled,
            Event::Finished,
        ];
        setbacks
            .map(|setback| Event::BrokeOff(setback, circumstances))
            .into_iter()
            .chain(others)
            .collect()
    }

    /// Lets an event happen, and checks the rules.
    fn after(&self, event: &Event) -> Self {
        let mut next = self.clone();
        let action = next.life.next(event.clone());
        let (before, after) = (&self.life.stage, &next.life.stage);
        let what = || format!("{event:?} leads from {before:?} to {after:?}, with {action:?}");

        let is_attempted = matches!(before, Stage::Attempting { .. } | Stage::Settling { .. });
        next.has_finish |= is_attempted && matches!(event, Event::Finished);
        next.has_failed |= is_attempted
            && matches!(event, Event::BrokeOff(Setback::Failed { .. } | Setback::Fault(_), _));
        next.has_machine_failed |=
            is_attempted && matches!(event, Event::BrokeOff(Setback::Machine(_), _));
        if let Event::Time(now_ns) = event {
            next.now_ns = *now_ns;
        }

        if matches!(action, Some(Action::GiveUp(_) | Action::Refuse(_) | Action::TurnAway(_))) {
            assert_matches!(event, Event::Settled { has_effects: false, .. }, "L1: {}", what());
        }
        if !next.has_failed {
            assert!(next.has_machine_failed || !next.life.is_resting(), "L2: {}", what());
            assert!(next.life.parked().is_none() && next.life.failures(0).0 == 0, "L7: {}", what());
        }
        if next.has_finish {
            let is_left = *after == Stage::Left && *before != Stage::Left;
            let is_given_up =
                is_left && action != Some(Action::Stop) && !matches!(event, Event::Left);
            assert!(!next.life.is_resting() && !is_given_up, "L3: {}", what());
        }
        if let Stage::Paused { until_ns } = before
            && !matches!(event, Event::Left)
        {
            assert_eq!(before != after, next.now_ns >= *until_ns, "L4: {}", what());
        }

        let is_paced = matches!(action, Some(Action::SuspendUntil(_)));
        assert_eq!(
            next.life.attempts() + u32::from(is_paced),
            self.life.attempts(),
            "L5: {}",
            what()
        );
        if matches!(event, Event::BrokeOff(Setback::TooEarly(_) | Setback::Moved, _)) {
            let trouble =
                |life: &Life| (life.trouble.clone(), life.failures(0), life.tally.outages);
            assert_eq!(trouble(&next.life), trouble(&self.life), "L5: {}", what());
        }
        let is_asked = matches!(event, Event::Letters(1)) && self.life.letters_seen.is_some();
        if is_asked && self.life.is_resting() {
            assert_eq!(next.life.parked_for().as_deref(), self.life.parked(), "L6: {}", what());
            assert!(!next.life.is_new_letter(2), "L6: {}", what());
        }

        let is_wakening =
            is_asked || matches!(event, Event::Resumed | Event::Cancelled | Event::Finished);
        if self.life.is_resting() {
            let has_come = self.life.due_ns().is_some_and(|due_ns| due_ns <= next.now_ns);
            let has_come = has_come && matches!(event, Event::Time(_));
            assert_eq!(next.life.is_due(), is_wakening || has_come, "{}", what());
        }
        let settles =
            matches!(after, Stage::Settling { .. }) && matches!(event, Event::BrokeOff(..));
        assert_eq!(action == Some(Action::Settle), settles && before != after, "{}", what());
        assert!(*before != Stage::Left || *after == Stage::Left && action.is_none(), "{}", what());
        next
    }
}

#[test]
pub(crate) fn every_event_in_every_stage_keeps_the_rules() {
    let specs = [r#"{"name":"f"}"#, r#"{"name":"f","max_attempts":2}"#];
    let mut lives = Vec::from(specs.map(|spec| Watched::new(limits(spec))));
    let mut seen = std::collections::BTreeSet::new();
    let mut stages = Vec::new();

    for _ in 0..EVENTS_MAX {
        for watched in std::mem::take(&mut lives) {
            let mut begun = watched.clone();
            begun.has_finish &= !begun.life.begin_attempt();

            let events = watched.events();
            for next in events.iter().map(|event| watched.after(event)).chain([begun]) {
                let Watched { life, now_ns, limits, has_finish, has_failed, has_machine_failed } =
                    &next;
                let past = (has_finish, has_failed, has_machine_failed);
                if seen.insert(format!("{life:?} {now_ns} {limits:?} {past:?}")) {
                    let stage = std::mem::discriminant(&life.stage);
                    stages.extend((!stages.contains(&stage)).then_some(stage));
                    lives.push(next);
                }
            }
        }
    }

    assert_eq!(stages.len(), 8, "each stage is reached");
}

#[test]
fn a_resumed_root_gets_all_of_its_attempts_again() {
    let mut watched = Watched::new(limits(r#"{"name":"f","max_attempts":2}"#));
    let fail = |watched: &mut Watched| {
        watched.life.next(Event::Time(u64::MAX));
        assert!(watched.life.begin_attempt());
        let circumstances = watched.circumstances();
        watched.life.next(Event::BrokeOff(Setback::failed("no"), circumstances));
        watched.life.next(Event::Settled { has_effects: true, circumstances });
    };

    fail(&mut watched);
    assert!(watched.life.retry_plan().unwrap().is_last);
    watched.life.next(Event::Resumed);
    assert!(watched.life.retry_plan().is_none(), "the next attempt is not the last one");

    fail(&mut watched);
    assert_eq!(watched.life.parked(), None);
    fail(&mut watched);
    assert_eq!(watched.life.parked(), Some("no"));
}

#[test]
fn a_wait_for_room_parks_no_root() {
    let mut watched = Watched::new(limits(r#"{"name":"f","max_attempts":1,"retry_for_ms":1}"#));
    for _ in 0..3 {
        assert!(watched.life.begin_attempt());
        let circumstances = watched.circumstances();
        watched.life.next(Event::BrokeOff(Setback::NoRoom("full".to_owned()), circumstances));
        let action = watched.life.next(Event::Settled { has_effects: true, circumstances });
        assert_eq!((action, watched.life.failures(0).0), (Some(Action::TellRetrying), 1));

        watched.now_ns = watched.life.due_ns().unwrap();
        watched.life.next(Event::Time(watched.now_ns));
    }
}

#[test]
fn a_root_fails_if_it_starts_over_too_often_without_a_new_init() {
    let (mut life, circumstances) =
        (Life::default(), Watched::new(Limits::of(None)).circumstances());
    let mut starts_over = |init| {
        assert!(life.begin_attempt());
        let init = Some(SeqNum(init));
        life.next(Event::BrokeOff(Setback::StartOver, Circumstances { init, ..circumstances }));
        life.is_due()
    };

    assert!((0..1000).all(&mut starts_over));
    assert!((0..FRESH_STARTS_MAX).all(|_| starts_over(1000)));
    assert!(!starts_over(1000));
}
