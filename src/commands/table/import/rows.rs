//! Splits CSV into rows of cells. Parsers such as `csv` guess where a quote is wrong, and so join rows.

use anyhow::{bail, ensure};

use super::text::{ROW_MAX_BYTES, Text, utf8};
use crate::cli::objects::Quotes;

/// The most cells of a row. No spreadsheet has more columns.
const CELLS_MAX: usize = 16 * 1024;
/// So many lines of one row have to look like rows before that is doubted. Cells seldom have tabs, so two
/// lines are enough with these.
const LINES_LIKE_ROWS: usize = 4;
const ADVICE: &str =
    "write a quote within quotes as \"\", or read all quotes as text with --quotes none";

/// How the cells of a file are written.
#[derive(Clone, Copy)]
pub(super) struct Dialect {
    pub(super) delimiter: u8,
    /// `None`: quotes enclose cells, but a row is refused if they may as well be text.
    pub(super) quotes: Option<Quotes>,
}

/// Where the reader is in a cell.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// There were only spaces so far.
    Start,
    Plain,
    Quoted,
    /// The last byte has closed the quotes, unless another quote follows.
    AtQuote,
    AfterQuotes,
}

/// A row, as far as it is read.
struct Row {
    dialect: Dialect,
    place: Place,
    cells: Vec<String>,
    cell: Vec<u8>,
    /// For each line so far, the number of its delimiters, including those in quotes.
    delimiters: Vec<usize>,
}

impl Dialect {
    /// The cells of the next row that is not empty.
    pub(super) fn next_row(self, text: &mut Text<'_>) -> anyhow::Result<Option<Vec<String>>> {
        while text.skip_blank_lines()?.is_some() {
            let cells = self.read_row(text)?;
            if cells.iter().any(|cell| !cell.trim().is_empty()) {
                return Ok(Some(cells));
            }
        }
        Ok(None)
    }

    /// The cells of the row with which `bytes` begin, if it is valid.
    pub(super) fn first_row(self, bytes: &[u8]) -> Option<Vec<String>> {
        let mut row = Row::new(self);
        row.take(bytes).ok()?;
        row.finish().ok()
    }

    fn read_row(self, text: &mut Text<'_>) -> anyhow::Result<Vec<String>> {
        let (mut row, mut bytes) = (Row::new(self), 0);
        loop {
            let next = text.peek()?;
            let (len, end) = (next.len(), row.take(next)?);
            text.consume(end.unwrap_or(len));
            bytes += end.unwrap_or(len);
            ensure!(
                bytes <= ROW_MAX_BYTES,
                "the row has more than {ROW_MAX_BYTES} bytes; is a quote open?"
            );
            if end.is_some() || len == 0 {
                return row.finish();
            }
        }
    }
}

impl Row {
    fn new(dialect: Dialect) -> Self {
        let (cells, cell) = Default::default();
        Self { dialect, place: Place::Start, cells, cell, delimiters: vec![0] }
    }

    /// Reads on. Returns where the row ends, if it does so in these bytes.
    fn take(&mut self, bytes: &[u8]) -> anyhow::Result<Option<usize>> {
        let Dialect { delimiter, quotes } = self.dialect;
        for (at, &byte) in bytes.iter().enumerate() {
            if let Some(count) = self.delimiters.last_mut().filter(|_| byte == delimiter) {
                *count += 1;
            }
            self.place = match (self.place, byte) {
                (Place::Quoted, b'"') => Place::AtQuote,
                (Place::Quoted, _) | (Place::AtQuote, b'"') => {
                    if byte == b'\r' || byte == b'\n' && self.cell.last() != Some(&b'\r') {
                        self.delimiters.push(0);
                    }
                    self.cell.push(byte);
                    Place::Quoted
                }
                (_, b'\r' | b'\n') => return Ok(Some(at)),
                _ if byte == delimiter => {
                    self.end_cell()?;
                    Place::Start
                }
                (Place::AtQuote | Place::AfterQuotes, b' ') => Place::AfterQuotes,
                (Place::AtQuote | Place::AfterQuotes, _) => bail!(self.text_after_quotes()),
                (Place::Start, b'"') if quotes != Some(Quotes::None) => {
                    self.cell.clear();
                    Place::Quoted
                }
                (Place::Start | Place::Plain, _) => {
                    self.cell.push(byte);
                    if byte == b' ' { self.place } else { Place::Plain }
                }
            };
        }
        Ok(None)
    }

    fn end_cell(&mut self) -> anyhow::Result<()> {
        ensure!(self.cells.len() < CELLS_MAX, "the row has more than {CELLS_MAX} cells");
        self.cells.push(utf8(&self.cell)?.to_owned());
        self.cell.clear();
        Ok(())
    }

    fn text_after_quotes(&self) -> String {
        let place = match self.delimiters.len() - 1 {
            0 => String::new(),
            1 => ", on the next line".to_owned(),
            lines => format!(", {lines} lines further down"),
        };
        let column = self.cells.len() + 1;
        format!(
            "cell {column} begins with a quote, and goes on after its closing quote{place}; {ADVICE}"
        )
    }

    fn finish(mut self) -> anyhow::Result<Vec<String>> {
        ensure!(
            self.place != Place::Quoted,
            "a quote is opened in this row, and never closed; {ADVICE}"
        );
        self.end_cell()?;

        let (lines, between_cells) = (self.delimiters.len(), self.cells.len() - 1);
        let is_doubtful = self.dialect.quotes.is_none()
            && between_cells > 0
            && lines >= if self.dialect.delimiter == b'\t' { 2 } else { LINES_LIKE_ROWS }
            && self.delimiters.iter().all(|count| *count == between_cells);
        ensure!(
            !is_doubtful,
            "quotes join {lines} lines that each look like a row; read them as rows with --quotes \
             none, or as one row with --quotes double"
        );
        Ok(self.cells)
    }
}
