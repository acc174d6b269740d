//! Explores J7: every order of a few attempts of one function, which fail anywhere, with a cancel and with
//! suspensions anywhere between them.

use std::collections::BTreeSet;

use halfmoon_wire::broken;

use super::*;

/// The most attempts in a row.
const ATTEMPTS: usize = 4;

/// A line of the function.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Line {
    /// Notes an undo call. The engine learns nothing of that.
    Undo,
    Write,
    Effect,
}

const FUNCTION: [Line; 7] =
    [Line::Undo, Line::Write, Line::Undo, Line::Undo, Line::Effect, Line::Undo, Line::Write];

/// How an attempt goes.
#[derive(Clone, Copy, Debug)]
struct Plan {
    /// The line before which it fails. It does not fail if the function has no such line.
    fails_at: usize,
    /// Whether it sends a side effect at that line before it fails.
    sends: bool,
    /// Whether the root is suspended after it, as it always is if the function is to be stopped.
    is_suspended: bool,
}

/// What has happened to one call.
#[derive(Default)]
struct Call {
    /// The lines that have had an effect.
    done: BTreeSet<usize>,
    /// Set once a Suspend has stopped the function.
    is_stopped: bool,
    /// The undo calls of the first attempt that has made any.
    undone: Option<u32>,
}

/// The number of undo calls that the function notes before a line.
fn undos_before(line: usize) -> u32 {
    FUNCTION.iter().take(line).map(|line| u32::from(*line == Line::Undo)).sum()
}

impl Call {
    /// Runs the function as a session and an SDK do. Returns the line at which it has ended, unless that was
    /// within a side effect.
    fn run(&mut self, recorder: &mut Recorder, plan: Plan) -> Result<Option<usize>, String> {
        for (number, line) in FUNCTION.into_iter().enumerate() {
            let fails = plan.fails_at == number;
            let asked = match line {
                _ if fails && !plan.sends => return Ok(Some(number)),
                Line::Undo => continue,
                Line::Write => write(0),
                Line::Effect => plain(Kind::SideEffect),
            };
            match recorder.ask(Some(asked), false) {
                Replay::Stop => return Ok(Some(number)),
                Replay::Differs { .. } => return Err(format!("line {number} is not replayed")),
                Replay::New if self.is_stopped => {
                    return Err(format!("line {number} follows the stop"));
                }
                Replay::New => drop(self.done.insert(number)),
                Replay::Entry(_) => {}
            }
            if fails && !recorder.has_entries_ahead() {
                recorder.note_sending();
                return Ok(None);
            }
            recorder.record(Some(Recorded::Done));
        }
        Ok(Some(FUNCTION.len()))
    }

    fn attempt(&mut self, all: &Shared, plan: Plan, is_cancelled: bool) -> Result<(), String> {
        let mut recorder = attempt(all, &[]);
        let Some(line) = self.run(&mut recorder, plan)? else { return Ok(()) };
        match recorder.end(undos_before(line), false) {
            Some(undos) => self.undo(undos),
            None if is_cancelled && plan.fails_at == line && !self.is_stopped => {
                recorder.want_stop(undos_before(line));
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn undo(&mut self, undos: u32) -> Result<(), String> {
        if *self.undone.get_or_insert(undos) != undos {
            return Err(format!("one attempt makes {:?} undo calls, and one {undos}", self.undone));
        }
        match self.done.iter().find(|line| undos_before(**line) > undos) {
            Some(line) => Err(format!("line {line} is not undone")),
            None => Ok(()),
        }
    }
}

/// Makes these attempts, the last `cancelled` of them after a cancel. Returns whether undo calls were made.
fn follow(plans: &[Plan], cancelled: usize) -> Result<bool, String> {
    let (mut call, mut all) = (Call::default(), woken_with(&[]));
    let mut has_sent = false;
    for (number, plan) in plans.iter().enumerate() {
        call.attempt(&all, *plan, number + cancelled >= plans.len())?;
        has_sent |= call.done.last().is_some_and(|line| FUNCTION[*line] == Line::Effect);

        let has_stop = all.borrow().have_stop();
        if has_stop || plan.is_suspended {
            all = after_wake(&all).ok_or("the journals are not whole")?;
            call.is_stopped |= has_stop;
        }
        // A function that is stopped before its side effect would not say that this is in doubt.
        let stands_before_effect =
            all.borrow().woken(Slot::ROOT).is_some_and(|it| it.journal.len == 2);
        if has_stop && has_sent && stands_before_effect {
            return Err("a side effect that may have been sent is not told of".to_owned());
        }
    }
    Ok(call.undone.is_some())
}

/// Returns the number of orders in which undo calls were made, or the first one that is wrong.
fn explore() -> Result<usize, String> {
    let ends = (0..=FUNCTION.len() + 1).map(|line| (line, false));
    let sendings =
        (0..FUNCTION.len()).filter(|line| FUNCTION[*line] == Line::Effect).map(|line| (line, true));
    let plans: Vec<_> = (ends.chain(sendings))
        .flat_map(|(fails_at, sends)| {
            [false, true].map(|is_suspended| Plan { fails_at, sends, is_suspended })
        })
        .collect();

    let mut undone = 0;
    for mut digits in 0..plans.len().pow(ATTEMPTS as u32) {
        let order = [(); ATTEMPTS].map(|()| {
            let plan = plans[digits % plans.len()];
            digits /= plans.len();
            plan
        });
        // The last attempt is followed by nothing.
        for cancelled in (2..=ATTEMPTS).filter(|_| !order[ATTEMPTS - 1].is_suspended) {
            let followed = follow(&order, cancelled);
            undone +=
                usize::from(followed.map_err(|what| format!("{what}: {order:?}, {cancelled}"))?);
        }
    }
    Ok(undone)
}

#[test]
fn a_function_that_is_stopped_undoes_all_that_any_attempt_has_done() {
    assert!(explore().unwrap() > 0);
}

#[test]
fn each_planted_bug_is_found() {
    for bug in [
        "StoppedAnywhere",
        "StoppedAfterSending",
        "SendingNotCarried",
        "StopPassed",
        "StopWithOwnUndos",
    ] {
        broken::set(Some(bug));
        let explored = explore();
        broken::set(None);
        assert!(explored.is_err(), "{bug:?} is not found");
    }
}
