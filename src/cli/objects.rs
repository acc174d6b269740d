//! The command-line arguments of the commands of `halfmoon table` that read and write objects.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueEnum};

use super::Target;

#[derive(Debug, Args)]
pub(crate) struct TableList {
    /// Count all objects, however long that takes. Otherwise, each table is counted for about a second.
    #[arg(long)]
    pub(crate) exact: bool,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct TableKey {
    /// The table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    /// The key.
    pub(crate) key: OsString,

    /// The key is written in base64.
    #[arg(long)]
    pub(crate) key_base64: bool,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct TablePut {
    #[command(flatten)]
    pub(crate) object: TableKey,

    /// The value, or - to read it from standard input.
    pub(crate) value: OsString,
}

#[derive(Debug, Args)]
pub(crate) struct TableScan {
    /// The table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    /// Only keys that begin with this text.
    #[arg(long)]
    pub(crate) prefix: Option<String>,

    /// The most objects.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) limit: u32,

    /// Go on where an earlier scan has ended. That scan has printed this value.
    #[arg(long, value_name = "NEXT")]
    pub(crate) after: Option<String>,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct TableChanges {
    /// The table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    /// Only this key.
    #[arg(long, conflicts_with = "prefix")]
    pub(crate) key: Option<OsString>,

    /// Only keys that begin with this text.
    #[arg(long)]
    pub(crate) prefix: Option<OsString>,

    /// Go on after the event with this cursor [default: begin now].
    #[arg(long, value_name = "CURSOR")]
    pub(crate) after: Option<String>,

    /// Without a cursor, first print the objects that exist.
    #[arg(long)]
    pub(crate) snapshot: bool,

    /// End after so many commits and parts of a snapshot.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct TableExport {
    /// The table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    /// The file. It appears once it is whole [default: standard output].
    pub(crate) file: Option<PathBuf>,

    /// Only keys that begin with this text.
    #[arg(long)]
    pub(crate) prefix: Option<String>,

    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Args)]
pub(crate) struct TableImport {
    /// The table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    /// The file, or - for standard input.
    pub(crate) file: PathBuf,

    /// Where the table has another value for a key, write that of the file.
    #[arg(long)]
    pub(crate) replace: bool,

    /// Where the table has another value for a key, keep that of the table.
    #[arg(long, conflicts_with = "replace")]
    pub(crate) keep_existing: bool,

    /// Of several rows with the same key and different values, take the last one.
    #[arg(long)]
    pub(crate) last_row_counts: bool,

    #[command(flatten)]
    pub(crate) layout: FileLayout,

    #[command(flatten)]
    pub(crate) target: Target,
}

/// How a file has its objects.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct FileLayout {
    /// The format [default: as the name of the file says, or else as its first character does].
    #[arg(long, value_enum, ignore_case = true)]
    pub(crate) format: Option<Format>,

    /// The column or field that has the keys. The whole row or line is then the value [default: the column
    /// `key` of CSV; JSON Lines are read as an export].
    #[arg(long, value_name = "NAME")]
    pub(crate) key: Option<String>,

    /// CSV: the text in this column is the value, and not the whole row as a JSON object.
    #[arg(long, value_name = "NAME", conflicts_with = "json_columns")]
    pub(crate) value: Option<String>,

    /// CSV: these columns have numbers, true, false or other JSON. All other cells become strings.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) json_columns: Vec<String>,

    /// CSV: the character between cells, or `tab` [default: a comma, a semicolon, a tab or `|`, as the first
    /// row shows].
    #[arg(long, value_name = "CHARACTER", value_parser = delimiter)]
    pub(crate) delimiter: Option<u8>,

    /// CSV: what quotes mean [default: double, but lines that look like rows are not joined].
    #[arg(long, value_enum, ignore_case = true)]
    pub(crate) quotes: Option<Quotes>,

    /// CSV: the point in a number like 1.250 is a decimal point, and does not separate thousands.
    #[arg(long)]
    pub(crate) decimal_point: bool,

    /// The encoding, such as windows-1252 [default: UTF-8, or what a byte order mark says].
    #[arg(long, value_name = "NAME")]
    pub(crate) encoding: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// JSON Lines: one object on each line.
    Jsonl,
    /// Rows of cells, below a row with the names of the columns.
    Csv,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Quotes {
    /// Double quotes may enclose a cell, as in RFC 4180.
    Double,
    /// Quotes are text like any other.
    None,
}

fn delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !matches!(byte, b'"' | b'\r' | b'\n') => Ok(*byte),
        _ => Err("a delimiter is `tab`, or one character of ASCII that is no quote"),
    }
}

#[derive(Debug, Args)]
pub(crate) struct TableDrop {
    /// The table: NAME, or NAMESPACE/NAME.
    pub(crate) table: String,

    /// Do not ask whether the objects are to be deleted.
    #[arg(long)]
    pub(crate) yes: bool,

    #[command(flatten)]
    pub(crate) target: Target,
}
