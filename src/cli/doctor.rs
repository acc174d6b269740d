//! `halfmoon doctor` on the command line.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use halfmoon_cluster::paths;
use halfmoon_cluster::settings::{RdmaSettings, Transport};

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,

    /// The nodes' data directory, whose disk is tested. If it does not exist yet, the command uses the
    /// nearest directory above it. A file of 4 MiB is written there and removed [default:
    /// $XDG_DATA_HOME/halfmoon/dev].
    #[arg(long, env = "HALFMOON_DATA_DIR", value_parser = paths::path())]
    pub(crate) data_dir: Option<PathBuf>,

    /// The IP address on which nodes of this host are to listen. The command checks whether an RDMA adapter
    /// has it.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<IpAddr>,

    /// The transport of the nodes. With `tcp`, no adapter is a problem. With `--tls-dir`, that also holds
    /// for `auto`.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Transport::Auto,
        env = "HALFMOON_TRANSPORT")]
    pub(crate) transport: Transport,

    #[command(flatten)]
    pub(crate) rdma: RdmaSettings,
}
