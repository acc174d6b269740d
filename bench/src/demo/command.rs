//! `halfmoon demo`: runs an application on a cluster whose processes are killed, and counts lost and doubled
//! effects.

use std::io::{IsTerminal, Write as _};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use halfmoon_bench::apps;
use halfmoon_bench::chaos::{Nodes, Plan};
use halfmoon_bench::demo::{self, Options, Outcome, Protocol};
use halfmoon_bench::page::Provenance;
use halfmoon_bench::report;
use halfmoon_cluster::supervisor::{self, Supervisor};
use halfmoon_cluster::{EnginePorts, Gateways, LaneTraffic, Layout, private, stop, wait_until_up};
use halfmoon_verify::Report;
use serde_json::json;

use crate::cli::{Common, Demo, NodeSettings, Transport};
use crate::commands::remote::Remote;
use crate::commands::{print, verify};

/// How long the cluster may take to come up.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// How the application differs under the two protocols that serve as baselines.
const BASELINES: &str = "under boki and unlogged, which have no transactions, objects are changed one after \
    the other, and no two clients change the same ones";

pub(crate) fn run(arguments: Demo, common: Common) -> anyhow::Result<ExitCode> {
    if let Some(meta) = &arguments.cluster {
        return run_on_existing_cluster(meta, &arguments);
    }

    let options = options(&arguments)?;
    let begin = Instant::now();
    let json = arguments.json;
    let say = move |line: String| print_progress(begin, json, &line);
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
    let layout = Layout::new(Some(state.clone()))?;
    let opened = layout.open_or_create(halfmoon_meta::Durability::Flush, None)?;
    let nodes = supervisor::Options {
        ports: EnginePorts::new(0, 2)?,
        standbys: 1,
        spares: u32::from(arguments.chaos),
        // The demo replaces a lost node itself, and is the only client.
        settings: NodeSettings { replace_after_s: 0, tokens: None, ..arguments.settings.clone() },
        common,
        relays: uses_relays(&arguments),
        log_files: true,
    };

    let supervisor = Supervisor::start(layout.clone(), opened, nodes)?;
    let gateways = Arc::new(Gateways::new(supervisor.cluster()));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let binary = std::env::current_exe().context("cannot find the path of this program")?;
    let outcomes = runtime.block_on(async {
        tokio::select! {
            outcomes = async {
                wait_until_up(&gateways, STARTUP_TIMEOUT).await?;
                say(format!("the cluster is up after {:.2} s", begin.elapsed().as_secs_f64()));
                demo::run(Arc::clone(&gateways), &binary, &options, &say).await
            } => Some(outcomes),
            () = stop::wait_for_sigterm_sigint_or_sighup() => None,
        }
    });

    drop(runtime);
    let cluster = supervisor.cluster();
    supervisor.stop();
    // The traffic is read after the stop, because nodes write their last figures when they end.
    let traffic = cluster.lane_traffic();

    let Some(outcomes) = outcomes else {
        remove(&state)?;
        anyhow::bail!("interrupted");
    };

    let outcomes = outcomes
        .with_context(|| format!("the logs of all nodes are in {}/*.log", state.display()))?;
    let provenance = provenance(&options, &arguments, traffic);
    let page = report::write(&arguments.output, options.app.title(), &outcomes, &provenance)?;

    let disks = match arguments.chaos {
        true => Some(verify::cluster(&layout, |line| say(line.into()))?),
        false => None,
    };
    let are_disks_sound = disks.as_ref().is_none_or(|report| report.flaws == 0);
    let verdict = report::verdict(&outcomes);
    let passes = verdict.passes() && are_disks_sound;

    // The state is only kept if it helps to find a flaw.
    if verdict.is_sound() && are_disks_sound {
        remove(&state)?;
    }

    if arguments.json {
        let mut object = report::json(&outcomes, &provenance);
        object["flaws_on_disks"] = json!(disks.map(|report| report.flaws));
        print(&object.to_string());
    } else {
        print_conclusion(&outcomes, disks.as_ref(), traffic, &page.display().to_string(), begin);
    }

    Ok(if passes { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the demo on an existing cluster.
fn run_on_existing_cluster(meta: &str, arguments: &Demo) -> anyhow::Result<ExitCode> {
    let mut options = options(arguments)?;
    options.faults = Plan::default();
    let (begin, json) = (Instant::now(), arguments.json);
    let say = move |line: String| print_progress(begin, json, &line);

    let cluster = Remote::open(meta, arguments.trust.credentials()?)?;
    say(format!("the cluster at {meta} has the engines {}", cluster.names()));
    let durability = cluster.durability()?;
    say(BASELINES.into());

    let gateways = Arc::new(Gateways::new(Arc::new(cluster)));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let binary = std::env::current_exe()?;
    let outcomes = runtime.block_on(async {
        tokio::select! {
            outcomes = async {
                wait_until_up(&gateways, STARTUP_TIMEOUT).await?;
                demo::run(Arc::clone(&gateways), &binary, &options, &say).await
            } => outcomes,
            () = stop::wait_for_sigterm_sigint_or_sighup() => Err(anyhow::anyhow!("interrupted")),
        }
    })?;

    let provenance = Provenance {
        host: "the cluster's own, not known here".into(),
        transport: "as its nodes are set".into(),
        durability,
        ..provenance(&options, arguments, None)
    };

    private::by_default();
    std::fs::create_dir_all(&arguments.output)?;
    let page = report::write(&arguments.output, options.app.title(), &outcomes, &provenance)?;
    if json {
        print(&report::json(&outcomes, &provenance).to_string());
    } else {
        print_conclusion(&outcomes, None, None, &page.display().to_string(), begin);
    }

    let passes = report::verdict(&outcomes).passes();
    Ok(if passes { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints the last lines: the table, the damage without logging, the place of the report, and the verdict.
fn print_conclusion(
    outcomes: &[Outcome],
    disks: Option<&Report>,
    traffic: Option<LaneTraffic>,
    page: &str,
    begin: Instant,
) {
    let verdict = report::verdict(outcomes);
    print("");
    print(report::table(outcomes).trim_end());
    for example in outcomes
        .iter()
        .filter(|outcome| outcome.protocol.is_logged())
        .flat_map(|outcome| &outcome.findings.examples)
    {
        print(&format!("  damaged: {example}"));
    }

    report::other_faults(outcomes).iter().for_each(|line| print(line));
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
        writeln!(std::io::stderr(), "{line}").ok();
    } else {
        print(&line);
    }
}

fn remove(directory: &std::path::Path) -> anyhow::Result<()> {
    match std::fs::remove_dir_all(directory) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot remove {}", directory.display())),
    }
}

fn options(arguments: &Demo) -> anyhow::Result<Options> {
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

    anyhow::ensure!(arguments.rate > 0.0, "--rate must be above 0");
    let changes = match arguments.quick {
        true => arguments.reservations.div_ceil(10),
        false => arguments.reservations,
    };

    let app = apps::ALL.into_iter().find(|app| app.name().eq_ignore_ascii_case(&arguments.app));
    Ok(Options {
        app: app.context("there is no such application")?,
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
    })
}

/// Whether nodes dial each other through relays, which can cut them off. Relays use TCP.
fn uses_relays(arguments: &Demo) -> bool {
    arguments.chaos && arguments.settings.transport != Transport::Rdma
}

/// Plans the faults of the cluster under each protocol.
fn plan(arguments: &Demo) -> Plan {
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

/// Describes this program for a report.
pub(crate) fn version() -> String {
    format!("halfmoon {}", env!("CARGO_PKG_VERSION"))
}

/// Describes this machine for a report.
pub(crate) fn machine() -> String {
    let cpus = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    format!("Linux {} with {cpus} processors", kernel.trim())
}

fn provenance(options: &Options, arguments: &Demo, traffic: Option<LaneTraffic>) -> Provenance {
    Provenance {
        version: version(),
        host: format!("{}, all roles on it", machine()),
        transport: transport_text(arguments.settings.transport, uses_relays(arguments)).into(),
        carried: traffic,
        durability: "flush: two of three before an acknowledgement".into(),
        load: format!(
            "mix at {} requests/s in slices of {} s, alternating; audited changes at {}/s",
            options.rate_per_s,
            options.slice.as_secs(),
            options.changes_per_s
        ),
    }
}
