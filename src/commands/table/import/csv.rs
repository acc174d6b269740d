//! Reads CSV, as spreadsheets save it. The first row has the names of the columns.

use anyhow::{Context as _, anyhow, bail, ensure};
use csv_core::{ReadFieldResult, Reader, ReaderBuilder};
use halfmoon_api::objects::Object;
use serde_json::value::RawValue;

use super::text::{ROW_MAX_BYTES, Text, utf8};
use crate::cli::objects::FileLayout;

/// What may stand between cells. The first row decides.
const DELIMITERS: [u8; 4] = [b'|', b',', b';', b'\t'];
/// The most cells of a row. No spreadsheet has more columns.
const CELLS_MAX: usize = 16 * 1024;
/// A message quotes at most this many characters of the file.
const QUOTED_MAX: usize = 200;

pub(super) struct Csv {
    parser: Reader,
    /// The names of the columns. A column without a name has to be empty.
    names: Vec<String>,
    /// Whether spaces around cells are dropped, because the names have them, too.
    is_padded: bool,
    key: usize,
    value: Option<usize>,
    json_columns: Vec<usize>,
}

impl Csv {
    /// Reads the names of the columns.
    pub(super) fn open(text: &mut Text<'_>, layout: &FileLayout) -> anyhow::Result<Self> {
        let mut parser = ReaderBuilder::new().delimiter(find_delimiter(text)?).build();
        let header =
            next_row(&mut parser, text)?.context("there is no row with names of columns")?;
        let is_padded = header.len() > 1 && header[1..].iter().all(|name| name.starts_with(' '));
        let names: Vec<String> = header.iter().map(|name| name.trim().to_owned()).collect();
        for (index, name) in names.iter().enumerate().filter(|(_, name)| !name.is_empty()) {
            ensure!(!names[..index].contains(name), "two columns have the name {name:?}");
        }

        let find = |wanted: &str| find_column(&names, wanted);
        let key = match &layout.key {
            Some(name) => find(name)?,
            None => {
                find("key").map_err(|error| anyhow!("{error}; name that of the keys with --key"))?
            }
        };
        let value = layout.value.as_deref().map(find).transpose()?;
        let json_columns = layout.json_columns.iter().map(|name| find(name));
        let json_columns = json_columns.collect::<Result<_, _>>()?;
        Ok(Self { parser, names, is_padded, key, value, json_columns })
    }

    pub(super) fn next(&mut self, text: &mut Text<'_>) -> anyhow::Result<Option<Object>> {
        let Some(mut cells) = next_row(&mut self.parser, text)? else { return Ok(None) };
        let (found, wanted) = (cells.len(), self.names.len());
        ensure!(found == wanted, "the row has {found} cells, and the first row has {wanted}");
        let is_name =
            |(cell, name): (&String, &String)| cell.trim_matches([' ', '\u{feff}']) == name;
        let is_header = wanted > 1 && cells.iter().zip(&self.names).all(is_name);
        ensure!(!is_header, "the row repeats the names of the columns");
        if self.is_padded {
            cells.iter_mut().for_each(|cell| *cell = cell.trim().to_owned());
        }

        let (key, column) = (&cells[self.key], &self.names[self.key]);
        ensure!(!key.is_empty(), "the row has no key in the column {column:?}");
        ensure!(key.trim() == key, "the key {:?} begins or ends with a space", quoted(key));
        let value = match self.value {
            Some(column) => cells[column].clone(),
            None => self.to_json(&cells)?,
        };
        Ok(Some(Object { key: key.clone().into_bytes(), value: Some(value.into_bytes()) }))
    }

    /// A row as a JSON object, in the order of the columns.
    fn to_json(&self, cells: &[String]) -> anyhow::Result<String> {
        let mut fields = Vec::new();
        for (index, (name, cell)) in self.names.iter().zip(cells).enumerate() {
            if name.is_empty() {
                ensure!(cell.is_empty(), "column {} has a value, but no name", index + 1);
                continue;
            }
            let value = match self.json_columns.contains(&index) {
                true => json_of(cell).with_context(|| {
                    format!(
                        "{:?} in the column {name:?} is not JSON, such as 1234.5 or true",
                        quoted(cell)
                    )
                })?,
                false => serde_json::to_string(cell)?,
            };
            fields.push(format!("{}:{value}", serde_json::to_string(name)?));
        }
        Ok(format!("{{{}}}", fields.join(",")))
    }
}

/// The JSON in a cell. Spreadsheets write truth in capitals, and nothing for null.
fn json_of(cell: &str) -> Option<String> {
    match cell.trim() {
        "" => Some("null".to_owned()),
        word if ["true", "false", "null"].iter().any(|known| word.eq_ignore_ascii_case(known)) => {
            Some(word.to_ascii_lowercase())
        }
        json => serde_json::from_str::<&RawValue>(json).ok().map(|_| json.to_owned()),
    }
}

fn quoted(text: &str) -> String {
    text.chars().take(QUOTED_MAX).collect()
}

/// The column with this name, or else with this name in other letter case.
fn find_column(names: &[String], wanted: &str) -> anyhow::Result<usize> {
    let (wanted, lower) = (wanted.trim(), wanted.trim().to_lowercase());
    let exact = names.iter().position(|name| name == wanted);
    exact.or_else(|| names.iter().position(|name| name.to_lowercase() == lower)).with_context(
        || {
            let names = quoted(&names.join(", "));
            format!("this row has to name the columns, and has no column {wanted:?}, only: {names}")
        },
    )
}

/// The delimiter that a line `sep=;` names, or else the most frequent one outside quotes in the next row.
fn find_delimiter(text: &mut Text<'_>) -> anyhow::Result<u8> {
    if let [b's', b'e', b'p', b'=', delimiter, b'\r' | b'\n', ..] = *text.peek()? {
        text.next_line()?;
        return Ok(delimiter);
    }

    let unquoted = text.peek()?.split(|byte| *byte == b'"').step_by(2).flatten();
    let row = unquoted.take_while(|byte| !matches!(byte, b'\r' | b'\n'));
    let counts = DELIMITERS.map(|it| (it, row.clone().filter(|byte| **byte == it).count()));
    let most = counts.into_iter().filter(|(_, count)| *count > 0).max_by_key(|(_, count)| *count);
    Ok(most.map_or(b',', |(delimiter, _)| delimiter))
}

/// The cells of the next row that is not empty.
fn next_row(parser: &mut Reader, text: &mut Text<'_>) -> anyhow::Result<Option<Vec<String>>> {
    while text.skip_blank_lines()?.is_some() {
        let cells = read_row(parser, text)?;
        if cells.iter().any(|cell| !cell.trim().is_empty()) {
            return Ok(Some(cells));
        }
    }
    Ok(None)
}

fn read_row(parser: &mut Reader, text: &mut Text<'_>) -> anyhow::Result<Vec<String>> {
    let (mut cells, mut cell, mut piece, mut bytes) = (Vec::new(), Vec::new(), [0; 1024], 0);
    loop {
        // At the end of the file, the parser would close an open quote. An end of a line does not.
        let next = text.peek()?;
        let is_at_end = next.is_empty();
        let (result, read, written) =
            parser.read_field(if is_at_end { b"\n" } else { next }, &mut piece);
        text.consume(if is_at_end { 0 } else { read });
        cell.extend_from_slice(&piece[..written]);
        bytes += read;

        if let ReadFieldResult::Field { record_end } = result {
            cells.push(utf8(&cell)?.to_owned());
            cell.clear();
            if record_end {
                return Ok(cells);
            }
            ensure!(cells.len() < CELLS_MAX, "the row has more than {CELLS_MAX} cells");
        } else if is_at_end {
            bail!("a quote is opened in this row, and never closed");
        }
        ensure!(
            bytes <= ROW_MAX_BYTES,
            "the row has more than {ROW_MAX_BYTES} bytes; is a quote open?"
        );
    }
}
