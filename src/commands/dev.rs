//! `halfmoon dev`: runs a whole cluster on this machine, and keeps a program deployed in it.

mod cargo;
mod cmake;
mod dependencies;
mod follow;
mod reload;
mod watch;

use std::process::ExitCode;
use std::sync::Arc;
use std::thread::Builder;
use std::time::{Duration, Instant};

use halfmoon_cluster::output::quorum_text;
use halfmoon_cluster::supervisor::Options;
use halfmoon_cluster::{
    Cluster, EnginePorts, Gateways, InProcess, Layout, Supervisor, notify, secrets_key, stop,
    wait_until_up,
};
use halfmoon_meta::cluster;

use self::reload::Program;
use crate::cli::{Common, Dev, Target};
use crate::commands::{print, python};
use crate::config::{Origin, Origins};

/// How long the cluster may take to come up before `dev` says where to look for the reason.
const STARTUP_TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) fn run(options: &Dev, common: Common, origins: &Origins) -> anyhow::Result<ExitCode> {
    let begin = Instant::now();
    let layout = Layout::new(options.cluster.data_dir.clone())?;
    let find = |path| Program::find(path, &options.env, layout.root());
    let program = options.program.as_deref().map(find).transpose()?;
    let meta = own_meta(options, &layout, origins)?;
    let opened = layout.open_or_create(options.cluster.durability.into(), meta)?;
    let ports = EnginePorts::new(options.port, options.cluster.engines)?;
    ports.check()?;

    let mut settings = options.cluster.settings.clone();
    let key_file =
        settings.secrets_key.map_or_else(|| secrets_key::in_directory(layout.root()), Ok)?;
    secrets_key::read(&key_file)?;
    settings.secrets_key = Some(key_file);
    settings.runtimes.0.extend(python::runtime_of(None));

    let nodes = Options {
        ports,
        standbys: options.cluster.standbys,
        spares: options.cluster.spares,
        settings,
        common,
        relays: false,
        log_files: false,
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if options.in_process {
        let roles = InProcess::start(&layout, opened, &nodes)?;
        runtime.block_on(serve(begin, roles.cluster(), &layout, options, program))?;
        roles.stop()?;
    } else {
        let supervisor = Supervisor::start(layout.clone(), opened, nodes)?;
        runtime.block_on(serve(begin, supervisor.cluster(), &layout, options, program))?;
        supervisor.stop();
    }

    print("stopped");
    Ok(ExitCode::SUCCESS)
}

/// The setting `meta`, unless it is about another cluster. A variable or the file may name the cluster that
/// commands talk to. That is so if they name its engines, too, or if the directory has a cluster elsewhere.
fn own_meta<'a>(
    options: &'a Dev,
    layout: &Layout,
    origins: &Origins,
) -> anyhow::Result<Option<&'a str>> {
    let Some(meta) = options.cluster.meta.as_deref() else { return Ok(None) };
    let is_other = if layout.has_cluster() { layout.meta()? != meta } else { origins.names_server };
    if !is_other || origins.of("meta") == Origin::Flag {
        return Ok(Some(meta));
    }

    tracing::warn!(
        "the settings name another cluster, at {}. `dev` leaves that one alone, but other commands reach it, \
         unless they get --data-dir {}",
        halfmoon_meta::printable_address(meta),
        layout.root().display()
    );
    Ok(None)
}

/// Waits until the cluster is up. That may take long, for example if a node waits for room on its disk or for
/// a port.
async fn wait_for_cluster(
    gateways: &Gateways,
    layout: &Layout,
    options: &Dev,
) -> anyhow::Result<()> {
    let mut has_warned = false;
    loop {
        match wait_until_up(gateways, STARTUP_TIMEOUT).await {
            Ok(()) => return Ok(()),
            // Roles that run as threads are not restarted.
            Err(error) if options.in_process => return Err(error),
            Err(error) if !has_warned => {
                let root = layout.root().display();
                tracing::warn!(
                    "{error:#}; `halfmoon status --data-dir {root}` says what it waits for"
                );
                has_warned = true;
            }
            Err(_) => {}
        }
    }
}

/// Prints the addresses of the cluster once it is up, and waits for the request to stop.
async fn serve(
    begin: Instant,
    cluster: Arc<dyn Cluster>,
    layout: &Layout,
    options: &Dev,
    program: Option<Program>,
) -> anyhow::Result<()> {
    let gateways = Gateways::new(cluster);
    tokio::select! {
        is_up = wait_for_cluster(&gateways, layout, options) => is_up?,
        () = stop::wait_for_sigterm_sigint_or_sighup() => return Ok(()),
    }

    let engines = gateways.cluster().engines();
    let standbys = if options.in_process { 0 } else { options.cluster.standbys };
    let founded = cluster::read(&*layout.open()?)?;
    let members = founded.members.nodes().len();
    let spares = match options.cluster.spares {
        0 => String::new(),
        spares => format!(" ({spares} spare)"),
    };

    print(&format!(
        "halfmoon is up after {:.2} s: 1 sequencer ({standbys} standing by), {members} storage \
         nodes{spares}, {engines} engines",
        begin.elapsed().as_secs_f64()
    ));
    for engine in 0..engines {
        if let Some(server) = gateways.cluster().gateway(engine) {
            print(&format!("  engine {engine}: {server}"));
        }
    }

    if let Some(why) = halfmoon_rdma::why_unavailable(options.cluster.settings.transport.into()) {
        print(&format!("  no RDMA here ({why}): nodes talk over sockets"));
    }

    // The durability is that of the founded cluster, whatever the options say now.
    let quorum = quorum_text(founded.members.nodes().len());
    let durability = match founded.durability {
        halfmoon_meta::Durability::Flush => {
            format!("flushed on {quorum} disks before it is acknowledged")
        }
        halfmoon_meta::Durability::MemoryQuorum => {
            format!("acknowledged from the memory of {quorum} nodes")
        }
    };

    print(&format!("  state: {} ({durability})", layout.root().display()));
    match program {
        Some(program) => develop(program, layout, options)?,
        None => {
            print("next: halfmoon deploy PROGRAM, then halfmoon invoke NAME '{…}'; Ctrl-C stops")
        }
    }
    notify::ready();
    stop::wait_for_sigterm_sigint_or_sighup().await;
    notify::stopping();
    Ok(())
}

/// Starts the threads that keep a program deployed, and show what its functions do.
fn develop(program: Program, layout: &Layout, options: &Dev) -> anyhow::Result<()> {
    print("next: halfmoon invoke NAME '{…}'; each saved change is deployed; Ctrl-C stops");
    let (meta, trust) = (Some(layout.meta()?), options.trust.clone());
    let target = Target { server: None, meta, data_dir: None, trust, json: false };

    let (followed, thread) = (target.clone(), |name: &str| Builder::new().name(name.to_owned()));
    thread("follow").spawn(move || follow::run(&followed))?;
    thread("reload").spawn(move || program.keep_deployed(&target))?;
    Ok(())
}
