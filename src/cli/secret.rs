//! The command-line arguments of `halfmoon secret`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use halfmoon_cluster::paths;

use super::Target;

#[derive(Debug, Subcommand)]
pub(crate) enum Secret {
    /// Give a secret the value from standard input or a file. Functions get it without a restart.
    ///
    /// A value that is one line of text loses its line end and its byte-order mark. Any other value is stored
    /// as it is.
    Set {
        /// The name by which functions ask for the secret.
        name: String,

        /// The file with the value [default: standard input].
        #[arg(long, value_parser = paths::path())]
        file: Option<PathBuf>,

        #[command(flatten)]
        of: SecretsOf,
    },
    /// List the secrets of a namespace, without their values.
    List(SecretsOf),
    /// Remove a secret. Calls that ask for it wait until it is set again.
    Remove {
        /// The name of the secret.
        name: String,

        #[command(flatten)]
        of: SecretsOf,
    },
}

impl Secret {
    /// The cluster that the command sends its request to.
    pub(crate) const fn target_mut(&mut self) -> &mut Target {
        let (Self::Set { of, .. } | Self::List(of) | Self::Remove { of, .. }) = self;
        &mut of.target
    }
}

/// A namespace of a cluster.
#[derive(Debug, Args)]
pub(crate) struct SecretsOf {
    /// The namespace whose functions may read the secret.
    #[arg(long, default_value = "default")]
    pub(crate) namespace: String,

    #[command(flatten)]
    pub(crate) target: Target,
}
