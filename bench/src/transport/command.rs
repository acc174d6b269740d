//! `halfmoon bench transport`: measures lanes beside plain sockets and perftest.
//!
//! The two ends of a connection are two processes: this command, and a *peer*, which is the same program with
//! the option `--peer`.

use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::ValueEnum;
use halfmoon_cluster::output::print;
use halfmoon_cluster::processor::{self, Claim};
use halfmoon_cluster::settings::{PollingName, RdmaSettings};
use halfmoon_rdma::Route;
use halfmoon_reactor::Polling;
use halfmoon_reactor::pinning::{self, Pinned};
use serde_json::{Value, json};

use super::check::{self, Checked};
use super::diagnosis::{Baseline, Diagnosis};
use super::other_host::{self, OtherHost};
use super::peer::{self, Peer};
use super::perftest::{self, Perftest, Server};
use super::{Delays, Measured, Plan, RATE_BYTES, TransportKind, raw, serve};
use crate::benchmark::Results;
use crate::early_end::{self, in_parts};
use crate::load::Slowest;
use crate::report::page::{Table, digits};
use crate::rounds::median;

/// Bytes of a MiB, for rates.
const MIB: f64 = 1_048_576.0;
const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Between two machines, the round trips of one size in one round take about this long at most.
const PINGS_WITHIN: Duration = Duration::from_millis(200);
/// A p99 needs this many samples.
const P99_SAMPLES_MIN: u64 = 1000;

/// The options of the command.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Transports to measure; may be given several times. With `rdma`, the command fails if RDMA is missing.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [MeasuredTransport::All])]
    transport: Vec<MeasuredTransport>,

    /// Print one JSON object.
    #[arg(long)]
    json: bool,

    /// The number of rounds. Each measures everything once.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,

    /// Round trips for each size in each round.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pings: u32,

    /// Bytes of a message, up to 1 MiB; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [64, 1024, 16_384, 262_144, 1_048_576],
        value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    size: Vec<u32>,

    /// Measure between this machine and another one, on which `--serve` waits. With RDMA, first check each
    /// byte of a load like that of a cluster.
    #[arg(long, value_name = "ADDRESS:PORT")]
    other_host: Option<SocketAddr>,

    /// Wait here for one run with `--other-host`, and be its other end.
    #[arg(long, value_name = "ADDRESS:PORT", conflicts_with = "other_host")]
    serve: Option<SocketAddr>,

    #[command(flatten)]
    rdma: RdmaSettings,

    /// The address at which the other end listens.
    #[arg(long, hide = true, default_value_t = (LOCALHOST, 0).into())]
    at: SocketAddr,

    /// Be the other end of a measurement. The command starts itself with this option.
    #[arg(long, hide = true, value_enum)]
    peer: Option<PeerName>,

    /// How the other end waits for messages.
    #[arg(long, hide = true, value_enum, default_value_t = PollingName::Sleeping)]
    polling: PollingName,

    /// The processor that the other end runs on.
    #[arg(long, hide = true)]
    processor: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum MeasuredTransport {
    /// All that this machine has.
    All,
    /// Memory, within one process.
    Local,
    /// TCP.
    Tcp,
    /// RDMA.
    Rdma,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PeerName {
    /// Plain sockets.
    Raw,
    /// Lanes over TCP.
    Tcp,
    /// Lanes over RDMA.
    Rdma,
    /// The lanes of the check between two hosts.
    Check,
}

/// A row of the report: one transport with one way to wait for messages. Each round measures it once.
#[derive(Clone)]
struct Row {
    /// The transport. `None` means plain sockets, whose ends spin if `polling` is busy, and sleep otherwise.
    transport: Option<TransportKind>,
    polling: Polling,
    measured: Measured,
}

/// The results of all rounds.
struct Report {
    rows: Vec<Row>,
    /// The name of each requested transport that this machine lacks, with the reason. The check is among
    /// these if the other host has none.
    skipped: Vec<(&'static str, String)>,
    /// What the check between two hosts has covered.
    checked: Option<Checked>,
    /// The port that lanes over RDMA use on this machine.
    route: Option<Route>,
    /// The figures of perftest, the usual benchmark for RDMA, or the reason why it did not run.
    perftest: Result<Perftest, String>,
    /// Whether each end had a processor of its own.
    pinned: bool,
    /// The number of finished rounds.
    rounds: usize,
    /// The round trips for each size in each round.
    pings: usize,
}

pub(crate) fn run(options: &Arguments) -> anyhow::Result<ExitCode> {
    options.rdma.choose();
    if let Some(peer) = options.peer {
        let _pinned = options.processor.and_then(pin);
        serve_as_peer(peer, options.polling.polling(), options.size.len(), options.at)?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(address) = options.serve {
        other_host::serve(address, &options.rdma, print)?;
        return Ok(ExitCode::SUCCESS);
    }

    let mut other_host = options.other_host.map(OtherHost::connect).transpose()?;
    let needs_rdma = options.transport.contains(&MeasuredTransport::Rdma);
    let tries_rdma = |host: &&OtherHost| {
        needs_rdma || options.wants(MeasuredTransport::Rdma) && adapter(Some(host)).is_ok()
    };
    let baseline = other_host.as_ref().filter(tries_rdma).map(|host| Baseline::take(host.local));

    let report = measure(options, other_host.as_mut());
    // The hosts matter most if the run has failed.
    let hosts = baseline
        .zip(other_host)
        .map(|(baseline, mut host)| [Ok(baseline.diagnose(&options.rdma)), host.diagnose()]);
    print_report(options, &report, hosts.as_ref().map_or(&[], |hosts| hosts));

    let skipped = report?.skipped;
    match skipped.iter().find(|(name, _)| needs_rdma && *name == TransportKind::Rdma.name()) {
        Some((_, why)) => anyhow::bail!(
            "RDMA is missing: {why}; check `rdma link`, and the lines of `halfmoon doctor` that begin with \
             `rdma` or `listen`; docs/operating/rdma.md says how to set up a host"
        ),
        None => Ok(ExitCode::SUCCESS),
    }
}

/// Prints the results if there are any, and the diagnoses of the hosts.
fn print_report(
    options: &Arguments,
    report: &anyhow::Result<Report>,
    hosts: &[Result<Diagnosis, String>],
) {
    if !options.json {
        for host in hosts {
            let lacking = |why| vec![format!("doctor of the other host: skipped: {why}")];
            host.as_ref()
                .map_or_else(lacking, Diagnosis::lines)
                .iter()
                .for_each(|line| print(line));
        }
        return report.iter().flat_map(Report::lines).for_each(|line| print(&line));
    }

    let mut object = match report {
        Ok(report) => report.json(),
        Err(_) if hosts.is_empty() => return,
        Err(error) => json!({ "error": format!("{error:#}") }),
    };
    let host = |host: &Result<Diagnosis, String>| match host {
        Ok(diagnosis) => json!(diagnosis),
        Err(why) => json!({ "skipped": why }),
    };
    object["hosts"] = hosts.iter().map(host).collect();
    early_end::print_json(object);
}

impl Arguments {
    fn wants(&self, name: MeasuredTransport) -> bool {
        self.transport.contains(&name) || self.transport.contains(&MeasuredTransport::All)
    }
}

/// Measures the transport to another machine, as a part of `bench all`. If a firewall is in the way, the
/// report says so.
pub(crate) fn results(options: &Arguments, address: SocketAddr) -> Results {
    let measured =
        OtherHost::connect(address).and_then(|mut host| measure(options, Some(&mut host)));
    let (summary, rows, figures) = match measured {
        Ok(report) => (report.summary(), report.table_rows(), report.json()),
        Err(error) => (vec![format!("not measured: {error:#}")], Vec::new(), Value::Null),
    };
    let columns = [
        "one way p50, µs",
        "p99",
        "p99.9",
        "max",
        "samples",
        "64 B messages/s",
        "1 MiB writes, MiB/s",
    ];
    Results {
        name: "transport",
        title: "Lanes between two hosts",
        load: format!("to {}, in {} rounds", address.ip(), options.rounds),
        summary,
        table: Table::new(&["transport", "bytes"], &columns, rows),
        figures,
        plots: String::new(),
        latencies: Vec::new(),
        failed: 0,
    }
}

/// Acts as the other end of one measurement. `sizes` is the number of message sizes. This process ends at the
/// latest when its parent does.
fn serve_as_peer(
    peer: PeerName,
    polling: Polling,
    sizes: usize,
    address: SocketAddr,
) -> anyhow::Result<()> {
    // Standard input ends when the other process does.
    std::thread::spawn(|| {
        let mut rest = Vec::new();
        std::io::stdin().read_to_end(&mut rest).ok();
        std::process::exit(1);
    });

    match peer {
        PeerName::Raw => raw::serve(polling, address, sizes, print),
        PeerName::Tcp => serve(TransportKind::Tcp, polling, address, print),
        PeerName::Rdma => serve(TransportKind::Rdma, polling, address, print),
        PeerName::Check => check::serve(address, print),
    }
}

/// Keeps the thread on a processor. If the system refuses that, nothing changes.
fn pin(processor: usize) -> Option<Pinned> {
    pinning::choose(processor).ok().map(|()| pinning::pin())
}

/// Runs perftest between this machine and the other one, or else within this one.
fn run_perftest(
    (address, route): &(IpAddr, Route),
    other_host: Option<&mut OtherHost>,
) -> Result<Perftest, String> {
    if let Some(host) = other_host {
        return perftest::run(route, |test| host.start_perftest(test));
    }
    let mut server = None;
    perftest::run(route, |test| {
        Ok(server.insert(Server::start(test, (*address, 0).into())?).address)
    })
}

fn perftest_line(perftest: &Result<Perftest, String>) -> String {
    match perftest {
        Ok(figures) => format!("perftest: {figures}"),
        Err(why) => format!("perftest: skipped: {why}"),
    }
}

/// The address and the port of this machine's end of lanes over RDMA, or why there are no such lanes.
fn adapter(other_host: Option<&OtherHost>) -> Result<(IpAddr, Route), String> {
    let local = match other_host {
        Some(OtherHost { lacks_rdma: Some(why), .. }) => {
            return Err(format!("on the other host: {why}"));
        }
        Some(host) => host.local,
        None => halfmoon_rdma::address()?,
    };
    Ok((local, halfmoon_rdma::route(local).map_err(|why| format!("{local}: {why}"))?))
}

fn measure(options: &Arguments, mut other_host: Option<&mut OtherHost>) -> anyhow::Result<Report> {
    let pings_max =
        other_host.as_ref().map(|host| PINGS_WITHIN.div_duration_f64(host.round_trip) as usize);
    let plan = Plan {
        sizes: options.size.iter().map(|size| *size as usize).collect(),
        pings: (options.pings as usize).min(pings_max.unwrap_or(usize::MAX)).max(1),
    };

    let wants = |name| options.wants(name);
    let adapter = adapter(other_host.as_deref());

    // Plain sockets are always measured.
    let mut transports = vec![None];
    if wants(MeasuredTransport::Local) && other_host.is_none() {
        transports.push(Some(TransportKind::Local));
    }
    if wants(MeasuredTransport::Tcp) {
        transports.push(Some(TransportKind::Tcp));
    }
    let mut skipped = Vec::new();
    if wants(MeasuredTransport::Rdma) {
        match &adapter {
            Ok(_) => transports.push(Some(TransportKind::Rdma)),
            Err(why) => skipped.push((TransportKind::Rdma.name(), why.clone())),
        }
    }

    let mut rows: Vec<Row> = Vec::new();
    for transport in transports {
        for polling in Polling::ALL {
            // Plain sockets either sleep or spin.
            if transport.is_some() || polling != Polling::Adaptive {
                rows.push(Row { transport, polling, measured: Measured::default() });
            }
        }
    }

    let checks = wants(MeasuredTransport::Rdma) && adapter.is_ok();
    let checked = other_host.as_deref_mut().filter(|_| checks).map(|host| run_check(options, host));
    let measured = checked.transpose().and_then(|checked| {
        Ok((checked, measure_rounds(options, &plan, &mut rows, other_host.as_deref_mut())?))
    });
    // If lanes have failed, perftest shows whether the network is to blame.
    let route = adapter.as_ref().ok().map(|(_, route)| route.clone());
    let perftest = adapter.and_then(|adapter| {
        early_end::check_interrupted().map_err(|error| error.to_string())?;
        run_perftest(&adapter, other_host)
    });
    let (checked, (rounds, pinned)) =
        measured.map_err(|error| anyhow::anyhow!("{error:#}; {}", perftest_line(&perftest)))?;
    Ok(Report { rows, skipped, checked, route, perftest, pinned, rounds, pings: plan.pings })
}

/// Runs the check between two hosts. Returns what it has covered.
fn run_check(options: &Arguments, host: &mut OtherHost) -> anyhow::Result<Checked> {
    if !options.json {
        print("checking rdma …");
    }
    check::run(&host.start_check()?).context("checking rdma")
}

/// Measures each row in each round. Returns the number of finished rounds, and whether each end had a
/// processor of its own. If both ends spin on one processor, the benchmark only measures the kernel's time
/// slice.
fn measure_rounds(
    options: &Arguments,
    plan: &Plan,
    rows: &mut [Row],
    mut other_host: Option<&mut OtherHost>,
) -> anyhow::Result<(usize, bool)> {
    early_end::watch_for_interrupt()?;
    let near_adapter = other_host.as_ref().map(|host| processor::candidates(host.local));
    let claim = near_adapter.into_iter().flatten().find_map(Claim::of);
    let (own, of_peer) = match pinning::allowed()[..] {
        [own, of_peer, ..] if other_host.is_none() => (Some(own), Some(of_peer)),
        _ => (claim.as_ref().map(|claim| claim.processor), None),
    };
    let _pinned = own.and_then(pin);

    let finished = in_parts(1..=options.rounds, |round| {
        // A round counts only once all rows have it.
        let mut with_round = rows.to_vec();
        for row in &mut with_round {
            if !options.json {
                print(&format!("round {round}: {} …", row.name()));
            }
            let measured = row.measure(plan, &options.rdma, of_peer, other_host.as_deref_mut());
            // Ctrl-C also ends the peer, which makes the measurement fail.
            early_end::check_interrupted()?;
            measured.with_context(|| format!("measuring {}", row.name()))?;
        }
        rows.swap_with_slice(&mut with_round);
        Ok(())
    })?;
    Ok((finished.len(), of_peer.is_some() || other_host.is_some()))
}

impl Row {
    /// Measures once, with the other end on this processor, or on the other host.
    fn measure(
        &mut self,
        plan: &Plan,
        rdma: &RdmaSettings,
        processor: Option<usize>,
        other_host: Option<&mut OtherHost>,
    ) -> anyhow::Result<()> {
        let Self { transport, polling, measured } = self;
        if *transport == Some(TransportKind::Local) {
            let pin_other_end = move || processor.and_then(pin);
            return measured.add_local(*polling, plan, pin_other_end);
        }

        let sizes = plan.sizes.len();
        let (address, _own_peer) = if let Some(host) = other_host {
            (host.start_peer(*transport, *polling, sizes)?, None)
        } else {
            let host = match transport {
                Some(TransportKind::Rdma) => {
                    halfmoon_rdma::address().map_err(anyhow::Error::msg)?
                }
                Some(TransportKind::Local | TransportKind::Tcp) | None => LOCALHOST,
            };
            let name = peer::name(*transport);
            let peer = Peer::start(name, *polling, sizes, (host, 0).into(), rdma, processor)?;
            (peer.address.clone(), Some(peer))
        };
        match transport {
            Some(transport) => measured.add(*transport, *polling, &address, plan),
            None => measured.add_raw(*polling, &address, plan),
        }
    }

    fn name(&self) -> String {
        format!(
            "{}, {}",
            self.transport.map_or("plain sockets", TransportKind::name),
            self.polling.name()
        )
    }
}

impl Report {
    /// The median delay, in ns, of messages of this size over plain sockets with this kind of polling.
    fn socket_delay_ns(&self, polling: Polling, bytes: usize) -> Option<f64> {
        let mut rows = self.rows.iter();
        let row = rows.find(|row| row.transport.is_none() && row.polling == polling)?;
        let delays = row.measured.delays.iter().find(|delays| delays.bytes == bytes)?;
        Some(delays.median_ns()).filter(|ns| *ns > 0.0)
    }

    /// The median of these delays, divided by that of plain sockets with this kind of polling.
    fn ratio_to_sockets(&self, delays: &Delays, polling: Polling) -> Option<f64> {
        Some(delays.median_ns() / self.socket_delay_ns(polling, delays.bytes)?)
    }

    fn json(&self) -> Value {
        let delay = |delays: &Delays| {
            let (least, most) = spread(delays);
            json!({
                "bytes": delays.bytes,
                "median_ns": delays.median_ns(),
                "median_least_ns": least,
                "median_most_ns": most,
                "p99_ns": delays.all_ns.value_at_quantile(0.99),
                "p999_ns": delays.all_ns.value_at_quantile(0.999),
                "max_ns": delays.all_ns.max(),
                "to_sleeping_sockets": self.ratio_to_sockets(delays, Polling::Sleeping),
                "to_spinning_sockets": self.ratio_to_sockets(delays, Polling::Busy),
            })
        };

        let row = |row: &Row| {
            let median_of = |rounds: &[f64]| row.transport.map(|_| median(rounds.iter().copied()));
            json!({
                "transport": row.transport.map_or("sockets", TransportKind::name),
                "polling": row.polling.name(),
                "delays": row.measured.delays.iter().map(delay).collect::<Vec<_>>(),
                "small_messages_per_s": median_of(&row.measured.rates_per_s),
                "small_messages_per_s_rounds": row.measured.rates_per_s,
                "bytes_per_s": median_of(&row.measured.bandwidths_per_s),
                "bytes_per_s_rounds": row.measured.bandwidths_per_s,
            })
        };

        json!({
            "rounds": self.rounds,
            "pings": self.pings,
            "small_message_bytes": RATE_BYTES,
            "ends_on_processors_of_their_own": self.pinned,
            "rdma_port": self.route.as_ref().map(|route| route.port.to_string()),
            "check": self.checked,
            "rows": self.rows.iter().map(row).collect::<Vec<_>>(),
            "skipped": self
                .skipped
                .iter()
                .map(|(transport, why)| json!({ "what": transport, "why": why }))
                .collect::<Vec<_>>(),
            "perftest": match &self.perftest {
                Ok(figures) => json!(figures),
                Err(why) => json!({ "skipped": why }),
            },
        })
    }

    /// What the table of `bench all` shows, and what it lacks.
    fn summary(&self) -> Vec<String> {
        let mut lines =
            vec!["plain sockets are the floor; one way is half of a round trip".to_owned()];
        lines.extend(self.route_line());
        lines.extend(self.check_line());
        lines.extend(self.skipped.iter().map(|(name, why)| format!("{name}: skipped: {why}")));
        lines.extend(self.route.as_ref().map(|_| perftest_line(&self.perftest)));
        lines
    }

    /// The rows of that table. The first row of each transport has its rates.
    fn table_rows(&self) -> Vec<Vec<String>> {
        let mut rows = Vec::new();
        for row in &self.rows {
            let Measured { delays, rates_per_s, bandwidths_per_s } = &row.measured;
            for (index, delays) in delays.iter().enumerate() {
                let shown = |is_known: bool, figure: f64| {
                    if is_known { digits(figure) } else { String::new() }
                };
                let (samples, has_rates) =
                    (delays.all_ns.len(), index == 0 && row.transport.is_some());
                let [p999, max] = slowest(delays).cells_us();
                rows.push(vec![
                    row.name(),
                    delays.bytes.to_string(),
                    digits(delays.median_ns() / 1000.0),
                    shown(samples >= P99_SAMPLES_MIN, us(delays.all_ns.value_at_quantile(0.99))),
                    p999,
                    max,
                    samples.to_string(),
                    shown(has_rates, median(rates_per_s.iter().copied())),
                    shown(has_rates, median(bandwidths_per_s.iter().copied()) / MIB),
                ]);
            }
        }
        rows
    }

    /// Describes the report for people.
    fn lines(&self) -> Vec<String> {
        let head = "one-way delay             bytes  p50 µs (least–most of rounds)   p99 µs  p99.9 µs  \
                    max µs  to sockets that sleep, spin";
        let mut lines = vec![head.to_owned()];
        for row in &self.rows {
            lines.extend(row.measured.delays.iter().map(|delays| self.delay_line(row, delays)));
        }

        lines.push(format!(
            "throughput               {RATE_BYTES} B messages/s   1 MiB writes, MiB/s"
        ));
        for row in self.rows.iter().filter(|row| row.transport.is_some()) {
            let (rate, bandwidth) = (
                median(row.measured.rates_per_s.iter().copied()),
                median(row.measured.bandwidths_per_s.iter().copied()),
            );
            lines.push(format!("{:<22} {rate:>19.0} {:>21.0}", row.name(), bandwidth / MIB));
        }

        if !self.pinned {
            lines
                .push("both ends share one processor: spinning is slower than sleeping".to_owned());
        }

        lines.extend(self.route_line());
        lines.extend(self.check_line());
        for (transport, why) in &self.skipped {
            lines.push(format!("{transport}: skipped: {why}"));
        }
        lines.push(perftest_line(&self.perftest));
        lines
    }

    fn route_line(&self) -> Option<String> {
        let Route { port, packet_bytes, .. } = self.route.as_ref()?;
        Some(format!("rdma: the port is {port}, with packets of up to {packet_bytes} bytes"))
    }

    fn check_line(&self) -> Option<String> {
        let Checked { lanes, busy_lanes_max, redials, writes, bytes } = self.checked?;
        Some(format!(
            "check: {lanes} lanes, up to {busy_lanes_max} busy at once, {redials} redials under load, \
             {writes} writes into the memory of a worker; all {} MiB were right",
            bytes >> 20
        ))
    }

    fn delay_line(&self, row: &Row, delays: &Delays) -> String {
        let (least, most) = spread(delays);
        let [p999, max] = slowest(delays).cells_us();
        let ratio = |polling| {
            let ratio = self.ratio_to_sockets(delays, polling);
            ratio.map_or("–".to_owned(), |ratio| format!("{ratio:.2}"))
        };
        format!(
            "{:<22} {:>8} {:>8.2} ({:.2}–{:.2}) {:>12.2} {p999:>9} {max:>7}  {:>8} {:>8}",
            row.name(),
            delays.bytes,
            delays.median_ns() / 1000.0,
            us(least),
            us(most),
            us(delays.all_ns.value_at_quantile(0.99)),
            ratio(Polling::Sleeping),
            ratio(Polling::Busy)
        )
    }
}

fn slowest(delays: &Delays) -> Slowest {
    Slowest::new(delays.all_ns.len(), |share| us(delays.all_ns.value_at_quantile(share)) / 1e3)
}

/// The lowest and the highest of the rounds' medians, in ns.
fn spread(delays: &Delays) -> (u64, u64) {
    let medians = || delays.medians_ns.iter().copied();
    (medians().min().unwrap_or(0), medians().max().unwrap_or(0))
}

#[expect(clippy::cast_precision_loss, reason = "a time, to be printed")]
fn us(ns: u64) -> f64 {
    ns as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_takes_the_options_of_the_other_end() {
        for transport in [TransportKind::Tcp, TransportKind::Rdma] {
            assert!(PeerName::from_str(transport.name(), false).is_ok());
        }
        for name in [peer::name(None), peer::CHECK] {
            assert!(PeerName::from_str(name, false).is_ok());
        }
        for polling in Polling::ALL {
            let name = PollingName::from_str(polling.name(), false).unwrap();
            assert_eq!(name.polling(), polling);
        }
    }

    #[test]
    fn a_report_compares_with_sockets_and_names_what_was_skipped() {
        let row = |transport, polling| Row { transport, polling, measured: Measured::default() };
        let mut rows =
            vec![row(None, Polling::Sleeping), row(Some(TransportKind::Local), Polling::Sleeping)];
        let plan = Plan { sizes: vec![64], pings: 3 };
        let (sender, addresses) = std::sync::mpsc::channel();
        let announce = move |address: &str| sender.send(address.to_owned()).unwrap();
        let peer = std::thread::spawn(move || {
            raw::serve(Polling::Sleeping, (LOCALHOST, 0).into(), 1, announce)
        });
        rows[0].measured.add_raw(Polling::Sleeping, &addresses.recv().unwrap(), &plan).unwrap();
        peer.join().unwrap().unwrap();
        rows[1].measure(&plan, &RdmaSettings::default(), None, None).unwrap();

        let skipped = vec![("rdma", "there is none".to_owned())];
        let report = Report {
            rows,
            skipped,
            checked: None,
            route: None,
            perftest: Err("no device".to_owned()),
            pinned: false,
            rounds: 1,
            pings: plan.pings,
        };
        let delays = &report.rows[0].measured.delays[0];
        let ratios = [Polling::Sleeping, Polling::Busy]
            .map(|polling| report.ratio_to_sockets(delays, polling));
        assert_eq!(ratios, [Some(1.0), None], "spinning sockets were not measured");

        let lines = report.lines();
        assert!(lines.contains(&"rdma: skipped: there is none".to_owned()), "{lines:?}");
        assert!(lines.contains(&"perftest: skipped: no device".to_owned()), "{lines:?}");
    }
}
