//! `halfmoon backup`: copies a running cluster.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_backup::save::{Progress, save};
use halfmoon_backup::{Forecast, Manifest, Target, check, utc};
use halfmoon_cluster::output::complain;
use halfmoon_cluster::private;
use serde_json::json;

use crate::cli;
use crate::commands::{node, print};

/// How often a command prints its progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

pub(crate) fn run(options: &cli::Backup) -> anyhow::Result<ExitCode> {
    private::by_default();
    let target = open(&options.target)?;
    let mut lines = ProgressLines::new(!options.json);
    let backup = if options.check {
        let backup = target.newest_of_any_cluster()?;
        let total = backup.manifest.bytes();
        check::check(&backup, |bytes| lines.progress("read", bytes, total))?;
        backup
    } else {
        let meta = node::open_metadata(&options.cluster)?;
        let mut total = 0;
        save(&*meta, &target, u64::from(options.mib_per_s) << 20, |progress| match progress {
            Progress::Cut { position, state_bytes } => {
                total = state_bytes;
                lines.print(&format!("the backup ends at position {position}"))
            }
            Progress::Log(bytes) => lines.progress("log", bytes, 0),
            Progress::State(bytes) => lines.progress("state", bytes, total),
        })?
    };

    let (manifest, place) = (&backup.manifest, backup.place());
    if options.json {
        print(&as_json(manifest, &place).to_string());
    } else {
        let what = if options.check { "is sound" } else { "is whole" };
        print(&format!("{place} {what}: {}", describe(manifest)));
    }

    if let Some(keep) = options.keep {
        let deleted = target.prune(&backup, keep as usize);
        for place in deleted.context("the backup is whole, but old ones are not all deleted")? {
            lines.print(&format!("{place} is deleted"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens a place for backups. Its warnings go to standard error.
pub(crate) fn open(address: &str) -> anyhow::Result<Target> {
    Ok(Target::open(address)?.with_warnings(|line| complain(&anyhow::anyhow!("{line}"))))
}

/// Describes a backup as JSON. `place` says where the backup is.
pub(crate) fn as_json(manifest: &Manifest, place: &str) -> serde_json::Value {
    json!({
        "backup": place,
        "cluster": manifest.cluster,
        "position": manifest.cut,
        "time": utc(manifest.cut_ns),
        "time_ns": manifest.cut_ns,
        "bytes": manifest.bytes(),
    })
}

/// Describes a backup for people.
pub(crate) fn describe(manifest: &Manifest) -> String {
    let Manifest { cluster, cut, cut_ns, .. } = manifest;
    format!(
        "cluster {cluster} up to position {cut}, {}, {}",
        utc(*cut_ns),
        node::bytes(manifest.bytes())
    )
}

/// Prints the progress of a command, unless it prints JSON.
pub(crate) struct ProgressLines {
    is_enabled: bool,
    /// When the last line of [`Self::progress`] was printed.
    printed_at: Option<Instant>,
    forecast: Forecast,
}

impl ProgressLines {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, printed_at: None, forecast: Forecast::default() }
    }

    pub(crate) fn print(&self, line: &str) {
        if self.is_enabled {
            print(line);
        }
    }

    /// Prints how many bytes are done, at most once a second. `total` is 0 if it is not known.
    pub(crate) fn progress(&mut self, what: &str, bytes: u64, total: u64) {
        if self.printed_at.is_none_or(|at| at.elapsed() >= PROGRESS_EVERY) {
            let now = *self.printed_at.insert(Instant::now());
            let left = (total > 0).then(|| self.forecast.describe(bytes, total, now));
            self.print(&format!("{what}: {}{}", node::bytes(bytes), left.unwrap_or_default()));
        }
    }
}
