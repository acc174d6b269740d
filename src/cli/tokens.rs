//! The command-line arguments of `halfmoon token`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use halfmoon_cluster::paths;
use halfmoon_gateway::tokens::Right;

#[derive(Debug, Subcommand)]
pub(crate) enum Tokens {
    /// Make a token, and print it. This is the only time that it is shown.
    ///
    /// The token's hash, name, rights and namespaces go into the file that engines read. Engines use it at
    /// once.
    Add(TokenAdd),
    /// List the tokens: their names, and what each allows.
    List(TokenList),
    /// Remove a token. Engines refuse it from then on.
    Remove(TokenRemove),
}

/// The file of tokens.
#[derive(Debug, Args)]
pub(crate) struct TokensFile {
    /// The file with the tokens. Each machine with a node needs the same one.
    #[arg(long = "tokens", id = "tokens", env = "HALFMOON_TOKENS", value_name = "FILE",
        value_parser = paths::path())]
    pub(crate) path: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct TokenAdd {
    /// A name for the token. Logs show the name, and never the token.
    pub(crate) name: String,

    /// What the token's holder may do: read (look at calls, tables and the cluster), invoke (call functions),
    /// resolve (resolve promises), cancel (cancel calls), deploy, publish (deploy public webhooks, too),
    /// metrics (read metrics), admin (everything).
    #[arg(long, value_delimiter = ',', required = true)]
    pub(crate) rights: Vec<Right>,

    /// The namespaces in which the token is valid [default: all].
    #[arg(long, value_delimiter = ',')]
    pub(crate) namespaces: Vec<String>,

    /// Further namespaces, or single functions (NAMESPACE.FUNCTION), that may be called by the functions
    /// which this token deploys. The token itself gets no right there.
    #[arg(long, value_delimiter = ',', requires = "namespaces")]
    pub(crate) calls: Vec<String>,

    #[command(flatten)]
    pub(crate) file: TokensFile,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TokenList {
    #[command(flatten)]
    pub(crate) file: TokensFile,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TokenRemove {
    /// The name of the token.
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) file: TokensFile,
}
