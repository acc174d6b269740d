//! Developer commands: `cargo xtask test`, `ci`, `tidy`, `mutants`, `power`, `rdma`, `chaos`, `sim`, `cost`,
//! `monitoring`, `hosts`, `deb`.

#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command line tool")]

mod build;
mod chaos;
mod ci;
mod cluster;
mod cost;
mod deb;
mod hosts;
mod http;
mod monitoring;
mod power;
mod rdma;
mod run;
mod sim;
mod test;
mod tidy;
mod volume;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::run::Tally;

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Developer commands of Halfmoon")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run every test that this machine can run; name what is skipped, and why
    Test(test::Arguments),
    /// Run everything that must pass before a change lands: format, lints, tidy, documentation, tests,
    /// mutants
    Ci(ci::Arguments),
    /// Check what no compiler checks: dependencies, purity, unsafe code, limits, licences, texts
    Tidy,
    /// Plant every known bug in the protocols; the exhaustive tests must find each
    Mutants,
    /// Simulate a whole cluster, once per seed, with faults of all kinds and checks at every step
    Sim(sim::Arguments),
    /// Run a cluster of real processes under faults drawn from a seed, and audit every effect: kills, stops,
    /// partitions, slow and full disks, wrong clocks
    Chaos(Box<chaos::Arguments>),
    /// Cut the power in the middle of writes, on devices that forget what was not flushed
    Power(power::Arguments),
    /// Run the tests of the RDMA transport over Soft-RoCE, in an emulated machine
    Rdma(rdma::Arguments),
    /// Count the instructions of an append, a read, a message and a call, and compare them with the known
    /// ones
    Cost(cost::Arguments),
    /// Have a Prometheus watch a small cluster, with the alerts and the dashboard of `deploy/monitoring`
    Monitoring,
    /// Make a cluster on three systemd hosts with the playbooks of `deploy/`, and run the demo on it
    Hosts(hosts::Arguments),
    /// Make packages for Debian, and an archive for other systems
    Deb(deb::Arguments),
}

fn main() -> ExitCode {
    let result = std::env::set_current_dir(run::root())
        .map_err(anyhow::Error::from)
        .and_then(|()| dispatch(Arguments::parse().command));
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs a command. Returns whether everything went well.
fn dispatch(command: Command) -> anyhow::Result<bool> {
    let tally = match command {
        Command::Test(arguments) => {
            let tally = test::run(&arguments)?;
            tally.print_details();
            println!("{tally}");
            tally
        }
        Command::Ci(arguments) => return ci::run(&arguments),
        Command::Tidy => tidy::run()?,
        Command::Mutants => return ci::mutants(),
        Command::Sim(arguments) => return sim::run(&arguments),
        Command::Chaos(arguments) => chaos::command(&arguments)?,
        Command::Power(arguments) => power::command(arguments)?,
        Command::Rdma(arguments) => rdma::command(&arguments)?,
        Command::Cost(arguments) => cost::command(&arguments)?,
        Command::Monitoring => monitoring::command()?,
        Command::Hosts(arguments) => hosts::command(&arguments)?,
        Command::Deb(arguments) => return deb::command(&arguments),
    };
    Ok(tally.failed.is_empty())
}

impl std::fmt::Display for Tally {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { passed, failed, skipped, .. } = self;
        write!(f, "{passed} passed, {} failed, {} skipped", failed.len(), skipped.len())
    }
}
