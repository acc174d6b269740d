//! `halfmoon backup` and `halfmoon restore` on the command line.

use std::path::PathBuf;

use clap::Args;
use halfmoon_cluster::paths;

use crate::cli::MetaTarget;

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// Where backups are kept: a directory, or `s3://BUCKET/PREFIX`. Each backup gets a directory of its own
    /// there. The usual variables give access to a bucket: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`,
    /// `AWS_REGION`, and `AWS_ENDPOINT_URL` for stores other than Amazon's.
    pub(crate) target: String,

    #[command(flatten)]
    pub(crate) cluster: MetaTarget,

    /// Check a backup instead of making one. TARGET names one backup, or a place whose newest backup is
    /// checked.
    #[arg(long)]
    pub(crate) check: bool,

    /// Once the backup is whole, delete the oldest backups of the cluster in TARGET, so that this many are
    /// left. A backup that was renamed does not count, and stays.
    #[arg(long, value_name = "COUNT", conflicts_with = "check",
        value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keep: Option<u32>,

    /// The most MiB per second to read from the cluster.
    #[arg(long, default_value_t = 64, value_name = "MIB",
        value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) mib_per_s: u32,

    /// Print one JSON object at the end, instead of progress messages.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The directory of one backup, or the place where backups are kept. In that case, the newest one is
    /// restored.
    pub(crate) source: String,

    /// The storage node whose data directory is filled. Without it, all nodes are on this machine, and
    /// `halfmoon dev` runs them.
    #[arg(long, env = "HALFMOON_NODE", requires = "meta")]
    pub(crate) node: Option<u32>,

    /// With --node, the data directory of that node. Without it, that of the cluster [default:
    /// $XDG_DATA_HOME/halfmoon/dev].
    #[arg(long, env = "HALFMOON_DATA_DIR", value_parser = paths::path())]
    pub(crate) data_dir: Option<PathBuf>,

    /// With --node, where the metadata of the new cluster will be: `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]`,
    /// or a directory that all nodes share.
    #[arg(long, env = "HALFMOON_META", hide_env_values = true, value_parser = paths::meta())]
    pub(crate) meta: Option<String>,

    /// The numbers of the storage nodes that hold the log [default: 1, 2, …, as many as the old cluster had].
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    pub(crate) members: Vec<u32>,

    /// Pause the cluster even if the backup has no unfinished calls and no schedules.
    #[arg(long)]
    pub(crate) paused: bool,

    /// Print one JSON object at the end, instead of progress messages.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    #[command(flatten)]
    pub(crate) cluster: MetaTarget,

    /// If too few sound members are left, found a new cluster on the one with the newest log.
    #[arg(long)]
    pub(crate) accept_loss: bool,

    /// Leave unfinished calls, sleeping calls and schedules alone until `halfmoon wake on`.
    #[arg(long)]
    pub(crate) paused: bool,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Wake {
    /// End the pause. Engines notice that within a second.
    On(MetaTarget),
}
