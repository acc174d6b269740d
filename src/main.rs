//! The `halfmoon` command: a cluster on one machine, its roles, and what users do with them.

#![forbid(unsafe_code)]

mod cli;
mod client;
mod commands;
mod config;

use std::process::ExitCode;

use halfmoon_cluster::logging;
use halfmoon_cluster::output::{check_written, complain};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // An engine runs this binary as a worker for the functions of the demo and of a benchmark, like any other
    // function binary. The engine says so in the environment.
    if is_function_binary() {
        halfmoon::serve(halfmoon_bench::app());
    }

    let result = config::parse().and_then(|(cli, origins)| {
        logging::start(
            cli.common.verbose,
            cli.command.serves(),
            cli.common.log.as_deref(),
            cli.command.node(),
        );
        if cli.command.serves() {
            logging::detach(cli.command.node())?;
        }
        commands::run(cli, &origins).map_err(|error| origins.explain(error))
    });
    let mut code = result.inspect_err(complain).unwrap_or(ExitCode::FAILURE);
    if let Err(error) = check_written() {
        complain(&error.context("the command has run, but its output is lost"));
        code = ExitCode::FAILURE;
    }
    logging::flush();
    code
}

/// Whether an engine has started this process to run its functions, or to list them.
fn is_function_binary() -> bool {
    [halfmoon::DESCRIBE_ENV, "HALFMOON_CHANNEL_FD"]
        .iter()
        .any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()))
}
