//! `halfmoon demo`: runs an application on a cluster whose processes are killed, and counts lost and doubled
//! effects.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use halfmoon_cluster::options::Common;
use halfmoon_cluster::output::print;
use halfmoon_cluster::settings::{NodeSettings, Transport};
use halfmoon_cluster::{Gateways, LaneTraffic, paths, private, wait_until_up};
use halfmoon_verify::Report;
use serde_json::json;

use super::{Options, Outcome, Protocol, results, run_protocols};
use crate::benchmark::own_binary;
use crate::calls::{CLUSTER_OPTION, Running};
use crate::cluster::{OwnCluster, Shape, UP_WITHIN, run_until_interrupted, verify};
use crate::faults::{Nodes, Plan};
use crate::report::page::Provenance;
use crate::report::{exit_code, local_provenance};
use crate::{apps, report};

/// How the application differs under the two protocols that serve as baselines.
const BASELINES: &str = "under boki and unlogged, which have no transactions, objects are changed one after \
    the other, and no two clients change the same ones";

/// The options of the command.
#[derive(Debug, clap::Args)]
#[command(mut_arg(CLUSTER_OPTION, |cluster| {
    cluster.conflicts_with_all(["chaos", "segment_mib", "store", "transport"])
}))]
pub struct Arguments {
    /// The application: travel reservations, movie reviews, short messages, or the accounts of a bank.
    #[arg(long, default_value = "travel", ignore_case = true,
        value_parser = ["travel", "movie", "retwis", "bank"])]
    app: String,

    /// A binary or a bundle that has the functions of the application, in place of the built-in ones.
    #[arg(long, value_name = "FILE", value_parser = paths::path())]
    program: Option<PathBuf>,

    /// The number of clients that send changes while parts of the cluster are killed.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=80))]
    clients: u32,

    /// The directory for the report. The cluster's state is kept in its subdirectory `state`, and is deleted
    /// at the end.
    #[arg(long, default_value = "halfmoon-demo", value_parser = paths::path())]
    output: PathBuf,

    /// Print one JSON object instead of a table.
    #[arg(long)]
    json: bool,

    /// Requests per second while latency is measured. The requests are the application's usual mix [default:
    /// 50, or fewer on a slow machine].
    #[arg(long)]
    rate: Option<f64>,

    /// Seconds per slice. Latency is measured in slices of time, in which the protocols take turns.
    #[arg(long, default_value_t = 5)]
    seconds: u64,

    /// The number of slices for each protocol.
    #[arg(long, default_value_t = 3)]
    slices: u32,

    /// The number of changes, such as reservations, that are made and audited under each protocol.
    #[arg(long, default_value_t = 1000)]
    reservations: u32,

    /// Make a short run, to see that the demo works: a tenth of the changes, slices of one second, and fewer
    /// faults.
    #[arg(long)]
    quick: bool,

    /// Add more faults under each protocol. More sequencers are killed. An engine, a storage node and
    /// sequencers are paused until the rest take them for dead, and are then resumed. Other nodes are cut off
    /// from the network for just as long, in one direction or both. A storage node loses its disk, and a
    /// spare replaces it. At the end, the disks of all storage nodes are checked as `halfmoon verify` does.
    /// So that they can be cut off, nodes connect to each other through relays, which add some delay. With
    /// `--transport rdma` there are no relays, and no node is cut off.
    #[arg(long)]
    chaos: bool,

    /// Keep the application's tables in the PostgreSQL at this address, as external tables. They stay there,
    /// and the next demo takes them over.
    #[arg(long, value_name = "postgres://…", conflicts_with = "program")]
    store: Option<String>,

    #[command(flatten)]
    running: Running,

    /// Only these protocols [default: all four].
    #[arg(long, value_delimiter = ',')]
    protocols: Vec<String>,

    #[command(flatten)]
    settings: NodeSettings,
}

impl Arguments {
    /// Whether the demo uses a cluster that runs already.
    #[must_use]
    pub const fn uses_running_cluster(&self) -> bool {
        self.running.cluster.is_some()
    }
}

/// Runs the demo, and prints its results.
pub fn run(arguments: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    let options = options(arguments)?;
    report::prepare(&arguments.output)?;
    crate::steal::watch();
    let begin = Instant::now();
    let json = arguments.json;
    let say = move |line: String| print_progress(begin, json, &line);

    let on_running_cluster = |cluster| {
        say("the demo kills no node of this cluster; you can do that yourself".into());
        say(BASELINES.into());
        let gateways = Arc::new(Gateways::new(cluster));
        let options = Options { faults: Plan::default(), ..options.clone() };
        run_until_interrupted(async {
            wait_until_up(&gateways, UP_WITHIN).await?;
            run_protocols(&gateways, &options, &say).await
        })
    };
    if let Some((outcomes, of_cluster)) = arguments.running.measure(on_running_cluster)? {
        let provenance = Provenance { load: load_text(&options, &outcomes), ..of_cluster };
        return conclude_on_running_cluster(arguments, &options, &outcomes, &provenance, begin);
    }

    say("starting 2 sequencers (one stands by), 3 storage nodes and 2 engines as processes of this \
         machine"
        .into());
    say(BASELINES.into());
    if let Some(why) = halfmoon_rdma::why_unavailable(arguments.settings.transport.into()) {
        say(format!("no RDMA here ({why}): nodes talk over sockets"));
    }

    private::by_default();
    let state = arguments.output.join("state");
    remove(&state)?;
    let (spares, relays) = (u32::from(arguments.chaos), uses_relays(arguments));
    let shape = Shape { spares, relays, ..Shape::new(2, 1) };
    let own = OwnCluster::start(&state, shape, &arguments.settings, common)?;
    let gateways = own.gateways();

    // The outer error is an interruption.
    let outcomes = run_until_interrupted(async {
        let outcomes = async {
            wait_until_up(&gateways, UP_WITHIN).await?;
            say(format!("the cluster is up after {:.2} s", begin.elapsed().as_secs_f64()));
            run_protocols(&gateways, &options, &say).await
        };
        Ok(outcomes.await)
    });

    let OwnCluster { layout, supervisor, .. } = own;
    let cluster = supervisor.cluster();
    supervisor.stop();
    // The traffic is read after the stop, because nodes write their last figures when they end.
    let traffic = cluster.lane_traffic();

    if outcomes.is_err() {
        remove(&state)?;
    }
    let outcomes = outcomes?
        .with_context(|| format!("the logs of all nodes are in {}/*.log", state.display()))?;
    let transport = transport_text(arguments.settings.transport, relays).into();
    let provenance = Provenance {
        transport,
        carried: traffic,
        ..local_provenance(load_text(&options, &outcomes))
    };
    let page = results::write(&arguments.output, options.app.title(), &outcomes, &provenance)?;

    let disks = match arguments.chaos {
        true => Some(verify(&layout, |line| say(line.into()))?),
        false => None,
    };
    let are_disks_sound = disks.as_ref().is_none_or(|report| report.flaws == 0);
    let verdict = results::verdict(&outcomes);
    let passes = verdict.passes() && are_disks_sound;

    // The state is only kept if it helps to find a flaw.
    if verdict.is_sound() && are_disks_sound {
        remove(&state)?;
    }

    if arguments.json {
        let mut object = results::json(&outcomes, &provenance);
        object["flaws_on_disks"] = json!(disks.map(|report| report.flaws));
        print(&object.to_string());
    } else {
        print_conclusion(&outcomes, disks.as_ref(), traffic, &page.display().to_string(), begin);
    }

    Ok(exit_code(passes))
}

/// Writes the report, and prints the results of a demo on a cluster that runs already.
fn conclude_on_running_cluster(
    arguments: &Arguments,
    options: &Options,
    outcomes: &[Outcome],
    provenance: &Provenance,
    begin: Instant,
) -> anyhow::Result<ExitCode> {
    private::by_default();
    let page = results::write(&arguments.output, options.app.title(), outcomes, provenance)?;
    if arguments.json {
        print(&results::json(outcomes, provenance).to_string());
    } else {
        print_conclusion(outcomes, None, None, &page.display().to_string(), begin);
    }
    Ok(exit_code(results::verdict(outcomes).passes()))
}

/// Prints the last lines: the table, the damage without logging, the place of the report, and the verdict.
fn print_conclusion(
    outcomes: &[Outcome],
    disks: Option<&Report>,
    traffic: Option<LaneTraffic>,
    page: &str,
    begin: Instant,
) {
    let verdict = results::verdict(outcomes);
    print("");
    print(results::table(outcomes).trim_end());
    for example in outcomes
        .iter()
        .filter(|outcome| outcome.protocol.is_logged())
        .flat_map(|outcome| &outcome.findings.examples)
    {
        print(&format!("  damaged: {example}"));
    }

    results::other_faults(outcomes).iter().for_each(|line| print(line));
    if let Some(report) = disks {
        report.first_flaws.iter().for_each(|flaw| print(&format!("  FLAW on a disk: {flaw}")));
        print(&format!(
            "disks of {} storage nodes: {} records, flaws {}",
            report.replicas.len(),
            report.records,
            report.flaws
        ));
    }

    match verdict.unlogged_damage {
        Some(0) if verdict.proves_nothing() => print(
            "unlogged: NO damage was found, so these kills prove nothing; the run counts as failed",
        ),
        Some(0) => print(&format!(
            "unlogged: no damage was found; with {} kills that is chance; the full demo makes more",
            verdict.unlogged_kills
        )),
        Some(damage) => print(&format!(
            "unlogged: {damage} effects lost or doubled by the same kills: this is what logging is for"
        )),
        None => {}
    }

    traffic.into_iter().for_each(|traffic| print(&traffic.described()));
    print(&format!("report: {page} ({:.0} s)", begin.elapsed().as_secs_f64()));
    print(&format!("lost {}, doubled {}", verdict.lost, verdict.doubled));
}

/// Prints a line of progress. It goes to standard error if standard output has JSON or is a terminal.
fn print_progress(begin: Instant, json: bool, line: &str) {
    let line = format!("[{:>5.1} s] {line}", begin.elapsed().as_secs_f64());
    if json || std::io::stdout().is_terminal() {
        report::say(line);
    } else {
        print(&line);
    }
}

fn remove(directory: &Path) -> anyhow::Result<()> {
    match std::fs::remove_dir_all(directory) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot remove {}", directory.display())),
    }
}

fn options(arguments: &Arguments) -> anyhow::Result<Options> {
    let mut protocols = Vec::new();
    for name in &arguments.protocols {
        let protocol = Protocol::FIXED.into_iter().find(|protocol| protocol.name() == name);
        protocols.push(protocol.with_context(|| {
            let known = Protocol::FIXED.map(Protocol::name).join(", ");
            format!("no protocol is called {name}; there are {known}")
        })?);
    }

    if protocols.is_empty() {
        protocols.extend(Protocol::FIXED);
    }

    anyhow::ensure!(arguments.rate.is_none_or(|rate| rate > 0.0), "--rate must be above 0");
    let changes = match arguments.quick {
        true => arguments.reservations.div_ceil(10),
        false => arguments.reservations,
    };

    let program = match &arguments.program {
        Some(path) => {
            std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?.into()
        }
        None => own_binary()?,
    };

    let app = apps::ALL.into_iter().find(|app| app.name().eq_ignore_ascii_case(&arguments.app));
    Ok(Options {
        app: app.context("there is no such application")?,
        program,
        protocols,
        slices: arguments.slices,
        slice: if arguments.quick {
            Duration::from_secs(1)
        } else {
            Duration::from_secs(arguments.seconds)
        },
        rate_per_s: arguments.rate,
        clients: arguments.clients,
        changes,
        changes_per_s: 40.0,
        faults: plan(arguments),
        store: arguments.store.clone(),
    })
}

/// Whether nodes dial each other through relays, which can cut them off. Relays use TCP.
fn uses_relays(arguments: &Arguments) -> bool {
    arguments.chaos && arguments.settings.transport != Transport::Rdma
}

/// Plans the faults of the cluster under each protocol.
fn plan(arguments: &Arguments) -> Plan {
    let (quick, chaos) = (arguments.quick, arguments.chaos);
    // This many nodes are paused for a while. Later, the same number are cut off.
    let interrupted = match (chaos, quick) {
        (false, _) => Nodes::default(),
        (true, true) => Nodes { engines: 1, storage: 1, sequencers: 1 },
        (true, false) => Nodes { engines: 1, storage: 1, sequencers: 2 },
    };

    Plan {
        workers: if quick { 2 } else { 20 },
        kills: Nodes {
            engines: if quick { 1 } else { 2 },
            storage: 1,
            sequencers: if chaos && !quick { 3 } else { 1 },
        },
        stops: interrupted,
        cuts: if uses_relays(arguments) { interrupted } else { Nodes::default() },
        replacements: u32::from(chaos),
        pause: Duration::from_millis(900),
    }
}

/// Describes the transport between the nodes of this machine.
const fn transport_text(transport: Transport, through_relays: bool) -> &'static str {
    match transport {
        Transport::Auto | Transport::Tcp if through_relays => {
            "tcp, loopback, through relays that can cut nodes off"
        }
        Transport::Auto => "unix sockets",
        Transport::Tcp => "tcp, loopback",
        Transport::Rdma => "rdma, else tcp, on an adapter of this machine",
    }
}

fn load_text(options: &Options, outcomes: &[Outcome]) -> String {
    let tables = if options.store.is_some() { "; tables in PostgreSQL" } else { "" };
    format!(
        "mix at {} requests/s in slices of {} s, alternating; audited changes at {}/s{tables}",
        outcomes.first().map_or(0.0, |outcome| outcome.rate_per_s),
        options.slice.as_secs(),
        options.changes_per_s
    )
}
