//! Functions with more clients than they can serve in time. If all were let in, each would be served just
//! after it has gone. Nothing here waits, or knows the engine.
//!
//! A request does not say when its client hangs up, and a patient client would rather wait than be refused.
//! So an engine learns the *patience* of a function's clients from those that leave.
//!
//! - O1. If clients leave while their roots wait for a worker, the function is *rationed*. Only so many may
//!   wait as it serves in a quarter of their patience. One that has waited for half of it is refused.
//! - O2. Roots that compute, or that call a busy function, slow each other down after they have begun. If a
//!   function was quick, is not any more, and its clients leave, the ration counts those that run, too. That
//!   ends if it does not make the function quick again, because the cause is then another one.
//! - O3. If many clients have waited for a worker for very long, further ones are refused in any case.

use std::collections::BTreeMap;

use halfmoon_wire::{FunctionName, broken};

/// So many clients of a function are always let in.
const CLIENTS_MIN: usize = 16;
/// The wait of O3, in ns. It is a third of the usual deadline.
const WAIT_MAX_NS: u64 = 10_000_000_000;
/// A client that leaves sooner than this, in ns, says nothing about the load.
const PATIENCE_MIN_NS: u64 = 400_000_000;
/// A ration ends when it has refused nobody for this long, in ns.
const CALM_AFTER_NS: u64 = 5_000_000_000;
/// What a count weighs at the next survey. So the sums cover about two seconds.
const DECAY: f64 = 0.875;
/// Fewer clients than this may leave by chance.
const LEAVERS_MIN: f64 = 3.0;

/// The functions for which clients have waited at the last survey, or which are rationed. The calls that wait
/// for a [busy object](crate::base::busy_objects) count for that, in the same way.
pub(crate) struct Crowds<K = FunctionName> {
    all: BTreeMap<K, Crowd>,
    surveyed_ns: u64,
    /// What is counted for the next survey.
    counts: BTreeMap<K, Count>,
}

/// What a survey has found of one function.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Count {
    /// The roots whose clients wait, and which wait for a worker.
    waiting: usize,
    longest_wait_ns: u64,
    /// The other roots whose clients wait, or have waited.
    running: usize,
    /// The clients that have left since the last survey: while their roots waited, and while they ran.
    left: [u32; 2],
    /// For how long these have stayed, in all.
    stayed_ns: u64,
}

#[derive(Default)]
struct Crowd {
    count: Count,
    /// The roots that have ended since the last survey, and the least time that one of them has taken.
    ended: u32,
    latest_ns: Option<u64>,
    /// The least time that any root has taken.
    quickest_ns: Option<u64>,
    recent: Sums,
    ration: Option<Ration>,
}

/// Sums in which old surveys weigh less.
#[derive(Default)]
struct Sums {
    time_ns: f64,
    ended: f64,
    left: [f64; 2],
}

struct Ration {
    patience_ns: u64,
    /// How many more clients are let in.
    room: isize,
    /// When the ration was last needed, in ns.
    needed_ns: u64,
    /// Set under O2: when that was last seen to help, in ns.
    helped_ns: Option<u64>,
}

impl Count {
    /// Counts a root whose client has waited for a worker for this long.
    pub(crate) fn note_waiting(&mut self, for_ns: u64) {
        self.waiting += 1;
        self.longest_wait_ns = self.longest_wait_ns.max(for_ns);
    }

    pub(crate) const fn note_running(&mut self) {
        self.running += 1;
    }

    /// Counts a client that has left after this time.
    pub(crate) fn note_left(&mut self, after_ns: u64, is_running: bool) {
        if after_ns >= PATIENCE_MIN_NS {
            self.left[usize::from(is_running)] += 1;
            self.stayed_ns += after_ns;
        }
    }
}

impl<K> Default for Crowds<K> {
    fn default() -> Self {
        Self { all: BTreeMap::new(), surveyed_ns: 0, counts: BTreeMap::new() }
    }
}

impl Crowds {
    pub(crate) fn why_refused(function: &FunctionName) -> String {
        format!("{function} gets more calls than it can answer in time")
    }
}

impl<K: Ord + Clone> Crowds<K> {
    /// Whether a further client may wait for the result of a function.
    pub(crate) fn admit(&mut self, function: &K, now_ns: u64) -> bool {
        let Some(Crowd { count, ration, .. }) = self.all.get_mut(function) else { return true };
        let mut is_full = count.waiting >= CLIENTS_MIN && count.longest_wait_ns >= WAIT_MAX_NS;
        match ration {
            Some(ration) if ration.room > 0 => ration.room -= 1,
            Some(ration) => (ration.needed_ns, is_full) = (now_ns, true),
            None => {}
        }
        !is_full
    }

    /// How long a client may wait for a worker, in ns, if the function is rationed.
    pub(crate) fn wait_max_ns(&self, function: &K) -> Option<u64> {
        Some(self.all.get(function)?.ration.as_ref()?.patience_ns / 2)
    }

    /// Notes that a root has ended after this time.
    pub(crate) fn note_end(&mut self, function: &K, took_ns: u64) {
        if let Some(crowd) = self.all.get_mut(function) {
            crowd.ended += 1;
            crowd.latest_ns = Some(crowd.latest_ns.map_or(took_ns, |least| least.min(took_ns)));
            crowd.ration.iter_mut().for_each(|ration| ration.room += 1);
        }
    }

    /// The count of a function for the next survey.
    pub(crate) fn count_of(&mut self, function: K) -> &mut Count {
        self.counts.entry(function).or_default()
    }

    /// Ends a survey, and takes its counts. Call this a few times a second.
    pub(crate) fn update(&mut self, now_ns: u64) {
        let counts = std::mem::take(&mut self.counts);
        let passed_ns = now_ns - std::mem::replace(&mut self.surveyed_ns, now_ns);
        for function in counts.keys().filter(|_| !broken!(CrowdAdmitted)) {
            self.all.entry(function.clone()).or_default();
        }
        self.all.retain(|function, crowd| {
            crowd.count = counts.get(function).copied().unwrap_or_default();
            crowd.add_up(passed_ns);
            crowd.begin_ration(now_ns);
            crowd.renew_ration(now_ns);
            (crowd.ended, crowd.latest_ns) = (0, None);
            counts.contains_key(function) || crowd.ration.is_some() || crowd.recent.ended >= 1.0
        });
    }
}

impl Crowd {
    fn add_up(&mut self, passed_ns: u64) {
        let Sums { time_ns, ended, left } = &mut self.recent;
        *time_ns = *time_ns * DECAY + passed_ns as f64;
        *ended = *ended * DECAY + f64::from(self.ended);
        *left = [0, 1].map(|kind| left[kind] * DECAY + f64::from(self.count.left[kind]));
        self.quickest_ns = self.quickest_ns.into_iter().chain(self.latest_ns).min();
    }

    /// Rations the function if O1 or O2 calls for that.
    fn begin_ration(&mut self, now_ns: u64) {
        let leavers: u32 = self.count.left.iter().sum();
        let Some(patience_ns) = self.count.stayed_ns.checked_div(leavers.into()) else { return };
        let [left_waiting, left_running] =
            self.recent.left.map(|left| left >= LEAVERS_MIN.max(self.recent.ended / 16.0));
        let is_slowed = left_running
            && self.quickest_ns.is_some_and(|took_ns| took_ns < patience_ns / 4)
            && self.latest_ns.is_some_and(|took_ns| took_ns > patience_ns / 2);

        if left_waiting || is_slowed {
            let helped_ns =
                self.ration.take().and_then(|it| it.helped_ns).or(is_slowed.then_some(now_ns));
            self.ration = Some(Ration { patience_ns, room: 0, needed_ns: now_ns, helped_ns });
        }
    }

    /// Decides how many clients are let in until the next survey.
    fn renew_ration(&mut self, now_ns: u64) {
        self.ration.take_if(|ration| now_ns - ration.needed_ns >= CALM_AFTER_NS);
        let Some(Ration { patience_ns, room, helped_ns, .. }) = &mut self.ration else { return };
        let served = self.recent.ended / self.recent.time_ns.max(1.0) * (*patience_ns / 4) as f64;
        let (clients_max, Count { waiting, running, .. }) =
            (CLIENTS_MIN.max(served as usize), self.count);

        if let Some(at_ns) = helped_ns {
            let drains = waiting + running > 2 * clients_max;
            if self.latest_ns.is_some_and(|took_ns| drains || took_ns <= *patience_ns / 2) {
                *at_ns = now_ns;
            } else if now_ns - *at_ns > *patience_ns {
                (*helped_ns, self.quickest_ns) = (None, None);
            }
        }
        let clients = waiting + if helped_ns.is_some() { running } else { 0 };
        *room = clients_max.cast_signed() - clients.cast_signed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Offers 250 calls a second for 40 s, to a function that begins all at once. Clients leave after 2 s.
    /// `speed` is the part of a call that is done in 4 ms, by the time in ms and the number of calls. Returns
    /// how many are answered in time in the last 10 s, and how many are refused.
    fn offer(speed: impl Fn(u64, usize) -> f64) -> (u32, u32) {
        let (mut crowds, f) = (Crowds::default(), FunctionName::recorded("f"));
        let (mut calls, mut in_time, mut refused) = (Vec::new(), 0, 0);
        for ms in (0..40_000).step_by(4) {
            match crowds.admit(&f, ms * MS) {
                true => calls.push((ms, 0.0)),
                false => refused += u32::from(ms >= 30_000),
            }
            let step = speed(ms, calls.len());
            calls.iter_mut().for_each(|(_, done)| *done += step);
            for (began, _) in calls.extract_if(.., |(_, done)| *done >= 1.0) {
                crowds.note_end(&f, (ms - began) * MS);
                in_time += u32::from(ms >= 30_000 && ms - began < 2000);
            }

            if ms % 240 == 0 {
                let count = crowds.count_of(f.clone());
                count.running = calls.len();
                let ages = calls.iter().map(|(began, _)| ms - began);
                ages.filter(|age| (2000..2240).contains(age))
                    .for_each(|age| count.note_left(age * MS, true));
                crowds.update(ms * MS);
            }
        }
        (in_time, refused)
    }

    #[test]
    fn calls_that_share_a_processor_are_rationed_to_what_it_can_do() {
        let (in_time, _) = offer(|_, calls| 0.4 / calls as f64);
        assert!(in_time >= 950, "{in_time} of 1000");
    }

    #[test]
    fn a_function_whose_provider_has_become_slow_is_not_rationed_for_long() {
        assert_eq!(offer(|ms, _| if ms < 2000 { 0.4 } else { 0.001 }), (0, 0));
    }

    #[test]
    fn patient_clients_are_refused_only_if_many_have_waited_for_very_long() {
        let (mut crowds, f) = (Crowds::default(), FunctionName::recorded("f"));
        for (waiting, longest_wait_ns, is_let_in) in
            [(1000, WAIT_MAX_NS / 2, true), (1000, WAIT_MAX_NS, false), (3, WAIT_MAX_NS, true)]
        {
            *crowds.count_of(f.clone()) = Count { waiting, longest_wait_ns, ..Count::default() };
            crowds.update(0);
            assert_eq!(crowds.admit(&f, 0), is_let_in);
        }
    }
}
