//! `halfmoon restore`: creates a new cluster from a backup.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use halfmoon_backup::restore::{NewCluster, Unfinished, restore};
use halfmoon_backup::{BackupError, Manifest};
use halfmoon_cluster::{Layout, private};
use halfmoon_meta::{ClusterError, pause};
use halfmoon_wire::NodeId;

use crate::cli::{Restore, Wake};
use crate::commands::backup::{ProgressLines, as_json, describe, open};
use crate::commands::node::open_metadata;
use crate::commands::print;

/// What one run of the command does.
struct Plan {
    /// The address of the new cluster's metadata store.
    meta: String,
    /// The storage nodes whose directories are filled.
    directories: Vec<(NodeId, PathBuf)>,
    /// The next step for the user.
    next_step: String,
}

pub(crate) fn run(options: &Restore) -> anyhow::Result<ExitCode> {
    private::by_default();
    let backup = open(&options.source)?.newest()?;
    let (manifest, place) = (&backup.manifest, backup.place());
    let members = members(options, manifest)?;
    let Plan { meta, directories, next_step } = plan(options, &members)?;

    let mut lines = ProgressLines::new(!options.json);
    lines.print(&format!("{place}: {}", describe(manifest)));
    let store = halfmoon_meta::open(&meta)?;
    let total = manifest.bytes();
    let NewCluster { info, has_filled_any, unfinished } =
        restore(&backup, &*store, &members, &directories, options.paused, |bytes| {
            lines.progress("restored", bytes, total)
        })
        .map_err(|error| explain(error, options))?;

    let is_paused = pause::is_paused(&*store)?;
    let id = format!("{:032x}", info.id());
    if options.json {
        let mut result = as_json(manifest, &place);
        result["restored"] = id.into();
        result["filled"] = has_filled_any.into();
        result["paused"] = is_paused.into();
        if let Some(Unfinished { calls, schedules }) = unfinished {
            result["unfinished_calls"] = calls.into();
            result["schedules"] = schedules.into();
        }
        print(&result.to_string());
    } else {
        if let Some(Unfinished { calls, schedules }) =
            unfinished.filter(|it| *it != Unfinished::default())
        {
            let when = if is_paused { "after `halfmoon wake on`" } else { "once the cluster runs" };
            print(&format!("unfinished calls: {calls}, schedules: {schedules}. They go on {when}"));
        }
        if is_paused {
            print(&format!("the cluster is paused until {}", wake_command(options)));
        }
        print(&format!("the new cluster is {id}; next: {next_step}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Names the directory of this machine's cluster, if that is in the way.
fn explain(error: BackupError, options: &Restore) -> anyhow::Error {
    match (&error, options.node, Layout::new(options.data_dir.clone())) {
        (BackupError::Meta(ClusterError::Exists { found }), None, Ok(layout)) => anyhow::anyhow!(
            "{} already holds cluster {found:032x}; name an empty directory with --data-dir",
            layout.root().display()
        ),
        _ => error.into(),
    }
}

/// The command that ends the pause. The address of the metadata is left out, because it may have a password.
fn wake_command(options: &Restore) -> String {
    match (options.node, &options.data_dir) {
        (Some(_), _) => "`halfmoon wake on`, with the same --meta".to_owned(),
        (None, Some(directory)) => format!("`halfmoon wake on --data-dir {}`", directory.display()),
        (None, None) => "`halfmoon wake on`".to_owned(),
    }
}

/// `halfmoon wake on`: ends the pause of a restored cluster.
pub(crate) fn wake(Wake::On(cluster): &Wake) -> anyhow::Result<ExitCode> {
    let meta = open_metadata(cluster)?;
    halfmoon_meta::cluster::read(&*meta)?;
    print(if pause::end(&*meta)? {
        "calls and schedules go on"
    } else {
        "the cluster is not paused"
    });
    Ok(ExitCode::SUCCESS)
}

/// The storage nodes of the new cluster: those that the user names, or as many as the old cluster had.
fn members(options: &Restore, manifest: &Manifest) -> anyhow::Result<Vec<NodeId>> {
    if !options.members.is_empty() {
        return Ok(options.members.iter().copied().map(NodeId).collect());
    }
    let last = u32::try_from(manifest.members).context("the backup names too many members")?;
    Ok((1..=last).map(NodeId).collect())
}

/// Plans to fill the directory of the storage node that `--node` names. Without `--node`, plans to fill those
/// of all storage nodes, for a cluster on this machine.
fn plan(options: &Restore, members: &[NodeId]) -> anyhow::Result<Plan> {
    if let Some(node) = options.node {
        let directory =
            options.data_dir.clone().context("name the node's data directory with --data-dir")?;
        let meta = options.meta.clone().context("name the metadata store with --meta")?;
        let next_step = format!("start storage node {node} as before");
        return Ok(Plan { meta, directories: vec![(NodeId(node), directory)], next_step });
    }

    anyhow::ensure!(
        options.meta.is_none(),
        "--meta is for nodes on several machines: name the storage node of this machine with --node"
    );
    let layout = Layout::new(options.data_dir.clone())?;
    let directories = members.iter().map(|node| (*node, layout.node("storage", *node))).collect();
    let next_step = format!("`halfmoon dev --data-dir {}`", layout.root().display());
    Ok(Plan { meta: layout.meta()?, directories, next_step })
}
