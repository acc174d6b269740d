//! `halfmoon bench fill`, for `cargo xtask compare`: gives a stopped cluster the results of a busy day.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use halfmoon_cluster::Layout;

use crate::report::say;

/// So many of the results expire in a second.
const EXPIRING_PER_S: u64 = 5000;

/// The options of the command.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The number of results. They are copies of one that the cluster has, under other ids.
    #[arg(value_parser = clap::value_parser!(u64).range(1..=10_000_000_000))]
    results: u64,

    /// Data directory of the cluster.
    #[arg(long)]
    data_dir: PathBuf,
}

pub(crate) fn run(Arguments { results, data_dir }: &Arguments) -> anyhow::Result<ExitCode> {
    let first = SystemTime::UNIX_EPOCH.elapsed()?;
    let last = first + Duration::from_secs(results.div_ceil(EXPIRING_PER_S));
    let expiries_ns = first.as_nanos().try_into()?..last.as_nanos().try_into()?;

    for member in Layout::new(Some(data_dir.clone()))?.storage_directories()?.0 {
        let bytes = halfmoon_storage::fill_with_results(&member, *results, &expiries_ns)?;
        let name = member.display();
        let bytes = bytes.with_context(|| format!("{name} has no short result of a keyed call"))?;
        say(format!("{name}: {results} results of {} bytes each", bytes / results));
    }
    Ok(ExitCode::SUCCESS)
}
