//! Queues: which calls have a place, and whose turn is next. A *line* is a queue with one key.

use std::collections::{BTreeMap, VecDeque};

use super::declarations::Queue;
use super::{FakeEngine, Instance, Ready};
use crate::queues;

/// Names a line.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LineId {
    pub(super) queue: String,
    pub(super) key: Vec<u8>,
}

/// The calls of one key in one queue.
#[derive(Clone)]
pub(super) struct Line {
    at_once: usize,
    /// The time between two attempts, in ns. It is 0 without a rate.
    interval_ns: u64,
    /// The time before which the rate lets no attempt begin, in ns since 1970.
    next_attempt_ns: u64,
    /// The calls that have begun and not ended, by their ids.
    holders: BTreeMap<u128, Holder>,
    /// The calls that have not begun, in the order in which they have entered.
    waiting: VecDeque<Instance>,
}

/// What a call does that has a place.
#[derive(Clone)]
pub(super) enum Holder {
    /// The call runs, or its function waits.
    Busy,
    /// An attempt has failed, and the next one waits for the rate.
    Retries(Box<Ready>),
    /// The call was cancelled while it waited for the rate. Its next attempt only tells the function so, and
    /// does not count.
    Stopped(Box<Ready>),
    /// The call has no further attempts.
    Parked,
}

impl Line {
    fn new(queue: &Queue) -> Self {
        Self {
            at_once: queue.at_once,
            interval_ns: queue.interval_ns,
            next_attempt_ns: 0,
            holders: BTreeMap::new(),
            waiting: VecDeque::new(),
        }
    }

    /// The earliest time of the next attempt, and the id of its call. Retries come before first attempts.
    fn next_turn(&self) -> Option<(u64, u128)> {
        let retries = self.holders.iter().filter_map(|(id, holder)| match holder {
            Holder::Retries(_) => Some((self.next_attempt_ns, *id)),
            Holder::Stopped(_) => Some((0, *id)),
            Holder::Busy | Holder::Parked => None,
        });
        let first = self.waiting.front().filter(|_| self.holders.len() < self.at_once);
        retries.min().or(first.map(|instance| (self.next_attempt_ns, instance.id)))
    }

    const fn count_attempt(&mut self, at_ns: u64) {
        self.next_attempt_ns = at_ns.saturating_add(self.interval_ns);
    }

    /// Whether the limits let the waiting call with this index begin now. A cluster has then begun it, while
    /// this engine still runs its caller.
    fn has_place_for(&self, index: usize, now_ns: u64) -> bool {
        let is_in_rate = self.interval_ns == 0 || index == 0 && self.next_attempt_ns <= now_ns;
        is_in_rate && self.holders.len() + index < self.at_once
    }
}

impl Instance {
    /// The calls in queues that wait for a child of this instance: their functions, and their lines.
    pub(super) fn above_child(&self) -> Vec<(String, LineId)> {
        let own = self.line.clone().map(|line| (self.function.clone(), line));
        self.above.iter().cloned().chain(own).collect()
    }
}

impl FakeEngine {
    /// The line of a call, if its function is in a queue. The error says why the input has no key.
    pub(super) fn line_of(&self, function: &str, input: &[u8]) -> Result<Option<LineId>, String> {
        let Some(Queue { name, by, .. }) = self.declared.queue(function) else { return Ok(None) };
        match queues::key_of(by.as_deref(), input) {
            Ok(key) => Ok(Some(LineId { queue: name.clone(), key })),
            Err(why) => Err(queues::without_key(function, name, &why)),
        }
    }

    /// Lets a new root run: at its turn if it is in a queue, and otherwise as soon as possible.
    pub(super) fn enter(&mut self, instance: Instance) {
        match instance.line.clone().zip(self.declared.queue(&instance.function)) {
            Some((id, queue)) => {
                let line = self.queues.entry(id).or_insert_with(|| Line::new(queue));
                line.waiting.push_back(instance);
            }
            None => self.spawned.push(instance.into()),
        }
    }

    /// The first time at which a call gets a turn, unless that needs the end of another call.
    pub(super) fn first_turn_ns(&self) -> Option<u64> {
        self.queues.values().filter_map(Line::next_turn).map(|(at_ns, _)| at_ns).min()
    }

    /// The oldest call whose turn has come. Its attempt has to begin at once, because the rate counts from
    /// now.
    pub(super) fn take_turn(&mut self) -> Option<Ready> {
        let now_ns = self.now_ns();
        let due = self.queues.values_mut().filter_map(|line| {
            let (at_ns, id) = line.next_turn()?;
            (at_ns <= now_ns).then_some((id, line))
        });
        let (id, line) = due.min_by_key(|(id, _)| *id)?;

        let ready = match line.holders.insert(id, Holder::Busy) {
            Some(Holder::Stopped(ready)) => return Some(*ready),
            Some(Holder::Retries(ready)) => *ready,
            Some(Holder::Busy | Holder::Parked) | None => line.waiting.pop_front()?.into(),
        };
        line.count_attempt(now_ns);
        Some(ready)
    }

    /// Counts a retry against the rate of its call. Returns false if it has to wait for that rate.
    ///
    /// This engine cannot set a callee aside. So the time passes here, as it does between the tries of a side
    /// effect.
    pub(super) fn begin_retry(&mut self, instance: &Instance, is_callee: bool) -> bool {
        let now_ns = self.now_ns();
        let Some(line) = instance.line.as_ref().and_then(|id| self.queues.get_mut(id)) else {
            return true;
        };
        let at_ns = line.next_attempt_ns.max(now_ns);
        if at_ns > now_ns && !is_callee {
            return false;
        }
        line.count_attempt(at_ns);
        self.passed_ns += at_ns - now_ns;
        true
    }

    /// Notes what a call does, if it has a place.
    pub(super) fn hold(&mut self, id: u128, holder: Holder) {
        if let Some(place) = self.queues.values_mut().find_map(|line| line.holders.get_mut(&id)) {
            *place = holder;
        }
    }

    /// Frees the place of a call that has ended. An empty line stays while its rate holds the next call back.
    pub(super) fn leave(&mut self, id: u128) {
        let now_ns = self.now_ns();
        self.queues.retain(|_, line| {
            line.holders.remove(&id);
            !line.holders.is_empty() || !line.waiting.is_empty() || line.next_attempt_ns > now_ns
        });
    }

    /// Passes a cancel on to a call that its queue holds. Returns whether the call has to end at once.
    pub(super) fn cancel_in_queue(&mut self, id: u128) -> bool {
        let (now_ns, was_told) = (self.now_ns(), self.cancelled.get(&id) == Some(&true));
        for line in self.queues.values_mut() {
            if let Some(index) = line.waiting.iter().position(|instance| instance.id == id) {
                return !line.has_place_for(index, now_ns) && line.waiting.remove(index).is_some();
            }

            let Some(holder) = line.holders.get_mut(&id) else { continue };
            *holder = match std::mem::replace(holder, Holder::Busy) {
                Holder::Parked => return true,
                Holder::Retries(ready)
                    if !ready.instance.hears_cancel(&ready.journal, &self.declared) =>
                {
                    return true;
                }
                Holder::Retries(ready) if !was_told => Holder::Stopped(ready),
                same @ (Holder::Busy | Holder::Retries(_) | Holder::Stopped(_)) => same,
            };
        }
        false
    }
}
