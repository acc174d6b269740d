//! Checks queues, record by record.
//!
//! - A root is admitted only when fewer than `at_once` roots that have entered before it are left.
//! - No delayed start enters its line while an earlier one is known to sleep.
//! - No release splits the roots of one key over two lines.
//! - A root returns a result only after its admission.
//! - The roots of a line with one holder count without a transaction, and no count is lost.
//! - The starts under a rate are far enough apart, and none is early.
//!
//! The run does not end before the wait table is empty. So a lost admission shows as a run without an end.

use std::collections::BTreeMap;

use halfmoon_channel::queues::interval_ns;
use halfmoon_wire::payload::{Body, Entry, Init, Launch, Status, Stored};
use halfmoon_wire::wait::line::Line;
use halfmoon_wire::{InstanceId, RecordRef, SeqNum, tag};

use super::functions::decode;
use super::waits::Finding;

/// Two functions of a queue with one holder for each key. Only the first one may wait.
pub(crate) const SINGLE: &str = "single";
pub(crate) const QUICK: &str = "quick";
/// The function of a queue with two holders.
pub(crate) const PAIR: &str = "pair";
/// The function of a queue with two holders, and one start in this many ms.
pub(crate) const PACED: &str = "paced";
pub(crate) const PERIOD_MS: u64 = 20;
/// A function with two holders. All of its inputs are the same, and releases change which part is the key.
pub(crate) const CLERK: &str = "clerk";

// The rules, in the words in which a violation is reported.
const IN_ORDER: &str = "roots are admitted in the order of their entry, and within the limit";
const AFTER_ADMISSION: &str = "a function in a queue runs only after its admission";
const BY_TIME: &str = "delayed starts enter their line in the order of their times";
const ONE_LINE: &str = "the roots of a key are in one line, also during a release";
const ALONE: &str = "the holders of a line see each other's writes";
const RATE_KEPT: &str = "a queue keeps to its rate";

/// What the log says about queues.
#[derive(Default)]
pub(crate) struct QueueLedger {
    lines: BTreeMap<Line, Entrants>,
    /// The delayed starts that have not been woken: the time of each, and the position of its Suspend.
    delayed: BTreeMap<InstanceId, (u64, SeqNum)>,
}

#[derive(Default)]
struct Entrants {
    /// The roots in the order of their entry, each with whether it has been admitted.
    roots: Vec<(InstanceId, bool)>,
    /// Whether the roots count.
    is_counted: bool,
    /// The last count that was returned.
    count: i64,
    /// The holders that were cancelled since. Each may have counted.
    cancelled: i64,
    /// The earliest time of the next start.
    next_ns: u64,
    /// The delayed starts that have entered, as in [`QueueLedger::delayed`].
    delayed: Vec<(u64, SeqNum)>,
}

impl QueueLedger {
    /// Judges the next record of the log.
    pub(crate) fn judge(&mut self, record: &RecordRef<'_>, entry: &Entry) -> Result<(), Finding> {
        let mut paced = None;
        for (line, entrants) in &mut self.lines {
            match entry.written_value(&line.pace()) {
                Some(Some(Stored::Inline(pace))) => {
                    paced = Some(entrants.start(decode(pace)[0].cast_unsigned())?);
                }
                // The time has passed, and stays so if the next sequencer's clock is behind.
                Some(None) if entrants.next_ns <= record.time_ns() => entrants.next_ns = 0,
                Some(_) | None => {}
            }
        }
        if !record.tags().any(|place| place.tag() == tag::intent()) {
            return Ok(());
        }

        if let (Body::Suspend { .. }, Some((_, since))) =
            (&entry.body, self.delayed.get_mut(&entry.instance))
        {
            *since = record.seq();
        }
        for init in entry.inits() {
            self.note_if_delayed(init, record)?;
            let is_admission = self.note_init(init)?;
            let is_on_time = paced.is_some_and(|at_ns| at_ns <= record.time_ns());
            if is_admission && init.function.name() == PACED && !is_on_time {
                let (root, now_ns) = (init.root, record.time_ns());
                return Err((RATE_KEPT, format!("{root} starts at {now_ns}, for {paced:?}")));
            }
        }
        if let Body::Finish { status, result, .. } = &entry.body {
            self.lines.values_mut().try_for_each(|it| it.leave(entry.instance, *status, result))?;
        }
        Ok(())
    }

    /// Notes an Init by which a delayed start begins, or is woken.
    fn note_if_delayed(&mut self, init: &Init, record: &RecordRef<'_>) -> Result<(), Finding> {
        if let Launch::Delayed(at_ns) = init.launch {
            self.delayed.insert(init.root, (at_ns, SeqNum::MAX));
        } else if let (Some((at_ns, since)), Some(ticket)) =
            (self.delayed.remove(&init.root), init.ticket())
            && record.tags().all(|place| place.tag() != tag::cancel(init.root))
        {
            let entered = &mut self.lines.entry(ticket.line).or_default().delayed;
            if let Some((later_ns, _)) =
                entered.iter().find(|other| other.0 > at_ns && other.1 > since)
            {
                return Err((
                    BY_TIME,
                    format!("{} for {at_ns} follows one for {later_ns}", init.root),
                ));
            }
            entered.push((at_ns, since));
        }
        Ok(())
    }

    /// Notes an Init, which may repeat an earlier one. Returns whether it gives a root its admission.
    fn note_init(&mut self, init: &Init) -> Result<bool, Finding> {
        let Some(ticket) = init.ticket() else { return Ok(false) };
        let is_other_line = |(line, entrants): (&Line, &Entrants)| {
            line.queue == ticket.line.queue && *line != ticket.line && !entrants.roots.is_empty()
        };
        if init.function.name() == CLERK && self.lines.iter().any(is_other_line) {
            return Err((ONE_LINE, format!("{} enters beside another line", init.root)));
        }

        let Entrants { roots, is_counted, .. } = self.lines.entry(ticket.line).or_default();
        *is_counted = [SINGLE, QUICK].contains(&init.function.name());
        let before = roots.iter().position(|(root, _)| *root == init.root).unwrap_or_else(|| {
            roots.push((init.root, false));
            roots.len() - 1
        });

        let was_admitted = std::mem::replace(&mut roots[before].1, ticket.is_admitted);
        let at_once = if *is_counted { 1 } else { 2 };
        if ticket.is_admitted && before >= at_once || was_admitted && !ticket.is_admitted {
            return Err((IN_ORDER, format!("{} has {ticket:?} among {roots:?}", init.root)));
        }
        Ok(ticket.is_admitted && !was_admitted)
    }
}

impl Entrants {
    /// Notes that the time `at_ns` is taken for a start, and returns it.
    fn start(&mut self, at_ns: u64) -> Result<u64, Finding> {
        let next_ns = std::mem::replace(&mut self.next_ns, at_ns + interval_ns(1, PERIOD_MS));
        if at_ns < next_ns {
            return Err((RATE_KEPT, format!("a start at {at_ns} is before {next_ns}")));
        }
        Ok(at_ns)
    }

    /// Notes the end of a root, which may be in another line.
    fn leave(&mut self, root: InstanceId, status: Status, result: &Stored) -> Result<(), Finding> {
        let Some(at) = self.roots.iter().position(|(id, _)| *id == root) else { return Ok(()) };
        let (_, was_admitted) = self.roots.remove(at);
        let (Status::Returned, Stored::Inline(reply)) = (status, result) else {
            self.cancelled += i64::from(was_admitted);
            return Ok(());
        };

        if !was_admitted {
            return Err((AFTER_ADMISSION, format!("{root} returns a result")));
        }
        if self.is_counted {
            let (count, last) = (decode(reply)[0], self.count);
            if !(last + 1..=last + 1 + self.cancelled).contains(&count) {
                return Err((ALONE, format!("{root} counts {count}, after {last}")));
            }
            (self.count, self.cancelled) = (count, 0);
        }
        Ok(())
    }
}
