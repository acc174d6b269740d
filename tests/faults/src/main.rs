//! Whole clusters of real processes under faults. `cargo xtask` builds and runs this program, for its
//! commands `chaos`, `power`, `full`, `rdma`, `monitoring` and `hosts`.

#![forbid(unsafe_code)]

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

use clap::{Parser, Subcommand};
use xtask::{build, deb, run};

#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Write the results into this file, for a stage of `cargo xtask ci`
    #[arg(long, global = true, hide = true)]
    tally: Option<PathBuf>,
}

#[derive(Subcommand)]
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
    /// Run the demo over Soft-RoCE
    #[command(hide = true)]
    RdmaDemo,
    /// Run what `rdma` runs besides that
    #[command(hide = true)]
    RdmaRest,
}

#[derive(clap::Args)]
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
    run::main(|| dispatch(Arguments::parse()))
}

/// Runs a command. Returns whether everything went well.
fn dispatch(Arguments { command, tally: file }: Arguments) -> anyhow::Result<bool> {
    let tally = match command {
        Command::Chaos(arguments) => chaos::command(&arguments)?,
        Command::Power(arguments) => power::command(arguments)?,
        Command::Full(arguments) => full::command(&arguments)?,
        Command::Rdma(arguments) => rdma::command(&arguments)?,
        Command::Monitoring(program) => monitoring::command(&program)?,
        Command::Hosts(arguments) => hosts::command(&arguments)?,
        Command::RdmaDemo => rdma::demo()?,
        Command::RdmaRest => rdma::all_but_demo()?,
    };
    if let Some(file) = file {
        std::fs::write(file, serde_json::to_vec(&tally)?)?;
    }
    Ok(tally.failed.is_empty())
}
