//! `halfmoon node` on the command line.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use halfmoon_cluster::paths;

use super::{Target, Trust};

#[derive(Debug, Subcommand)]
pub(crate) enum Node {
    /// List every node: storage nodes, sequencers, engines.
    ///
    /// STATE is `up`; `down` (it does not answer within 2 s); `copying` (a new member that is still copying
    /// the state); `spare` (ready to become a member); `leaving` (replaced, but recoveries or the new member
    /// may still need it: leave it running); `left` (replaced or removed, and its data is no longer needed).
    /// LOG END is the last position of the log that the node has. WATERMARK is the position up to which it
    /// has flushed the epoch's log.
    ///
    /// With --server, an engine makes the list, which needs a token with the right `read`. If `server` is
    /// only a setting, and no engine makes the list, the command reads the metadata itself.
    List(Target),
    /// Make a spare storage node a further member.
    ///
    /// Five members survive the loss of two, and three that of one. Members are added one at a time. NEW has
    /// to run already, as for `halfmoon node replace`, whose exit codes this command has. It waits until NEW
    /// has copied the state. Calls go on meanwhile.
    Add(NodeAdd),
    /// Go on with one member fewer.
    ///
    /// Members are removed one at a time. The command waits until the others have everything that OLD had,
    /// and until the next one can be removed. Then stop OLD, which never becomes a member again. The exit
    /// codes are those of `halfmoon node replace`.
    Remove(NodeRemove),
    /// Put a new storage node in the place of another.
    ///
    /// NEW has to run already, with an empty data directory, under a number that no storage node of
    /// this cluster has had:
    ///
    ///     halfmoon run --role storage --node 4 --data-dir DIR --meta META --listen ADDRESS:PORT
    ///     halfmoon node replace 2 4
    ///
    /// ADDRESS is an address of NEW's machine that all other nodes reach. On one machine, --listen is not
    /// needed. `halfmoon dev --spares 1` also starts such a node.
    ///
    /// NEW is a spare until it becomes a member. Then it copies the state from the others. Appends go on
    /// meanwhile, and only wait for a moment when the epoch changes. OLD may be down already. If it runs,
    /// stop it once NEW has everything. OLD never becomes a member again. The next node can be replaced once
    /// NEW has everything. In a cluster with tokens, pass one with the right `read` (--token), so that the
    /// command can ask the engines whether they reach NEW.
    ///
    /// The command waits until NEW has everything. Ctrl-C ends the command, but not the change. Run the
    /// command again to go on waiting. Exit code 0: done (with --no-wait: proposed). 1: refused, and nothing
    /// was changed, or another change came in between. 75: interrupted, and the change goes on.
    #[command(verbatim_doc_comment)]
    Replace(NodeReplace),
    /// Forget a node that does not come back, so that others stop looking for it.
    ///
    /// The command refuses a node that answers, and a storage node that the cluster still needs. If a
    /// forgotten node starts again, it is listed again.
    Forget(NodeForget),
}

impl Node {
    /// The options that name the cluster, for the commands that need its metadata store.
    pub(crate) fn meta_target_mut(&mut self) -> Option<&mut MetaTarget> {
        match self {
            Self::List(_) => None,
            Self::Add(NodeAdd { change, .. })
            | Self::Remove(NodeRemove { change, .. })
            | Self::Replace(NodeReplace { change, .. }) => Some(&mut change.cluster),
            Self::Forget(forget) => Some(&mut forget.cluster),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct NodeAdd {
    /// The storage node that becomes a member.
    pub(crate) new: u32,

    #[command(flatten)]
    pub(crate) change: MemberChange,
}

#[derive(Debug, Args)]
pub(crate) struct NodeRemove {
    /// The member to remove.
    pub(crate) old: u32,

    #[command(flatten)]
    pub(crate) change: MemberChange,
}

#[derive(Debug, Args)]
pub(crate) struct NodeReplace {
    /// The storage node to replace.
    pub(crate) old: u32,

    /// The storage node that takes its place.
    pub(crate) new: u32,

    #[command(flatten)]
    pub(crate) change: MemberChange,
}

/// The options of all commands that change the members.
#[derive(Debug, Args)]
pub(crate) struct MemberChange {
    #[command(flatten)]
    pub(crate) cluster: MetaTarget,

    #[command(flatten)]
    pub(crate) trust: Trust,

    /// Only propose the change. The active sequencer carries it out.
    #[arg(long)]
    pub(crate) no_wait: bool,

    /// Print one JSON object at the end, instead of progress messages.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct NodeForget {
    /// The number of the node, as `halfmoon node list` shows it.
    pub(crate) node: u32,

    #[command(flatten)]
    pub(crate) cluster: MetaTarget,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

/// The cluster whose metadata is read.
#[derive(Debug, Clone, Args)]
pub(crate) struct MetaTarget {
    /// Data directory of a cluster on this machine [default: $XDG_DATA_HOME/halfmoon/dev].
    #[arg(long, env = "HALFMOON_DATA_DIR", value_parser = paths::path())]
    pub(crate) data_dir: Option<PathBuf>,

    /// Where the cluster's metadata is: a directory, or `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]` [default:
    /// found in the data directory].
    #[arg(long, env = "HALFMOON_META", hide_env_values = true, value_parser = paths::meta())]
    pub(crate) meta: Option<String>,
}
