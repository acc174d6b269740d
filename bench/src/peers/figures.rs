//! The results of the benchmark `peers`: its table, its plots and its summary.

use std::collections::BTreeSet;

use serde::Serialize;

use super::{HALFMOON, Kind, Peer, Request, batches, by_hand, quiet, ranges};
use crate::benchmark::Figures;
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Bar, Bars, Line, Plot, Point, Width};
use crate::rounds::{self, COLUMNS, Interval, Overall, remarks};

/// The results: one for each kind of work, each number of clients and each system.
#[derive(Debug, Default, Serialize)]
pub struct Measured {
    /// All loads.
    pub loads: Vec<Load>,
    /// The least time that an append can take on this machine, in ms. See [`crate::floors`].
    pub floor_ms: Option<f64>,
    /// Bare flushes on a quorum, one after the other, between the loads. Their tail is that of the machine.
    pub bare_flush: Option<Overall>,
    /// Systems that were not measured, and why.
    pub missing: Vec<String>,
    /// The language of Restate's handlers, if it was measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restate_handlers: Option<&'static str>,
    /// Whether a load may have begun while another system was still at work.
    #[serde(skip)]
    pub(super) was_busy: bool,
    #[serde(skip)]
    pub(super) latencies: Vec<Interval>,
}

/// The results for one load.
type Load = rounds::Load<Kind>;

impl Measured {
    /// Adds the results for another subject.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.loads.extend(other.loads);
        self.floor_ms = self.floor_ms.or(other.floor_ms);
        self.bare_flush = self.bare_flush.or(other.bare_flush);
        self.missing.retain(|line| !other.missing.contains(line));
        self.missing.extend(other.missing);
        self.restate_handlers = self.restate_handlers.or(other.restate_handlers);
        self.was_busy |= other.was_busy;
        self.latencies.extend(other.latencies);
        self
    }

    /// The floor of a load with one client: the least time in ms that the appends of a request can take on
    /// this machine.
    fn floor_of(&self, load: Kind) -> Option<f64> {
        let appends = match load.work {
            Request::Append { .. }
            | Request::Update { .. }
            | Request::OneObject { .. }
            | Request::Range { .. }
            | Request::Events { .. } => 1,
            Request::Call(work) => work.appends,
        };
        self.floor_ms.filter(|_| load.clients == 1).map(|append_ms| f64::from(appends) * append_ms)
    }

    /// Groups the loads that are compared with each other. The loads in a group differ only in the system.
    /// On one object, each system counts with its best number of clients.
    fn compared(&self) -> impl Iterator<Item = &[Load]> {
        let amount =
            |kind: Kind| (!matches!(kind.work, Request::OneObject { .. })).then(|| kind.amount());
        let key = move |load: &Load| (amount(load.kind), load.kind.work.name());
        let all = self.loads.chunk_by(move |one, next| key(one) == key(next));
        all.filter(|loads| !matches!(loads[0].kind.work, Request::Events { .. }))
    }

    /// Compares Halfmoon's best rate of events for each size of a batch with the other system's best of all.
    fn compare_batches(&self) -> Vec<String> {
        let per_event = |load: &Load| {
            let Request::Events { events } = load.kind.work else { return None };
            let [low, high] =
                load.overall.rate_range_per_s.map(|rate| digits(rate * f64::from(events)));
            let (rate, amount) = (load.overall.rate_per_s * f64::from(events), load.kind.amount());
            let text = format!("{} {} ({low} to {high}; {amount})", load.kind.system, digits(rate));
            Some((events, rate, text))
        };
        let all = |is_own: bool| {
            self.loads
                .iter()
                .filter(move |it| (it.kind.system == HALFMOON) == is_own)
                .filter_map(per_event)
        };
        let by_rate =
            |one: &(u32, f64, String), other: &(u32, f64, String)| one.1.total_cmp(&other.1);
        let best_other = all(false).max_by(by_rate);

        let sizes = BTreeSet::from_iter(all(true).map(|(events, ..)| events));
        let best_own = sizes
            .into_iter()
            .filter_map(|size| all(true).filter(|it| it.0 == size).max_by(by_rate));
        let mut lines = Vec::from_iter(best_own.map(|(events, rate, own)| {
            let beside = best_other.as_ref().map(|(size, best, other)| {
                format!(
                    ", which is {} times the best of {other}, in batches of {size}",
                    digits(rate / best)
                )
            });
            format!("Events a second in batches of {events}: {own}{}.", beside.unwrap_or_default())
        }));
        lines.extend(best_other.map(|_| batches::METHOD.to_owned()));
        lines
    }

    /// Plots one load on all systems: latencies if there is one client, and rates otherwise.
    fn plot(&self, loads: &[Load]) -> String {
        let Kind { work, clients, .. } = loads[0].kind;
        let mut bars = Vec::new();
        for load @ Load { kind, .. } in loads {
            let (value, range) = figure_of(load);
            let is_highlighted = kind.system == HALFMOON;
            bars.push(Bar { name: kind.system.to_owned(), value, range, is_highlighted });
        }
        if let Some(floor_ms) = self.floor_of(loads[0].kind) {
            let range = [floor_ms; 2];
            bars.push(Bar {
                name: "floor".to_owned(),
                value: floor_ms,
                range,
                is_highlighted: false,
            });
        }

        let title = match clients {
            1 => format!("{}, one at a time, in ms", work.name()),
            _ => format!("{}, {clients} at once, per second", work.name()),
        };
        Bars { title: &title, bars, extends_to: 0.0 }.svg()
    }

    /// Plots the keyed updates of this many clients over their size.
    fn plot_sizes(&self, clients: u32) -> String {
        let mut lines = Vec::new();
        for system in [HALFMOON, Peer::Postgres.name()] {
            let point = |load: &Load| {
                let Request::Update { bytes } = load.kind.work else { return None };
                let (y, range) = figure_of(load);
                let Kind { offered_per_s, .. } = load.kind;
                let is_wanted =
                    (load.kind.system, load.kind.clients, offered_per_s) == (system, clients, None);
                is_wanted.then_some(Point { x: bytes.into(), y, range })
            };
            let points: Vec<_> = self.loads.iter().filter_map(point).collect();
            lines.extend((!points.is_empty()).then(|| Line::new(system, points)));
        }

        let title = &format!("Keyed updates, {clients} at once");
        let y = Axis {
            name: if clients == 1 { "median, ms" } else { "per second" },
            ..Axis::default()
        };
        Plot { title, x: Axis::logarithmic("bytes of the value"), y, lines, width: Width::Half }
            .svg()
    }

    /// Plots a figure of the scheduled updates of one size over their rate.
    fn plot_rates(&self, bytes: u32, figure: &str, point_at: fn(&Overall, f64) -> Point) -> String {
        let mut lines = Vec::new();
        for system in [HALFMOON, Peer::Postgres.name()] {
            let point = |Load { kind, overall }: &Load| {
                let (size, rate) = scheduled_update(*kind)?;
                ((kind.system, size) == (system, bytes)).then(|| point_at(overall, rate.into()))
            };
            let points: Vec<_> = self.loads.iter().filter_map(point).collect();
            lines.extend((!points.is_empty()).then(|| Line::new(system, points)));
        }

        let title = &format!("Keyed updates of {bytes} bytes, {figure}");
        let (x, y) = (Axis::logarithmic("calls a second"), Axis::linear("ms"));
        Plot { title, x, y, lines, width: Width::Half }.svg()
    }

    fn updates(&self) -> impl Iterator<Item = Kind> {
        self.loads
            .iter()
            .map(|load| load.kind)
            .filter(|kind| matches!(kind.work, Request::Update { .. }))
    }
}

/// The size and the rate of updates on a schedule. `None` for any other load.
fn scheduled_update(kind: Kind) -> Option<(u32, u32)> {
    let Request::Update { bytes } = kind.work else { return None };
    Some((bytes, kind.offered_per_s?))
}

/// The latency of a load with one client, or else its rate, each with its range.
const fn figure_of(Load { kind, overall }: &Load) -> (f64, [f64; 2]) {
    match kind.clients {
        1 => (overall.p50_ms, overall.p50_range_ms),
        _ => (overall.rate_per_s, overall.rate_range_per_s),
    }
}

/// Compares Halfmoon with the best other system: by latency if there is one client or a schedule, and by rate
/// otherwise.
fn compare_with_best(loads: &[Load]) -> Option<String> {
    let (own, others) = loads.split_first()?;
    let (work, amount) = (own.kind.work.name(), own.kind.amount());
    let (is_alone, is_scheduled) = (own.kind.clients == 1, own.kind.offered_per_s.is_some());
    let own = &own.overall;

    let by_rate =
        |one: &&Load, other: &&Load| one.overall.rate_per_s.total_cmp(&other.overall.rate_per_s);
    let Some(best) = others.iter().max_by(by_rate) else {
        return Some(format!("{work}, {amount}: {} a second.", digits(own.rate_per_s)));
    };
    let at_best =
        (best.kind.amount() != amount).then(|| format!(" (at its best, {})", best.kind.amount()));
    let (system, at_best, best) = (best.kind.system, at_best.unwrap_or_default(), &best.overall);

    let (figures, times_as_fast) = if is_alone || is_scheduled {
        let amount = if is_alone { "one at a time" } else { &amount };
        let (own_ms, best_ms) = (digits(own.p50_ms), digits(best.p50_ms));
        let figures = format!("{amount}: Halfmoon {own_ms} ms, {system} {best_ms} ms");
        (figures, best.p50_ms / own.p50_ms)
    } else {
        let (own_rate, best_rate) = (digits(own.rate_per_s), digits(best.rate_per_s));
        let figures =
            format!("{amount}, per second: Halfmoon {own_rate}, {system} {best_rate}{at_best}");
        (figures, own.rate_per_s / best.rate_per_s)
    };

    let verdict = if times_as_fast < 1.0 {
        format!("{system} is {} times as fast", digits(1.0 / times_as_fast))
    } else {
        format!("Halfmoon is {} times as fast", digits(times_as_fast))
    };
    Some(format!("{work}, {figures}. {verdict}."))
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |load: &Load| {
            let Kind { work, clients, offered_per_s, system } = load.kind;
            let clients = offered_per_s.map_or(clients.to_string(), |_| load.kind.amount());
            let keys = [work.name(), clients, system.to_owned()];
            keys.into_iter().chain(load.overall.cells()).collect()
        };
        let rows = self.loads.iter().map(row).collect();
        Table::new(&["work", "clients", "system"], &COLUMNS, rows)
            .with_rounds(self.loads.iter().map(|load| &load.overall))
    }

    fn plots(&self) -> String {
        let mut plots = String::new();
        for loads in self.compared() {
            // There is nothing to compare if only Halfmoon got the load.
            if loads.len() > 1
                && !matches!(loads[0].kind.work, Request::Update { .. } | Request::OneObject { .. })
            {
                plots += &self.plot(loads);
            }
        }
        let in_turn = self.updates().filter(|kind| kind.offered_per_s.is_none());
        for clients in in_turn.map(|kind| kind.clients).collect::<BTreeSet<_>>() {
            plots += &self.plot_sizes(clients);
        }
        let scheduled = self.updates().filter_map(scheduled_update);
        for bytes in scheduled.map(|(bytes, _)| bytes).collect::<BTreeSet<_>>() {
            plots += &self.plot_rates(bytes, "median", Overall::p50_at);
            plots += &self.plot_rates(bytes, "p99", Overall::p99_at);
        }
        plots
    }

    fn summary(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.compared().filter_map(compare_with_best).collect();
        lines.extend(self.compare_batches());
        if let Some(floor_ms) = self.floor_ms {
            lines.push(format!(
                "Halfmoon keeps three copies of each record, and a system without standbys one. The floor \
                 is the least that an append with three copies can take here: three delays and one flush, \
                 {} ms.",
                digits(floor_ms)
            ));
        }
        lines.extend(self.bare_flush.as_ref().map(|flush| {
            let (median, p99) = (digits(flush.p50_ms), digits(flush.p99_ms));
            format!("A bare flush on two of three writers takes {median} ms, and {p99} ms at p99.")
        }));

        for Load { kind, overall } in &self.loads {
            if kind.system == HALFMOON
                && matches!(kind.work, Request::Call(_))
                && let Some(floor_ms) = self.floor_of(*kind)
            {
                lines.push(format!(
                    "{}, one at a time, takes {} times the floor of its appends, {} ms.",
                    kind.work.name(),
                    digits(overall.p50_ms / floor_ms),
                    digits(floor_ms)
                ));
            }
        }

        lines.extend(self.restate_handlers.map(|language| {
            format!(
                "Each call has an idempotency key. Halfmoon's functions are async Rust, and Restate's \
                 handlers run in {language}."
            )
        }));
        let has_standbys = self.updates().any(|kind| kind.system != HALFMOON);
        lines.extend(has_standbys.then(|| by_hand::METHOD.to_owned()));
        let has_ranges =
            self.loads.iter().any(|load| matches!(load.kind.work, Request::Range { .. }));
        lines.extend(has_ranges.then(|| ranges::METHOD.to_owned()));
        lines.extend(self.was_busy.then(|| quiet::NOT_QUIET.to_owned()));
        lines.extend(self.missing.iter().cloned());
        lines.extend(remarks(self.loads.iter().map(|load| &load.overall)));
        lines
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        self.loads.iter().map(|load| load.overall.failed).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::WORK;

    fn load(work: Request, clients: u32, p50_ms: f64) -> Load {
        let overall = Overall {
            rate_per_s: 1.0,
            rate_range_per_s: [1.0; 2],
            p50_ms,
            p50_range_ms: [p50_ms; 2],
            p99_ms: p50_ms,
            calls: 1,
            ..Overall::default()
        };
        Load { kind: Kind { work, clients, offered_per_s: None, system: HALFMOON }, overall }
    }

    #[test]
    fn updates_on_a_schedule_are_compared_by_latency_at_each_rate() {
        let at = |offered_per_s, system, p50_ms| {
            let Load { kind, overall } = load(Request::Update { bytes: 100 }, 64, p50_ms);
            Load { kind: Kind { offered_per_s, system, ..kind }, overall }
        };
        let loads = [(None, 9.0), (Some(100), 2.0), (Some(500), 0.5)]
            .map(|(rate, peer_ms)| [at(rate, HALFMOON, 1.0), at(rate, "PostgreSQL", peer_ms)]);
        let measured = Measured { loads: loads.concat(), ..Measured::default() };

        let summary = measured.summary();
        assert!(summary[0].contains("64 at once, per second"), "{summary:?}");
        assert!(summary[1].contains("100 a second") && summary[1].contains("Halfmoon is 2.00"));
        assert!(summary[2].contains("500 a second") && summary[2].contains("PostgreSQL is 2.00"));
        assert!(measured.plots().contains("Keyed updates of 100 bytes, p99"));
    }

    #[test]
    fn batches_are_compared_by_events_with_the_other_system_at_its_best() {
        let at = |system, events, clients, rate_per_s| {
            let Load { kind, overall } = load(Request::Events { events }, clients, 1.0);
            Load { kind: Kind { system, ..kind }, overall: Overall { rate_per_s, ..overall } }
        };
        let loads = vec![
            at(HALFMOON, 24, 4, 1000.0),
            at("PostgreSQL", 24, 4, 1000.0),
            at(HALFMOON, 1000, 1, 96.0),
            at("PostgreSQL", 1000, 1, 48.0),
            at(HALFMOON, 1000, 2, 50.0),
        ];
        let summary = Measured { loads, ..Measured::default() }.summary();
        assert!(
            summary[0].contains("of 24: ") && summary[0].contains("0.500 times"),
            "{summary:?}"
        );
        assert!(
            summary[1].contains("of 1000: ") && summary[1].contains("2.00 times"),
            "{summary:?}"
        );
    }

    #[test]
    fn the_floor_of_a_call_is_that_of_its_appends() {
        let [_, update, ten_steps, ..] = WORK.map(Request::Call);
        let loads = vec![
            load(Request::Append { bytes: 1024 }, 1, 0.4),
            load(update, 1, 0.7),
            load(ten_steps, 1, 5.0),
            load(ten_steps, 64, 9.0),
        ];
        let measured = Measured { loads, floor_ms: Some(0.25), ..Measured::default() };
        let floors: Vec<_> =
            measured.loads.iter().map(|load| measured.floor_of(load.kind)).collect();
        assert_eq!(floors, [Some(0.25), Some(0.25), Some(2.75), None]);
    }
}
