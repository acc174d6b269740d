//! Developer commands: `cargo xtask test`, `ci`, `due`, `tidy`, `mutants`, `power`, `rdma`, `chaos`, `sim`,
//! `cost`, `compare`, `full`, `monitoring`, `hosts`, `mongodb`, `python`, `docs`, `deb`, `wheels`,
//! `bindings`.
//!
//! The tests of whole clusters are in `tests/faults`. They use the public modules here.

#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command line tool")]

mod bindings;
pub mod build;
mod c;
mod ci;
mod cluster;
mod compare;
mod cost;
pub mod deb;
mod faults;
mod git;
pub mod hosts;
mod ledger;
mod mongodb;
mod notices;
mod page;
mod pgo;
pub mod python;
mod release;
pub mod run;
mod sim;
mod site;
mod stages;
pub mod test;
mod tidy;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Developer commands of Halfmoon")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the quick tests, or with --all every test that this machine can run; name what is skipped, and why
    Test(test::Arguments),
    /// Run everything that must pass before a change lands: format, tidy, lints, tests and faults
    Ci(ci::Arguments),
    /// List the stages of the ledger that are due, and fail if there is one; `ci --due` runs them
    Due,
    /// Check what no compiler checks: dependencies, purity, unsafe code, limits, licences, texts
    Tidy,
    /// Plant every known bug in the protocols; the exhaustive tests must find each
    Mutants,
    /// Simulate a whole cluster, once per seed, with faults of all kinds and checks at every step
    Sim(sim::Arguments),
    /// Run a cluster of real processes under faults drawn from a seed, and audit every effect: kills, stops,
    /// partitions, slow and full disks, wrong clocks
    Chaos(faults::Arguments),
    /// Cut the power in the middle of writes, on devices that forget what was not flushed
    Power(faults::Arguments),
    /// Run the tests of the RDMA transport over Soft-RoCE, in an emulated machine
    Rdma(faults::Arguments),
    /// Count the instructions of an append, a read, a message and a call, and compare them with the known
    /// ones
    Cost(cost::Arguments),
    /// Tell whether one build is faster than another: latency, rate and processor time, with intervals
    Compare(compare::Arguments),
    /// Fill the disks of three members until writes are refused, and make room again
    Full(faults::Arguments),
    /// Have a Prometheus watch a small cluster, with the alerts and the dashboard of `deploy/monitoring`
    Monitoring(faults::Arguments),
    /// Make a cluster on three systemd hosts with the playbooks of `deploy/`, and run the demo on it
    Hosts(faults::Arguments),
    /// Build and test the feature `mongodb`: real shards, kills, and a million objects
    Mongodb,
    /// Build, lint and test the Python SDK
    Python,
    /// Make a site of the documentation, with search and the references of the SDKs
    Docs,
    /// Make packages for Debian, and an archive for other systems
    Deb(deb::Arguments),
    /// Make the wheels of the Python SDK and of the command
    Wheels(python::Arguments),
    /// Make the bindings of libibverbs again, which are in the repository
    Bindings,
    /// Run one stage for `test` or `ci`
    #[command(hide = true)]
    Stage(stages::process::Arguments),
}

/// Runs the command on the command line.
pub fn main() -> ExitCode {
    run::main(|| dispatch(Arguments::parse().command))
}

/// Runs a command. Returns whether everything went well.
fn dispatch(command: Command) -> anyhow::Result<bool> {
    let tally = match command {
        Command::Test(arguments) => return test::command(&arguments),
        Command::Ci(arguments) => return ci::run(&arguments),
        Command::Due => return Ok(ledger::print_due()?.is_empty()),
        Command::Stage(arguments) => return stages::process::command(&arguments).map(|()| true),
        Command::Bindings => bindings::command()?,
        Command::Tidy => tidy::run()?,
        Command::Python => {
            let tally = python::run()?;
            tally.print_details();
            tally
        }
        Command::Mongodb => {
            let tally = mongodb::run()?;
            tally.print_details();
            tally
        }
        Command::Docs => return site::command(),
        Command::Mutants => return ci::mutants(),
        Command::Sim(arguments) => return sim::run(&arguments),
        Command::Chaos(arguments) => return faults::command("chaos", &arguments),
        Command::Power(arguments) => return faults::command("power", &arguments),
        Command::Rdma(arguments) => return faults::command("rdma", &arguments),
        Command::Cost(arguments) => {
            let tally = cost::command(&arguments)?;
            tally.print_details();
            tally
        }
        Command::Compare(arguments) => return compare::run(&arguments),
        Command::Full(arguments) => return faults::command("full", &arguments),
        Command::Monitoring(arguments) => return faults::command("monitoring", &arguments),
        Command::Hosts(arguments) => return faults::command("hosts", &arguments),
        Command::Deb(arguments) => return deb::command(&arguments),
        Command::Wheels(arguments) => return python::wheels(&arguments).map(|()| true),
    };
    Ok(tally.failed.is_empty())
}
