//! The command-line arguments of `halfmoon queues`.

use clap::Args;

use super::Target;

#[derive(Debug, Args)]
pub(crate) struct Queues {
    /// Show the keys of this queue, and their calls: NAME, or NAMESPACE.NAME.
    pub(crate) name: Option<String>,

    /// Show only this key.
    #[arg(long, requires = "name", allow_hyphen_values = true)]
    pub(crate) key: Option<String>,

    #[command(flatten)]
    pub(crate) target: Target,
}
