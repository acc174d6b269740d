//! Measures what functions do with each table (its *load*), and how long the log and the state store take to
//! answer. The time of one answer is a *wait*, and the average of the waits of one kind is a *cost*.
//!
//! Each engine counts for itself. When its load has changed, it reports the load in a record of the log. So
//! all engines know the load of the whole cluster. While the load is steady, there are hardly any such
//! records.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use halfmoon_wire::loads::{self, Load};
use halfmoon_wire::{NodeId, RecordRef};

/// The time over which the rates of operations are averaged, in ns.
const RATES_OVER_NS: f64 = 1e9;
/// The time over which costs are averaged, in ns. It is longer than for rates, because costs change less, and
/// because there may be few waits by which to measure them.
const COSTS_OVER_NS: f64 = 5e9;
/// The cap on a single wait, as a multiple of the average. With this cap, no table is switched because a disk
/// was slow for a moment.
const OUTLIER_MAX: f64 = 3.0;
/// An engine does not report a table with fewer operations per second than this.
const REPORTED_MIN: u32 = 5;
/// A load is reported again when the share of a kind of operation has changed by this many percentage points.
const SHARE_PERCENT: u32 = 5;
/// The same for a report that is [`SETTLED_AFTER_NS`] old. A report that was made while the rates were still
/// changing is some points off, and that can decide between two protocols.
const SETTLED_SHARE_PERCENT: u32 = 2;
/// The time after which the average rates have followed a change of the load, in ns.
const SETTLED_AFTER_NS: u64 = 2_000_000_000;
/// A load is reported again when the rate of operations or the length of values has grown or fallen by more
/// than this factor.
const FACTOR: f64 = 1.5;
/// The longest time between two reports of a steady load, in ns. Engines that have just started need these
/// reports.
const REPORT_AGAIN_NS: u64 = 10_000_000_000;
/// A cost counts as old if it was not measured for this long, in ns.
const COST_OLD_NS: u64 = 400_000_000;

/// How long an engine waits for the log and the state store, on average, in ns.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub(crate) struct Costs {
    /// An append.
    pub(crate) append: f64,
    /// A read of a cell.
    pub(crate) get: f64,
    /// A write of a cell.
    pub(crate) put: f64,
    /// A write of a stored value.
    pub(crate) store: f64,
    /// A read of a short value under `halfmoon-read`.
    pub(crate) log_read: f64,
}

/// What was measured on this engine, and what the others have reported.
#[derive(Default)]
pub(crate) struct Meter {
    /// The operations of this engine, by table.
    tables: RefCell<BTreeMap<String, OwnLoad>>,
    /// The waits of this engine, by kind.
    waits: [Wait; 5],
    /// The loads that engines have reported, by table. This engine's own are among them.
    reported: RefCell<BTreeMap<String, ByEngine>>,
    /// When the counts were last averaged, in ns.
    averaged_ns: Cell<u64>,
    /// The number of tables that were ever added to `tables`.
    added: Cell<u32>,
}

/// A set of tables, with one bit for each. Tables share bits if an engine uses more than 64.
#[derive(Clone, Copy, Default)]
pub(crate) struct TableSet(u64);

impl TableSet {
    pub(crate) const EMPTY: Self = Self(0);
}

/// The load of one table, as each engine has reported it.
type ByEngine = BTreeMap<NodeId, ReportedLoad>;

/// A load that an engine has reported, and when this engine learned of it.
#[derive(Clone, Copy)]
struct ReportedLoad {
    load: Load,
    at_ns: u64,
}

/// A kind of wait for the log or the state store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WaitKind {
    /// An append.
    Append,
    /// A read of a cell.
    Get,
    /// A write of a cell.
    Put,
    /// A write of a stored value.
    Store,
    /// A read of a short value under `halfmoon-read`.
    LogRead,
}

/// The operations of this engine on a table.
#[derive(Default)]
struct OwnLoad {
    /// The set with only this table.
    table: TableSet,
    reads: Rate,
    writes: Rate,
    /// Writes that follow a write of another object.
    after_others: Rate,
    /// Writes that would wait for the Init under `halfmoon-write`.
    first_writes: Rate,
    /// Writes that would wait for no append under `halfmoon-read`.
    batched_writes: Rate,
    /// The bytes of all values that were read or written.
    value_bytes: Rate,
}

/// A counter, and its moving average per second.
#[derive(Default)]
struct Rate {
    /// The count since it was last averaged.
    count: u64,
    per_second: f64,
}

/// The waits of one kind.
#[derive(Default)]
struct Wait {
    /// The number of waits since they were last averaged.
    count: Cell<u32>,
    /// The sum of these waits, in ns.
    sum_ns: Cell<f64>,
    average_ns: Cell<f64>,
    /// The time since waits were last added to the average, in ns.
    passed_ns: Cell<f64>,
    /// When the last wait ended, in ns; 0 if there was none.
    last_ns: Cell<u64>,
}

impl Meter {
    /// Counts a read of a table, and adds the table to `tables_read`.
    pub(crate) fn read(&self, table: &str, value_bytes: usize, tables_read: &mut TableSet) {
        self.with_load(table, |own| {
            own.reads.count += 1;
            own.value_bytes.count += value_bytes as u64;
            tables_read.0 |= own.table.0;
        });
    }

    /// Counts a write of a table. `follows_other` says whether it follows a write of another object. If the
    /// write is of a root that has no Init yet, `only_after` has the tables that the root has read.
    pub(crate) fn write(
        &self,
        table: &str,
        value_bytes: usize,
        follows_other: bool,
        only_after: Option<TableSet>,
    ) {
        self.with_load(table, |own| {
            own.writes.count += 1;
            own.after_others.count += u64::from(follows_other);
            // Under `halfmoon-write`, a read of this table would have taken the Init into the log.
            let is_first = only_after.is_some_and(|read| read.0 & own.table.0 == 0);
            own.first_writes.count += u64::from(is_first);
            own.value_bytes.count += value_bytes as u64;
        });
    }

    /// Notes that a write which was counted follows another one in a batch, or would under `halfmoon-read`.
    pub(crate) fn batched_write(&self, table: &str) {
        self.with_load(table, |own| own.batched_writes.count += 1);
    }

    fn with_load(&self, table: &str, count: impl FnOnce(&mut OwnLoad)) {
        let mut tables = self.tables.borrow_mut();
        if let Some(own) = tables.get_mut(table) {
            count(own);
        } else {
            let number = self.added.replace(self.added.get().wrapping_add(1));
            let new = OwnLoad { table: TableSet(1_u64.rotate_left(number)), ..OwnLoad::default() };
            count(tables.entry(table.to_owned()).or_insert(new));
        }
    }

    /// Notes how long the log or the state store has taken.
    pub(crate) fn waited(&self, kind: WaitKind, began_ns: u64, now_ns: u64) {
        let wait = self.wait(kind);
        let average_ns = wait.average_ns.get();
        let most_ns = if average_ns > 0.0 { average_ns * OUTLIER_MAX } else { f64::MAX };
        let took_ns = (now_ns.saturating_sub(began_ns) as f64).min(most_ns);
        wait.count.set(wait.count.get() + 1);
        wait.sum_ns.set(wait.sum_ns.get() + took_ns);
        wait.last_ns.set(now_ns);
    }

    fn wait(&self, kind: WaitKind) -> &Wait {
        &self.waits[kind as usize]
    }

    /// Averages what was counted. Returns the time since this was last done, in seconds.
    pub(crate) fn average(&self, now_ns: u64) -> f64 {
        let passed_ns = now_ns.saturating_sub(self.averaged_ns.replace(now_ns)) as f64;
        if passed_ns <= 0.0 {
            return 0.0;
        }

        let mut tables = self.tables.borrow_mut();
        for own in tables.values_mut() {
            let OwnLoad {
                reads,
                writes,
                after_others,
                first_writes,
                batched_writes,
                value_bytes,
                ..
            } = own;
            for rate in [reads, writes, after_others, first_writes, batched_writes, value_bytes] {
                rate.average(weight(passed_ns, RATES_OVER_NS), passed_ns);
            }
        }
        // A table that is hardly used any more is forgotten.
        tables.retain(|_, own| own.reads.per_second + own.writes.per_second >= 0.01);

        for wait in &self.waits {
            wait.average(passed_ns);
        }

        passed_ns / 1e9
    }

    /// The average latencies of the log and the state store. `None` until an append, a read of a cell and a
    /// write of a cell were measured.
    pub(crate) fn costs(&self) -> Option<Costs> {
        let average_ns = |kind: WaitKind| self.wait(kind).average_ns.get();
        let (append, get, put) =
            (average_ns(WaitKind::Append), average_ns(WaitKind::Get), average_ns(WaitKind::Put));
        if append <= 0.0 || get <= 0.0 || put <= 0.0 {
            return None;
        }

        // Until a read under `halfmoon-read` was measured, its worst case is assumed: the value is no longer
        // in the log, so the read costs as much as that of a cell.
        let was_measured = self.wait(WaitKind::LogRead).last_ns.get() > 0;
        let log_read = if was_measured { average_ns(WaitKind::LogRead) } else { get };
        let store = Some(average_ns(WaitKind::Store)).filter(|store| *store > 0.0).unwrap_or(put);
        Some(Costs { append, get, put, store, log_read })
    }

    /// Whether the measured latencies of cells may be out of date: no cell was read recently, or none was
    /// written.
    pub(crate) fn is_cell_cost_old(&self, now_ns: u64) -> bool {
        let is_old = |kind: WaitKind| {
            let last_ns = self.wait(kind).last_ns.get();
            last_ns == 0 || now_ns.saturating_sub(last_ns) > COST_OLD_NS
        };
        is_old(WaitKind::Get) || is_old(WaitKind::Put)
    }

    /// The loads that this engine should report now. Only tables for which `is_wanted` is true are
    /// considered.
    pub(crate) fn loads_to_report(
        &self,
        engine: NodeId,
        now_ns: u64,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Vec<(String, Load)> {
        let (tables, reported) = (self.tables.borrow(), self.reported.borrow());
        let needs_report = |table: &str, load: &Load| {
            let is_used = load.operations() >= REPORTED_MIN;
            let last = reported.get(table).and_then(|engines| engines.get(&engine));
            let Some(last) = last else { return is_used };
            let age_ns = now_ns.saturating_sub(last.at_ns);
            let points =
                if age_ns < SETTLED_AFTER_NS { SHARE_PERCENT } else { SETTLED_SHARE_PERCENT };
            differs(&last.load, load, points) || age_ns >= REPORT_AGAIN_NS && is_used
        };

        // Tables that are no longer used here have no load.
        let used = tables.iter().map(|(table, own)| (table, own.load()));
        let unused = reported.keys().filter(|table| !tables.contains_key(*table));
        let unused = unused.map(|table| (table, Load::default()));

        let mut loads = Vec::new();
        for (table, load) in used.chain(unused) {
            if needs_report(table, &load) && is_wanted(table) {
                loads.push((table.clone(), load));
            }
        }
        loads
    }

    /// Applies the record in which an engine reports its load.
    pub(crate) fn apply(&self, record: RecordRef<'_>, now_ns: u64) {
        match loads::parse(record.payload()) {
            Ok(loads) => self.note_loads(record.origin().engine, loads, now_ns),
            Err(error) => tracing::warn!(seq = %record.seq(), %error, "a load is skipped"),
        }
    }

    /// Notes the loads that an engine has reported.
    pub(crate) fn note_loads(&self, engine: NodeId, loads: Vec<(String, Load)>, now_ns: u64) {
        let mut reported = self.reported.borrow_mut();
        for (table, load) in loads {
            let engines = reported.entry(table).or_default();
            if load.operations() >= REPORTED_MIN {
                engines.insert(engine, ReportedLoad { load, at_ns: now_ns });
            } else {
                engines.remove(&engine);
            }
        }
        reported.retain(|_, engines| !engines.is_empty());
    }

    /// Forgets what an evicted engine has reported.
    pub(crate) fn forget(&self, engine: NodeId) {
        self.reported.borrow_mut().retain(|_, engines| {
            engines.remove(&engine);
            !engines.is_empty()
        });
    }

    /// The load of a table in the whole cluster. `None` if no engine has reported any. The table is then
    /// hardly used, or its protocol is not chosen automatically.
    pub(crate) fn load(&self, table: &str) -> Option<Load> {
        let reported = self.reported.borrow();
        let loads = reported.get(table)?.values().map(|reported| reported.load);
        loads.reduce(Load::merge)
    }

    /// The tables for which this engine chooses a protocol. If several engines use a table, the one with the
    /// lowest number chooses.
    pub(crate) fn chooses_for(&self, engine: NodeId) -> Vec<String> {
        let mut tables = Vec::new();
        for (table, engines) in self.reported.borrow().iter() {
            let lowest = engines.keys().next();
            if lowest == Some(&engine) {
                tables.push(table.clone());
            }
        }
        tables
    }
}

impl OwnLoad {
    fn load(&self) -> Load {
        let operations = self.reads.per_second + self.writes.per_second;
        let value_bytes = self.value_bytes.per_second / operations.max(f64::MIN_POSITIVE);
        Load {
            reads: self.reads.per_second.round() as u32,
            writes: self.writes.per_second.round() as u32,
            after_others: self.after_others.per_second.round() as u32,
            first_writes: self.first_writes.per_second.round() as u32,
            batched_writes: self.batched_writes.per_second.round() as u32,
            value_bytes: value_bytes.round() as u32,
        }
    }
}

impl Rate {
    /// Adds the count of the last `passed_ns` to the average, with this weight.
    fn average(&mut self, weight: f64, passed_ns: f64) {
        let per_second = std::mem::take(&mut self.count) as f64 * 1e9 / passed_ns;
        self.per_second += weight * (per_second - self.per_second);
    }
}

impl Wait {
    /// Adds the waits of the last `passed_ns` to the average. Rare waits, such as those of probes, stand for
    /// the whole time since the previous ones.
    fn average(&self, passed_ns: f64) {
        self.passed_ns.set(self.passed_ns.get() + passed_ns);
        let (count, sum_ns) = (self.count.take(), self.sum_ns.take());
        if count == 0 {
            return;
        }

        let weight = weight(self.passed_ns.take(), COSTS_OVER_NS);
        let (before_ns, last_ns) = (self.average_ns.get(), sum_ns / f64::from(count));
        let is_first = before_ns <= 0.0;
        let average_ns =
            if is_first { last_ns } else { before_ns + weight * (last_ns - before_ns) };
        self.average_ns.set(average_ns);
    }
}

/// The weight of a sample of `passed_ns` in an exponential moving average over `over_ns`.
fn weight(passed_ns: f64, over_ns: f64) -> f64 {
    1.0 - (-passed_ns / over_ns).exp()
}

/// Whether a load has changed so much that it may matter for the choice of a protocol. The share of a kind of
/// operation has to change by `points` percentage points.
fn differs(reported: &Load, now: &Load, points: u32) -> bool {
    let percents = |load: &Load| {
        let counts = [load.reads, load.after_others, load.first_writes, load.batched_writes];
        counts.map(|count| u64::from(count) * 100 / u64::from(load.operations().max(1)))
    };
    let is_far = |one: u32, other: u32| {
        let (one, other) = (f64::from(one.max(REPORTED_MIN)), f64::from(other.max(REPORTED_MIN)));
        one / other > FACTOR || other / one > FACTOR
    };
    let mut shares = percents(reported).into_iter().zip(percents(now));
    shares.any(|(before, now)| before.abs_diff(now) >= u64::from(points))
        || is_far(reported.operations(), now.operations())
        || is_far(reported.value_bytes, now.value_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    /// The operations on a table in each second.
    #[derive(Clone, Copy)]
    struct Use {
        reads: u32,
        writes: u32,
    }

    /// Counts the use of a table in these seconds. Every other write follows one of another object.
    fn use_table(meter: &Meter, seconds: std::ops::RangeInclusive<u64>, each: Use) {
        for second in seconds {
            (0..each.reads).for_each(|_| meter.read("t", 100, &mut TableSet::default()));
            (0..each.writes).for_each(|write| meter.write("t", 100, write % 2 == 0, None));
            meter.average(second * SECOND_NS);
        }
    }

    #[test]
    fn an_engine_reports_a_load_when_it_changes_and_now_and_then_while_it_is_steady() {
        let (meter, engine) = (Meter::default(), NodeId(7));
        let report = |second: u64| {
            let loads = meter.loads_to_report(engine, second * SECOND_NS, |table| table == "t");
            meter.note_loads(engine, loads.clone(), second * SECOND_NS);
            loads
        };

        meter.average(0);
        use_table(&meter, 1..=20, Use { reads: 80, writes: 20 });
        let load =
            Load { reads: 80, writes: 20, after_others: 10, value_bytes: 100, ..Load::default() };
        assert_eq!(report(20), [("t".to_owned(), load)], "the load is new");

        use_table(&meter, 21..=25, Use { reads: 81, writes: 20 });
        assert_eq!(report(25), [], "the load has hardly changed");
        use_table(&meter, 26..=30, Use { reads: 80, writes: 20 });
        assert_eq!(report(30).len(), 1, "ten seconds have passed");
        use_table(&meter, 31..=31, Use { reads: 20, writes: 80 });
        assert_eq!(report(31).len(), 1, "there are fewer reads, and more writes");

        use_table(&meter, 32..=91, Use { reads: 0, writes: 0 });
        assert_eq!(report(91), [("t".to_owned(), Load::default())], "the load is over");
        assert_eq!(meter.load("t"), None);
        assert_eq!(report(92), [], "there is nothing to report of an unused table");
    }

    #[test]
    fn a_report_from_the_middle_of_a_change_is_soon_corrected() {
        let (meter, engine) = (Meter::default(), NodeId(7));
        use_table(&meter, 1..=20, Use { reads: 30, writes: 70 });
        let early =
            Load { reads: 26, writes: 74, after_others: 37, value_bytes: 100, ..Load::default() };
        meter.note_loads(engine, vec![("t".to_owned(), early)], 20 * SECOND_NS);

        let report = |second| meter.loads_to_report(engine, second * SECOND_NS, |_| true);
        assert_eq!(report(21), []);
        assert_eq!(report(22)[0].1.reads, 30);
    }

    #[test]
    fn a_write_counts_as_first_unless_its_root_has_an_init_or_has_read_the_table() {
        let meter = Meter::default();
        for second in 1..=20 {
            for (read, count) in [("t", 10), ("other", 20)] {
                let mut tables_read = TableSet::EMPTY;
                meter.read(read, 0, &mut tables_read);
                (0..count).for_each(|_| meter.write("t", 0, false, Some(tables_read)));
            }
            (0..40).for_each(|_| meter.write("t", 0, false, None));
            meter.average(second * SECOND_NS);
        }

        let load = &meter.loads_to_report(NodeId(7), 0, |name| name == "t")[0].1;
        assert_eq!((load.writes, load.first_writes), (70, 20));
    }

    #[test]
    fn a_slow_first_probe_is_forgotten_as_fast_as_other_waits() {
        let meter = Meter::default();
        for tick in 1..=80 {
            let took_ns = if tick == 1 { 3000 } else { 100 };
            meter.waited(WaitKind::Append, 0, took_ns);
            if tick % 4 == 1 {
                meter.waited(WaitKind::Get, 0, took_ns);
                meter.waited(WaitKind::Put, 0, took_ns);
            }
            meter.average(tick * SECOND_NS / 4);
        }
        let Costs { append, put, .. } = meter.costs().unwrap();
        assert!(put < 1.1 * append, "{put} and {append}");
    }

    #[test]
    fn the_engine_with_the_lowest_number_chooses_for_all_that_use_a_table() {
        let meter = Meter::default();
        let load = |reads| vec![("t".to_owned(), Load { reads, ..Load::default() })];
        meter.note_loads(NodeId(2), load(10), 0);
        meter.note_loads(NodeId(1), load(20), 0);
        assert_eq!(meter.load("t").map(|load| load.reads), Some(30));
        assert_eq!(meter.chooses_for(NodeId(1)), ["t"]);
        assert!(meter.chooses_for(NodeId(2)).is_empty());
        meter.forget(NodeId(1));
        assert_eq!(meter.chooses_for(NodeId(2)), ["t"]);
    }

    #[test]
    fn costs_are_known_once_each_was_measured() {
        let meter = Meter::default();
        meter.waited(WaitKind::Append, 0, 500);
        meter.waited(WaitKind::Append, 0, 300);
        meter.waited(WaitKind::Get, 0, 100);
        meter.average(SECOND_NS);
        assert_eq!(meter.costs(), None, "no write of a cell was measured");
        assert!(meter.is_cell_cost_old(SECOND_NS));

        meter.waited(WaitKind::Put, SECOND_NS, SECOND_NS + 200);
        meter.waited(WaitKind::Get, SECOND_NS, SECOND_NS + 100);
        meter.average(2 * SECOND_NS);
        let expected =
            Costs { append: 400.0, get: 100.0, put: 200.0, store: 200.0, log_read: 100.0 };
        assert_eq!(meter.costs(), Some(expected));
        assert!(!meter.is_cell_cost_old(SECOND_NS + 500));
    }
}
