//! Runs the program of `tests/faults`. It links the product, which `xtask` does not, so that `xtask` is quick
//! to build.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use anyhow::Context as _;

use crate::build;
use crate::run::{Tally, announce, outside_package};

#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Arguments {
    /// The options of the command, which its `--help` lists
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<OsString>,
}

/// Replaces this process by one that runs the command. Returns only if that fails.
pub(crate) fn command(name: &str, arguments: &Arguments) -> anyhow::Result<bool> {
    let error = outside_package(build::faults()?).arg(name).args(&arguments.options).exec();
    Err(error).with_context(|| format!("cannot run {name}"))
}

/// Runs commands one after the other, and adds up their results.
pub(crate) fn tally<'a>(commands: impl Iterator<Item = Vec<&'a str>>) -> anyhow::Result<Tally> {
    let (program, mut tally) = (build::faults()?, Tally::default());
    for words in commands {
        let (file, mut command) = (Tally::new_file()?, outside_package(&program));
        announce(command.args(&words));
        let status = command.arg("--tally").arg(&file).stdin(Stdio::null()).status()?;
        tally.add(match Tally::take(&file) {
            Ok(results) => results,
            Err(_) => Tally::failure(format!("{}: it has ended with {status}", words.join(" "))),
        });
    }
    Ok(tally)
}

/// Upgrades a cluster of the last release under each workload of `chaos`.
pub(crate) fn upgrade() -> anyhow::Result<Tally> {
    let from = format!("--upgrade-from={}", build::last_release()?.display());
    tally([vec!["chaos", &from], vec!["chaos", "--programs", &from]].into_iter())
}
