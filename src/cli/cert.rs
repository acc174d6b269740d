//! `halfmoon cert` on the command line.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use halfmoon_cluster::paths;

/// The allowed lifetimes of a certificate, in days: up to thirty years.
const DAYS: std::ops::RangeInclusive<i64> = 1..=10_950;

#[derive(Debug, Subcommand)]
pub(crate) enum Cert {
    /// Make the authority that signs the certificates of a cluster.
    ///
    /// With its private key (ca-key.pem), anyone can act as any node. Keep the directory where you manage
    /// the cluster, and not on its machines. If the authority exists already, nothing changes.
    New(CertNew),
    /// Make a certificate for a node or a user.
    ///
    ///     halfmoon cert issue pki storage-1 --host 10.0.0.1
    ///     halfmoon cert issue pki alice
    ///
    /// NAME is the role and the number of a node, or the name of a user. The result is the directory
    /// AUTHORITY/NAME with ca.pem, cert.pem and key.pem. Copy it to the node's machine, and name it there
    /// with --tls-dir. With several names, one certificate is for all of them. Running the command again
    /// renews a certificate in the last third of its lifetime, and changes nothing before that.
    #[command(verbatim_doc_comment)]
    Issue(CertIssue),
    /// Revoke the certificates of a node or a user, for example after a theft.
    ///
    /// The command writes AUTHORITY/crl.pem. Copy this file into the --tls-dir of all nodes, and pass
    /// AUTHORITY/crl.der to etcd with --client-crl-file. From then on, `halfmoon cert issue` also copies both
    /// files to its output directory. A certificate that is issued for the same name after the revocation is
    /// valid.
    Revoke(CertRevoke),
    /// Show the holder of the certificate in a directory, and when it expires.
    Show(CertShow),
}

#[derive(Debug, Args)]
pub(crate) struct CertNew {
    /// The directory for the authority.
    #[arg(value_parser = paths::path())]
    pub(crate) authority: PathBuf,

    /// A name for the cluster. Nodes with certificates of another cluster are refused.
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: String,

    /// Days for which the authority is valid.
    #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(DAYS))]
    pub(crate) days: u32,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CertIssue {
    /// The directory of the authority.
    #[arg(value_parser = paths::path())]
    pub(crate) authority: PathBuf,

    /// The holder of the certificate: `storage-1`, `sequencer-11`, `engine-21`, or a user.
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,

    /// The names and addresses under which clients reach the machine. Engines and etcd need them.
    #[arg(long = "host", value_name = "HOST", value_delimiter = ',')]
    pub(crate) hosts: Vec<String>,

    /// The directory for the certificate [default: AUTHORITY/NAME].
    #[arg(long, value_name = "DIR", value_parser = paths::path())]
    pub(crate) out: Option<PathBuf>,

    /// Days for which the certificate is valid.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(DAYS))]
    pub(crate) days: u32,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CertRevoke {
    /// The directory of the authority.
    #[arg(value_parser = paths::path())]
    pub(crate) authority: PathBuf,

    /// The holder of the certificates: a node such as `engine-21`, or a user.
    pub(crate) name: String,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CertShow {
    /// The directory with the certificate.
    #[arg(value_parser = paths::path())]
    pub(crate) directory: PathBuf,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}
