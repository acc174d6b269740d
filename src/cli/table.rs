//! The command-line arguments of `halfmoon table`.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};

use super::Target;
use super::objects::{
    TableChanges, TableDrop, TableExport, TableImport, TableKey, TableList, TablePut, TableScan,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Table {
    /// List the tables, their sizes, and how each is logged.
    List(TableList),
    /// Print the value of a key.
    Get(TableKey),
    /// Give a key a value.
    Put(TablePut),
    /// Delete a key.
    Delete(TableKey),
    /// Show some objects, in the order of their keys.
    Scan(TableScan),
    /// Print the commits of a table that has a feed, as they happen.
    Changes(TableChanges),
    /// Write all objects as JSON Lines. An export of a transactional table is of one moment.
    Export(TableExport),
    /// Write the objects of a file into a table: an export, other JSON Lines, or CSV.
    ///
    /// Nothing is written if the file leaves a doubt, or if the table has another value for one of its keys.
    /// Other objects of the table stay. An import that has stopped can be repeated.
    Import(TableImport),
    /// Delete all objects of a table, and remove it unless a deployed binary declares it.
    Drop(TableDrop),
    /// Show how a table is logged, who chose that protocol, and the table's latest switches.
    Show(TableShow),
    /// Decide how a table is logged. The table is switched while functions use it.
    ///
    /// With halfmoon-read, reads are cheap, and each write is logged. With halfmoon-write, it is the other
    /// way round. The command returns once the decision is durable; `halfmoon table show` tells when the
    /// switch is over.
    Set(TableSet),
    /// Make this cluster the owner of an external table, for example after a restore.
    ///
    /// Stop the earlier cluster first. The table keeps what its database has. Calls that began before the
    /// adoption are parked when they use the table.
    Adopt(TableAdopt),
    /// Give a promise a value, unless it has one. The functions that wait for it go on.
    Resolve(TableResolve),
}

impl Table {
    /// The cluster that the command asks.
    pub(crate) fn target_mut(&mut self) -> &mut Target {
        match self {
            Self::List(list) => &mut list.target,
            Self::Get(object) | Self::Delete(object) => &mut object.target,
            Self::Put(put) => &mut put.object.target,
            Self::Scan(scan) => &mut scan.target,
            Self::Changes(changes) => &mut changes.target,
            Self::Export(export) => &mut export.target,
            Self::Import(import) => &mut import.target,
            Self::Drop(drop) => &mut drop.target,
            Self::Show(show) => &mut show.target,
            Self::Adopt(adopt) => &mut adopt.target,
            Self::Set(set) => &mut set.target,
            Self::Resolve(resolve) => &mut resolve.target,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct TableShow {
    /// The table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct TableAdopt {
    /// The table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    /// Go on even if the database has gone back. The writes that it lacks are lost.
    #[arg(long)]
    pub(crate) accept_loss: bool,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct TableResolve {
    /// The watched table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    /// The promise's key.
    pub(crate) key: String,

    /// The value, or - to read it from standard input.
    pub(crate) value: OsString,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct TableSet {
    /// The table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    /// How the table is logged from now on. Except with `declared`, a write no longer checks that its object
    /// is still as the call has read it.
    #[arg(long, value_enum, ignore_case = true)]
    pub(crate) protocol: TableProtocol,

    /// Whether the system chooses the protocol for speed or for a small log. Only with --protocol auto.
    #[arg(long, value_enum, ignore_case = true)]
    pub(crate) prefer: Option<TablePreference>,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum TableProtocol {
    /// Reads append nothing to the log.
    HalfmoonRead,
    /// Writes append nothing to the log.
    HalfmoonWrite,
    /// The system chooses, from what functions do with the table.
    Auto,
    /// The declaration in the application decides.
    Declared,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum TablePreference {
    /// Operations are fast. This is the default.
    Time,
    /// Operations leave little in the log.
    Space,
}
