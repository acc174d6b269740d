//! Whole clusters of real processes under faults. `cargo xtask` builds and runs this program, for its
//! commands `chaos`, `power`, `full`, `rdma`, `monitoring` and `hosts`.

#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "a command line tool")]

mod chaos;
mod cluster;
mod delay;
mod full;
mod gateways;
mod hosts;
mod monitoring;
mod power;
mod process;
mod rdma;
mod travel;
mod volume;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use xtask::{build, deb, run};

#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
enum Command {
    /// Run a cluster of real processes under faults drawn from a seed, and audit every effect: kills, stops,
    /// partitions, slow and full disks, wrong clocks
    Chaos(Box<chaos::Arguments>),
    /// Cut the power in the middle of writes, on devices that forget what was not flushed
    Power(power::Arguments),
    /// Fill the disks of three members until writes are refused, and make room again
    Full(full::Arguments),
    /// Run the tests of the RDMA transport over Soft-RoCE, in an emulated machine
    Rdma(rdma::Arguments),
    /// Have a Prometheus watch a small cluster, with the alerts and the dashboard of `deploy/monitoring`
    Monitoring(Program),
    /// Make a cluster on three systemd hosts with the playbooks of `deploy/`, and run the demo on it
    Hosts(hosts::Arguments),
    /// Run a layer for `cargo xtask test --all`, and write its tally into a file
    #[command(hide = true)]
    Layer {
        layer: Layer,
        file: PathBuf,
        /// The bundle for `chaos`, if this machine has Python
        bundle: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Layer {
    Chaos,
    Lasting,
    Power,
    Full,
    RdmaDemo,
    RdmaRest,
    Monitoring,
    Hosts,
    Snapshots,
    Disasters,
    Planned,
    Variants,
}

#[derive(Default, clap::Args)]
struct Program {
    /// Test this program instead of an optimized build of the workspace
    #[arg(long)]
    halfmoon: Option<PathBuf>,
}

impl Program {
    /// The path of the program under test, which is built unless the user has named one.
    fn path(&self) -> anyhow::Result<PathBuf> {
        self.halfmoon.as_ref().map_or_else(build::program, |path| Ok(std::path::absolute(path)?))
    }
}

fn main() -> ExitCode {
    run::main(|| dispatch(Command::parse()))
}

/// Runs a command. Returns whether everything went well.
fn dispatch(command: Command) -> anyhow::Result<bool> {
    let tally = match command {
        Command::Chaos(arguments) => chaos::command(&arguments)?,
        Command::Power(arguments) => power::command(arguments)?,
        Command::Full(arguments) => full::command(&arguments)?,
        Command::Rdma(arguments) => rdma::command(&arguments)?,
        Command::Monitoring(program) => monitoring::command(&program)?,
        Command::Hosts(arguments) => hosts::command(&arguments)?,
        Command::Layer { layer, file, bundle } => {
            let tally = match layer {
                Layer::Chaos => chaos::short(bundle)?,
                Layer::Lasting => chaos::with_lasting_faults()?,
                Layer::Power => power::run(&Program::default(), power::LOSSES, power::KILLS)?,
                Layer::Full => full::run(&full::Arguments::default())?,
                Layer::RdmaDemo => rdma::demo()?,
                Layer::RdmaRest => rdma::all_but_demo()?,
                Layer::Monitoring => monitoring::run(&Program::default())?,
                Layer::Hosts => hosts::run_short()?,
                Layer::Snapshots => chaos::with_snapshots()?,
                Layer::Disasters => hosts::run_disasters()?,
                Layer::Planned => hosts::run_planned()?,
                Layer::Variants => hosts::run_variants()?,
            };
            std::fs::write(file, serde_json::to_vec(&tally)?)?;
            return Ok(true);
        }
    };
    Ok(tally.failed.is_empty())
}
