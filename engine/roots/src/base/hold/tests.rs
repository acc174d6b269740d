//! Tries every event in every state, and asks for advice in every activity.

use std::collections::BTreeSet;

use super::*;

/// The times at which events happen: one on each side of each limit.
const TIMES: [u64; 4] = [0, HELD_MIN_NS, HOLD_MAX_NS, HOLD_RESTING_MAX_NS];
const MOVABLE: Activity = Activity::Attempting { move_after_ns: Some(HOLD_MAX_NS) };
const UNMOVABLE: Activity = Activity::Attempting { move_after_ns: None };
const ACTIVITIES: [Activity; 6] = [
    Activity::Waiting,
    Activity::Operating { wanted_ns: 0 },
    Activity::Sending { max_ns: HOLD_MAX_NS },
    MOVABLE,
    UNMOVABLE,
    Activity::Resting,
];

/// A hold, with what a witness has seen of it.
#[derive(Clone, Copy, Default, Debug)]
struct Watched {
    hold: Hold,
    now_ns: u64,
    /// Whether there has been a reason to leave since the last horizon.
    may_leave: bool,
    /// The moves since then.
    moves: u8,
    puts: u32,
}

impl Watched {
    fn events(&self) -> Vec<HoldEvent> {
        use Fullness::{Crowded, Filling, Full, NearlyFull, Roomy};
        let now_ns = self.now_ns;
        let mut events = vec![
            HoldEvent::NewHorizon(now_ns),
            HoldEvent::Raising(now_ns),
            HoldEvent::FlightsPressed,
            HoldEvent::NoSeat,
            HoldEvent::GivingWay,
            HoldEvent::Looked,
        ];
        events.extend((self.moves < MOVES_MAX).then_some(HoldEvent::Moving));
        events.extend((self.puts < 2).then_some(HoldEvent::RespiteBegun));
        events.extend((self.puts > 0).then_some(HoldEvent::RespiteEnded));
        for fullness in [Roomy, Filling, Crowded, NearlyFull, Full] {
            for (has_begun, has_task) in
                [(false, false), (false, true), (true, false), (true, true)]
            {
                events.push(HoldEvent::Pressed { fullness, now_ns, has_begun, has_task });
            }
        }
        events
    }

    fn advice(&self, activity: Activity) -> Advice {
        self.hold.advice(activity, self.now_ns)
    }

    /// Lets an event happen, and checks the rules.
    fn after(mut self, event: HoldEvent) -> Self {
        let before = self;
        let must_look = self.hold.next(event);
        let what = || format!("{event:?} in {before:?}");

        match event {
            HoldEvent::NewHorizon(_) => {
                (self.may_leave, self.moves) = (false, 0);
                assert_eq!(
                    ACTIVITIES.map(|it| self.advice(it)),
                    [Advice::GoOn; 6],
                    "G1: {}",
                    what()
                );
            }
            HoldEvent::Pressed { fullness, has_begun, has_task, .. } => {
                let least = if has_begun { Fullness::NearlyFull } else { Fullness::Crowded };
                if fullness >= least && self.now_ns - self.hold.since_ns() >= HELD_MIN_NS {
                    self.may_leave = true;
                    let activity =
                        if has_task && self.puts == 0 { UNMOVABLE } else { Activity::Resting };
                    assert!(must_look && self.advice(activity) == Advice::Leave, "{}", what());
                }
                assert!(must_look || self.hold == before.hold, "{}", what());
            }
            HoldEvent::FlightsPressed => {
                let sending = Activity::Sending { max_ns: u64::MAX };
                assert_eq!(self.advice(sending), Advice::Checkpoint, "{}", what());
            }
            HoldEvent::Raising(_) => {
                assert_ne!(self.advice(Activity::Resting), Advice::Checkpoint, "{}", what());
            }
            HoldEvent::Looked => assert_eq!(self.advice(UNMOVABLE), Advice::GoOn, "{}", what()),
            HoldEvent::NoSeat => self.may_leave = true,
            HoldEvent::GivingWay => self.may_leave = false,
            HoldEvent::Moving => self.moves += 1,
            HoldEvent::RespiteBegun => self.puts += 1,
            HoldEvent::RespiteEnded => self.puts -= 1,
        }

        let leaves = |activity| self.advice(activity) == Advice::Leave;
        assert_eq!(ACTIVITIES.into_iter().any(leaves), self.may_leave, "G2: {}", what());
        assert!(self.puts == 0 || !leaves(MOVABLE) && !leaves(UNMOVABLE), "G3: {}", what());
        assert!(self.moves < MOVES_MAX || self.advice(MOVABLE) != Advice::Move, "G4: {}", what());
        self
    }
}

#[test]
fn every_event_in_every_state_keeps_the_rules() {
    let (mut left, mut seen, mut given) =
        (vec![Watched::default()], BTreeSet::new(), BTreeSet::new());
    while let Some(watched) = left.pop() {
        given.extend(ACTIVITIES.map(|activity| watched.advice(activity)).into_iter().enumerate());
        let later = TIMES.into_iter().filter(|now_ns| *now_ns > watched.now_ns);
        let later = later.map(|now_ns| Watched { now_ns, ..watched });
        let next = watched.events().into_iter().map(|event| watched.after(event)).chain(later);
        left.extend(next.filter(|next| seen.insert(format!("{next:?}"))));
    }
    assert_eq!(given.len(), 15, "each activity gets each advice that it can follow");
}
