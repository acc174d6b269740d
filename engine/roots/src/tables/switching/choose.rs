//! The choice between two protocols for a table. This module does no I/O and reads no clock.
//!
//! | | `halfmoon-read` | `halfmoon-write` |
//! |---|---|---|
//! | a read | looks the value up | reads the cell, and appends the value |
//! | a write | appends the value | writes the cell |
//! | a write that follows another one in a batch | waits for nothing | writes the cell |
//! | a write with which a root begins | | appends the Init first |
//! | a write that follows one of another object, unless the table is relaxed | | appends a fence, too |
//!
//! Values that are too long for a record are written to the state store before a record names them.
//!
//! A switch copies the table. So the system waits until the other protocol would have saved as much as that
//! costs. Then a load that ends right after the switch has cost at most twice as much as without it.

use halfmoon_protocol::Order;
use halfmoon_wire::limits::INLINE_MAX_BYTES;
use halfmoon_wire::loads::Load;
use halfmoon_wire::transition::Phase;

use crate::base::meter::Costs;

/// Bytes of a record, besides the value.
const RECORD_BYTES: f64 = 150.0;
/// A table with fewer operations per second than this is not switched, because there is nothing to gain.
const OPERATIONS_MIN: u32 = 10;
/// The smallest *gain* for which a table is switched. The gain is the fraction of the costs that the other
/// protocol would save.
const GAIN_MIN: f64 = 0.03;
/// The threshold at which a table is switched. In each second, the gain above [`GAIN_MIN`] is added to the
/// table's [`MissedSavings`], until they reach this. A gain of 30 % takes one second, and a gain of 5 % takes
/// twelve. If both protocols cost the same, the threshold is never reached.
const MISSED_MAX: f64 = 0.25;
/// The cap on the gain, so that no table is switched because of a single spike.
const GAIN_MAX: f64 = 0.3;
/// The time over which the savings of a table that is not used are forgotten, in seconds.
const PAID_OVER_SECONDS: f64 = 60.0;
/// A switch reads each object, writes it to one place, and deletes it from the other one. It does that in
/// batches. So it needs as long for this many objects as a function does for one.
const COPIED_AT_ONCE: f64 = 32.0;
/// The time that a switch needs for each byte of a value, in ns.
const COPY_BYTE_NS: f64 = 4.0;

/// What an operation on a table costs on average.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Estimate {
    /// The time that it takes, in ns.
    pub(crate) ns: f64,
    /// Bytes that it leaves in the log and in the state store, until they are collected.
    pub(crate) bytes: f64,
}

/// What an operation on a table costs with each protocol.
pub(super) struct Estimates {
    /// The costs with the table's present protocol.
    pub(super) present: Estimate,
    /// The costs with the other protocol.
    pub(super) other: Estimate,
    /// What a switch to the other protocol costs for each object of the table.
    pub(super) copy: Estimate,
}

/// What a table could have saved lately with the other protocol.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub(crate) struct MissedSavings {
    /// The sum of the gains: see [`MISSED_MAX`].
    gains: f64,
    /// The savings of all operations, as the number of objects whose copy they would have paid for.
    paid_objects: f64,
    /// The table had at least this many objects when they were last counted.
    counted_objects: u64,
}

/// The costs of a table with each protocol, in time or in bytes.
#[derive(Clone, Copy)]
pub(super) struct ComparedCosts {
    pub(super) present: f64,
    pub(super) other: f64,
    /// What a switch costs for each object.
    pub(super) copy: f64,
}

/// What an operation costs with each protocol, for a table that is in the phase `present`.
pub(super) fn estimate(load: &Load, costs: &Costs, order: Order, present: Phase) -> Estimates {
    // Each protocol shows in another way how long it takes to write a long value. Under `halfmoon-read`, only
    // empty probes write cells. Under `halfmoon-write`, only reads store values, and storage nodes often have
    // these already.
    let is_by_write = towards_other(present) == Phase::ToRead;
    let put = if is_by_write || !is_long(load) { costs.put } else { costs.store };
    let costs = Costs { put, ..*costs };

    let by_read = estimate_halfmoon_read(load, &costs);
    let by_write = estimate_halfmoon_write(load, &costs, order);
    let ns = (costs.get + costs.put + costs.append) / COPIED_AT_ONCE
        + f64::from(load.value_bytes) * COPY_BYTE_NS;
    if is_by_write {
        let copy = Estimate { ns, bytes: value_record_bytes(load) };
        Estimates { present: by_write, other: by_read, copy }
    } else {
        Estimates { present: by_read, other: by_write, copy: Estimate { ns, bytes: RECORD_BYTES } }
    }
}

/// What an operation costs on average if the table is logged by `halfmoon-read`.
fn estimate_halfmoon_read(load: &Load, costs: &Costs) -> Estimate {
    let Costs { append, get, put, log_read, .. } = *costs;
    let (reads, writes) = (share_of(load, load.reads), share_of(load, load.writes));
    let (read_ns, write_ns) = if is_long(load) { (get, put + append) } else { (log_read, append) };
    let waiting = (writes - share_of(load, load.batched_writes)).max(0.0);
    Estimate { ns: reads * read_ns + waiting * write_ns, bytes: writes * value_record_bytes(load) }
}

/// What an operation costs on average if the table is logged by `halfmoon-write`.
fn estimate_halfmoon_write(load: &Load, costs: &Costs, order: Order) -> Estimate {
    let Costs { append, get, put, store, .. } = *costs;
    let (reads, writes) = (share_of(load, load.reads), share_of(load, load.writes));
    let fences = match order {
        Order::Sequential => share_of(load, load.after_others),
        Order::Relaxed => 0.0,
    };
    // Under `halfmoon-read`, the Init is a part of the write's record.
    let appends = fences + share_of(load, load.first_writes);
    let read_ns = if is_long(load) { get + store + append } else { get + append };
    Estimate {
        ns: reads * read_ns + writes * put + appends * append,
        bytes: reads * value_record_bytes(load) + appends * RECORD_BYTES,
    }
}

/// The fraction of a table's operations that `count` makes up.
fn share_of(load: &Load, count: u32) -> f64 {
    f64::from(count) / f64::from(load.operations().max(1))
}

/// Whether the table's values are too long for a record. They are stored before a record names them.
const fn is_long(load: &Load) -> bool {
    load.value_bytes as usize > INLINE_MAX_BYTES
}

/// The length of a record with a value of the table.
fn value_record_bytes(load: &Load) -> f64 {
    RECORD_BYTES + f64::from(load.value_bytes)
}

impl MissedSavings {
    /// Notes what each protocol would have cost in the last `seconds`. If the table should be switched unless
    /// it is too large, returns the most objects that it may have.
    pub(super) fn note(&mut self, load: &Load, costs: ComparedCosts, seconds: f64) -> Option<u64> {
        let ComparedCosts { present, other, copy } = costs;
        if load.operations() < OPERATIONS_MIN || present <= 0.0 {
            self.note_pause(seconds);
            return None;
        }

        let gain = 1.0 - other / present;
        self.gains =
            (self.gains + (gain.min(GAIN_MAX) - GAIN_MIN) * seconds).clamp(0.0, MISSED_MAX);
        let saved = (gain - GAIN_MIN) * present * f64::from(load.operations()) * seconds;
        self.paid_objects = (self.paid_objects + saved / copy).max(0.0);
        if self.is_forgotten() {
            *self = Self::default();
        }

        let paid_objects = self.paid_objects as u64;
        (self.gains >= MISSED_MAX && paid_objects >= self.counted_objects).then_some(paid_objects)
    }

    /// Notes that the table was hardly used in the last `seconds`. A load may come in bursts, so its savings
    /// are forgotten only slowly.
    pub(super) fn note_pause(&mut self, seconds: f64) {
        self.gains = (self.gains - GAIN_MIN * seconds).max(0.0);
        self.paid_objects *= (-seconds / PAID_OVER_SECONDS).exp();
    }

    /// Notes that the table has at least this many objects.
    pub(super) const fn note_objects(&mut self, objects: u64) {
        self.counted_objects = objects;
    }

    /// Whether nothing is left of the savings.
    pub(super) fn is_forgotten(&self) -> bool {
        self.gains <= 0.0 && self.paid_objects < 1.0
    }
}

/// The phase in which a table begins to be switched from its present protocol.
pub(crate) const fn towards_other(present: Phase) -> Phase {
    match present {
        Phase::Read | Phase::ToWrite => Phase::ToWrite,
        Phase::Write | Phase::ToRead => Phase::ToRead,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COSTS: Costs =
        Costs { append: 400e3, get: 150e3, put: 300e3, store: 300e3, log_read: 20e3 };

    /// A load of 100 operations, of which `reads` are reads. Each write follows one of another object.
    fn load(reads: u32, value_bytes: u32) -> Load {
        Load {
            reads,
            writes: 100 - reads,
            after_others: 100 - reads,
            value_bytes,
            ..Load::default()
        }
    }

    /// What `halfmoon-write` saves, compared with `halfmoon-read`.
    #[derive(PartialEq, Debug)]
    struct Saves {
        time: bool,
        space: bool,
    }

    fn halfmoon_write_saves(load: &Load, order: Order) -> Saves {
        let by_read = estimate_halfmoon_read(load, &COSTS);
        let by_write = estimate_halfmoon_write(load, &COSTS, order);
        Saves { time: by_write.ns < by_read.ns, space: by_write.bytes < by_read.bytes }
    }

    #[test]
    fn halfmoon_write_saves_most_for_tables_that_are_mostly_written() {
        let saves =
            |reads, value_bytes| halfmoon_write_saves(&load(reads, value_bytes), Order::Relaxed);
        assert_eq!(saves(10, 100), Saves { time: true, space: true });
        assert_eq!(saves(90, 100), Saves { time: false, space: false });
        // Under `halfmoon-read`, a long value is written twice: to the state store, and then its record.
        assert_eq!(saves(20, 100), Saves { time: false, space: true });
        assert_eq!(saves(20, 40_000), Saves { time: true, space: true });

        // With fences, `halfmoon-write` appends as often as `halfmoon-read`.
        let with_fences = halfmoon_write_saves(&load(10, 100), Order::Sequential);
        assert_eq!(with_fences, Saves { time: false, space: true });
    }

    #[test]
    fn a_table_is_switched_sooner_if_there_is_more_to_gain_and_never_for_noise() {
        let load = load(50, 100);
        let compared = |other: f64| ComparedCosts { present: 100.0, other, copy: 1.0 };

        // The number of tenths of a second until the table is switched.
        let tenths_until_switch = |other: f64| {
            let mut missed = MissedSavings::default();
            (1..=400).find(|_| missed.note(&load, compared(other), 0.1).is_some())
        };
        let much_to_gain = tenths_until_switch(70.0).unwrap();
        assert!((9..=10).contains(&much_to_gain), "{much_to_gain}");
        let little_to_gain = tenths_until_switch(95.0).unwrap();
        assert!((120..=130).contains(&little_to_gain), "{little_to_gain}");
        assert_eq!(tenths_until_switch(98.0), None, "the gain is below the least one");

        let mut missed = MissedSavings::default();
        for step in 0..400 {
            let other = if step % 2 == 0 { 80.0 } else { 115.0 };
            assert_eq!(
                missed.note(&load, compared(other), 0.1),
                None,
                "noise must not switch the table"
            );
        }
    }

    #[test]
    fn batched_writes_are_faster_with_halfmoon_read() {
        let load = Load { writes: 100, value_bytes: 100, ..Load::default() };
        assert!(halfmoon_write_saves(&load, Order::Relaxed).time);
        assert!(!halfmoon_write_saves(&Load { batched_writes: 90, ..load }, Order::Relaxed).time);
    }

    #[test]
    fn a_function_with_one_small_write_is_faster_with_halfmoon_read() {
        let load = Load { writes: 100, first_writes: 100, value_bytes: 100, ..Load::default() };
        assert!(!halfmoon_write_saves(&load, Order::Sequential).time);

        // With ten writes in each call, only one of them waits for the Init.
        assert!(halfmoon_write_saves(&Load { first_writes: 10, ..load }, Order::Relaxed).time);
    }

    #[test]
    fn long_values_are_judged_by_the_writes_of_long_values() {
        let costs = Costs { put: 300e3, store: 900e3, ..COSTS };
        let by_read = estimate(&load(0, 40_000), &costs, Order::Relaxed, Phase::Read);
        assert_eq!(
            [by_read.present.ns, by_read.other.ns].map(|ns| ns as u64),
            [1_300_000, 900_000]
        );

        let costs = Costs { put: 900e3, store: 300e3, ..COSTS };
        let by_write = estimate(&load(0, 40_000), &costs, Order::Relaxed, Phase::Write);
        assert_eq!((by_write.present, by_write.other), (by_read.other, by_read.present));
    }

    #[test]
    fn a_large_table_is_switched_once_the_savings_would_have_paid_for_its_copy() {
        // Each second pays for 100 objects.
        let compared = ComparedCosts { present: 100.0, other: 47.0, copy: 50.0 };
        let seconds_until_switch = |objects| {
            let mut missed = MissedSavings::default();
            missed.note_objects(objects);
            (1..=5000).find(|_| missed.note(&load(50, 100), compared, 1.0).is_some())
        };
        assert_eq!(seconds_until_switch(50), Some(1));
        assert_eq!(seconds_until_switch(199_950), Some(2000));
    }

    #[test]
    fn the_savings_of_a_load_that_comes_in_bursts_add_up() {
        let compared = ComparedCosts { present: 116.0, other: 100.0, copy: 1.0 };
        let mut missed = MissedSavings::default();
        let mut burst = || {
            missed.note(&Load::default(), compared, 4.0);
            missed.note(&load(30, 100), compared, 2.0)
        };
        assert_eq!(burst(), None);
        assert!(burst().is_some());

        missed.note_pause(3600.0);
        assert!(missed.is_forgotten());
    }

    #[test]
    fn a_table_that_is_hardly_used_is_left_alone() {
        let mut missed = MissedSavings::default();
        let load = Load { reads: 1, writes: 5, ..Load::default() };
        let compared = ComparedCosts { present: 100.0, other: 1.0, copy: 1.0 };
        assert!((0..1000).all(|_| missed.note(&load, compared, 1.0).is_none()));
    }
}
