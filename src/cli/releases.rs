//! The options of the commands that make a project, and that deploy and remove its functions.

use std::path::PathBuf;

use clap::Args;
use halfmoon_cluster::paths;

use super::Target;

#[derive(Debug, Args)]
pub(crate) struct New {
    /// The directory to make. Its name is that of the program.
    #[arg(value_parser = paths::path())]
    pub(crate) directory: PathBuf,

    /// Write the functions in Python, and not in Rust.
    #[arg(long, conflicts_with = "sdk")]
    pub(crate) python: bool,

    /// Write them in C, and build them with CMake.
    #[arg(long, conflicts_with_all = ["sdk", "python"])]
    pub(crate) c: bool,

    /// Write them in C++, and build them with CMake.
    #[arg(long, conflicts_with_all = ["sdk", "python", "c"])]
    pub(crate) cpp: bool,

    /// A git URL of Halfmoon, a clone, or another project whose copy of the SDK this one shares [default: the
    /// project or its workspace gets a copy].
    #[arg(long, value_parser = paths::path())]
    pub(crate) sdk: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Deploy {
    /// The native executable, linked with the SDK. Or a file of Python, a directory with pyproject.toml, or a
    /// bundle.
    pub(crate) binary: PathBuf,

    /// The interpreter that packs the bundle. Engines need the same version [default: the active one].
    #[arg(long, value_name = "PROGRAM", value_parser = paths::path())]
    pub(crate) python: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) target: Target,

    /// Functions are called as NAMESPACE.function, and tables belong to the namespace.
    #[arg(long)]
    pub(crate) namespace: Option<String>,

    /// Protocol of every table that does not choose its own: auto, halfmoon-read, halfmoon-write,
    /// boki or unlogged. With any of them, a write of a table that is not transactional no longer checks
    /// that its object is still as the call has read it.
    #[arg(long)]
    pub(crate) protocol: Option<String>,

    /// Deploy tables that are declared transactional as plain ones. This is for boki and unlogged, which have
    /// no transactions. A function that begins a transaction on such a table is refused.
    #[arg(long)]
    pub(crate) without_transactions: bool,

    /// Remove the functions that earlier versions of this program had, and this one lacks.
    #[arg(long)]
    pub(crate) prune: bool,

    /// Let those functions stay, with their old code and their schedules.
    #[arg(long, conflicts_with = "prune")]
    pub(crate) keep: bool,

    /// Replace functions also if they seem to belong to another program.
    #[arg(long)]
    pub(crate) replace: bool,

    /// Deploy nothing. Replay a sample of the waiting and parked calls on the program, and say which could
    /// move to it. The exit code is 1 if any could not.
    #[arg(long)]
    pub(crate) check: bool,

    /// An environment variable for the workers of this deployment; may be repeated. It is not encrypted, so
    /// use `halfmoon secret` for keys.
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) env: Vec<String>,

    /// Go on without those variables of the replaced version that --env does not name.
    #[arg(long)]
    pub(crate) forget_env: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rollback {
    /// The version, as `halfmoon versions` lists it [default: the one that the namespace's latest deployment
    /// has replaced].
    #[arg(id = "to", value_name = "VERSION")]
    pub(crate) version: Option<String>,

    #[command(flatten)]
    pub(crate) target: Target,

    /// The namespace of the functions.
    #[arg(long, default_value = "default")]
    pub(crate) namespace: String,
}

#[derive(Debug, Args)]
pub(crate) struct Undeploy {
    /// The functions, as `halfmoon functions` lists them.
    #[arg(required = true, value_name = "FUNCTION")]
    pub(crate) functions: Vec<String>,

    #[command(flatten)]
    pub(crate) target: Target,
}
