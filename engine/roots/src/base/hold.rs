//! A root's *hold* on the log: nothing from its horizon on can be trimmed. This decides what a root does
//! about that. Events and the time go in, and advice comes out. Nothing here waits, or knows the engine.
//!
//! - G1. A root with a new horizon goes on.
//! - G2. A root leaves only if the log is nearly full, or if that loses nothing.
//! - G3. An attempt is not ended while a put has a respite.
//! - G4. A root tries only so often to move away from one horizon.

#[cfg(test)]
mod tests;

use halfmoon_protocol::HOLD_MAX_NS;

use super::Fullness;

/// A root that has held the log for less than this, in ns, is left alone, however full the log is.
const HELD_MIN_NS: u64 = 2_000_000_000;
/// How long a resting root may hold the log at one position, in ns. This time is longer than for running
/// roots, because an engine may have very many resting ones.
const HOLD_RESTING_MAX_NS: u64 = 600_000_000_000;
/// How often a root tries to move away from one position. The first try fails if the root's first attempt has
/// kept too short a journal.
const MOVES_MAX: u8 = 2;

/// The hold of one root.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Hold {
    /// When the root got its present horizon, in ns.
    since_ns: u64,
    /// When the engine last tried to raise the horizon of the resting root, in ns.
    raised_ns: u64,
    pressure: Pressure,
    /// Whether the log has pressed the root since its attempt has last looked.
    is_news: bool,
    /// How often the root has tried to move away from its present horizon.
    moves: u8,
    /// The puts to external tables that have yet to look whether they can be withdrawn. If the attempt ended
    /// before that, their outcomes would be unknown.
    respites: u32,
}

/// How hard a log that fills up presses the root.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
enum Pressure {
    #[default]
    None,
    Checkpoint,
    Leave,
}

/// Something that changes a hold. Times are in ns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HoldEvent {
    /// The root has another horizon from this time on.
    NewHorizon(u64),
    /// The engine tries to raise the horizon of the resting root at this time.
    Raising(u64),
    /// The root holds the older half of the log.
    Pressed {
        fullness: Fullness,
        now_ns: u64,
        has_begun: bool,
        has_task: bool,
    },
    /// The root's side effects hold a good part of a log that is [filling](Fullness::Filling).
    FlightsPressed,
    /// The root has found no seat.
    NoSeat,
    /// The root leaves before its function has begun. If that fails, it runs.
    GivingWay,
    /// The root's attempt was ended for a move.
    Moving,
    /// The root's attempt has taken its advice.
    Looked,
    RespiteBegun,
    RespiteEnded,
}

/// What a root does when it asks for advice. Times are in ns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Activity {
    /// It waits for something that it can do without: a worker, a rate, or an external store.
    Waiting,
    /// Its function asks for an operation. Its attempt last wanted a checkpoint at this time, or 0.
    Operating { wanted_ns: u64 },
    /// Its side effects run, and may hold the log for this long.
    Sending { max_ns: u64 },
    /// Its attempt is under way. If it can move, it does so once it has held the log for this long.
    Attempting { move_after_ns: Option<u64> },
    /// It is parked, or waits for its next attempt.
    Resting,
}

/// What a root does about its hold. Each is more drastic than the one before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Advice {
    GoOn,
    /// It makes a checkpoint at the end of the log.
    Checkpoint,
    /// It is suspended, if that loses nothing.
    Move,
    /// It leaves the engine, whatever that costs.
    Leave,
}

impl Hold {
    /// Notes an event. Returns whether the root has to ask for advice now.
    pub(crate) fn next(&mut self, event: HoldEvent) -> bool {
        match event {
            HoldEvent::NewHorizon(now_ns) => {
                (self.since_ns, self.pressure, self.moves) = (now_ns, Pressure::None, 0);
            }
            HoldEvent::Raising(now_ns) => self.raised_ns = now_ns,
            HoldEvent::Pressed { fullness, now_ns, has_begun, has_task } => {
                let pressure = match fullness {
                    Fullness::Roomy | Fullness::Filling => return false,
                    Fullness::Crowded if has_begun => Pressure::Checkpoint,
                    Fullness::Crowded | Fullness::NearlyFull | Fullness::Full => Pressure::Leave,
                };
                let is_old = now_ns.saturating_sub(self.since_ns) >= HELD_MIN_NS;
                if is_old && (self.pressure < pressure || pressure == Pressure::Leave) {
                    self.pressure = pressure;
                    self.is_news |= has_task;
                    return true;
                }
            }
            HoldEvent::FlightsPressed if self.pressure == Pressure::None => {
                self.pressure = Pressure::Checkpoint;
                return true;
            }
            HoldEvent::FlightsPressed => {}
            HoldEvent::NoSeat => self.pressure = Pressure::Leave,
            HoldEvent::GivingWay => self.pressure = Pressure::None,
            HoldEvent::Moving => self.moves = self.moves.saturating_add(1),
            HoldEvent::Looked => self.is_news = false,
            HoldEvent::RespiteBegun => self.respites += 1,
            HoldEvent::RespiteEnded => self.respites -= 1,
        }
        false
    }

    /// What the root has to do now.
    #[inline]
    pub(crate) fn advice(&self, activity: Activity, now_ns: u64) -> Advice {
        let (is_pressed, must_leave) =
            (self.pressure > Pressure::None, self.pressure == Pressure::Leave);
        let held_ns = |from_ns: u64| now_ns.saturating_sub(self.since_ns.max(from_ns));

        match activity {
            Activity::Waiting | Activity::Resting if must_leave => Advice::Leave,
            Activity::Operating { wanted_ns }
                if held_ns(wanted_ns) >= HOLD_MAX_NS
                    || is_pressed && wanted_ns <= self.since_ns =>
            {
                Advice::Checkpoint
            }
            Activity::Sending { max_ns } if is_pressed || held_ns(0) >= max_ns => {
                Advice::Checkpoint
            }
            Activity::Attempting { move_after_ns: Some(max_ns) }
                if (is_pressed || held_ns(0) >= max_ns) && self.moves < MOVES_MAX =>
            {
                Advice::Move
            }
            Activity::Attempting { .. } if must_leave && self.is_news && self.respites == 0 => {
                Advice::Leave
            }
            Activity::Resting if is_pressed => Advice::Move,
            Activity::Resting if held_ns(self.raised_ns) >= HOLD_RESTING_MAX_NS => {
                Advice::Checkpoint
            }
            Activity::Waiting
            | Activity::Operating { .. }
            | Activity::Sending { .. }
            | Activity::Attempting { .. }
            | Activity::Resting => Advice::GoOn,
        }
    }

    /// Whether the next attempt is likely to end with a move, which needs whole journals.
    pub(crate) fn expects_move(&self) -> bool {
        self.pressure > Pressure::None || self.moves > 0
    }

    /// When the root got its present horizon, in ns.
    pub(crate) const fn since_ns(&self) -> u64 {
        self.since_ns
    }
}
