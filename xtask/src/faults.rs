//! Runs the program of `tests/faults`. It links the product, which `xtask` does not, so that `xtask` is quick
//! to build.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt as _;

use anyhow::Context as _;

use crate::run::{Tally, outside_package, target};
use crate::{build, python};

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

/// Runs a layer as one of many tests.
pub(crate) fn layer(name: &str) -> anyhow::Result<Tally> {
    let file = target().join(format!("tally-{name}-{}", std::process::id()));
    // This process packs the bundle, because its other threads use the same installation of the SDK.
    let bundle = if name == "chaos" { python::orders()? } else { None };
    let mut command = outside_package(build::faults()?);
    let status = command.args(["layer", name]).arg(&file).args(bundle).status()?;
    anyhow::ensure!(status.success(), "{name} ended with {status}");

    let tally = serde_json::from_slice(&fs::read(&file)?)?;
    fs::remove_file(file)?;
    Ok(tally)
}
