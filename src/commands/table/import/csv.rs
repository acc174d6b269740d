//! Reads CSV, as spreadsheets save it. The first row has the names of the columns.

use anyhow::{Context as _, anyhow, ensure};
use halfmoon_api::objects::Object;
use serde_json::value::RawValue;

use super::rows::Dialect;
use super::text::Text;
use crate::cli::objects::FileLayout;

/// What may stand between cells. The first row decides.
const DELIMITERS: [u8; 4] = *b"|,;\t";
/// A message quotes at most this many characters of the file.
const QUOTED_MAX: usize = 200;

pub(super) struct Csv {
    dialect: Dialect,
    /// The names of the columns. A column without a name has to be empty, or have keys or row numbers.
    names: Vec<String>,
    /// Whether spaces around cells are dropped, because the names have them, too.
    is_padded: bool,
    key: usize,
    value: Option<usize>,
    json_columns: Vec<usize>,
    /// Whether the point in a number may separate thousands. Where the comma is the decimal mark,
    /// spreadsheets separate cells by something else, and write 1250 as `1.250`.
    doubts_points: bool,
    /// The last number in a first column without a name. pandas counts the rows there from 0, and R from 1.
    pub(super) row_number: Option<u64>,
}

impl Csv {
    /// Reads the names of the columns.
    pub(super) fn open(text: &mut Text<'_>, layout: &FileLayout) -> anyhow::Result<Self> {
        let dialect = find_dialect(text, layout)?;
        let header = dialect.next_row(text)?.context("there is no row with names of columns")?;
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
        Ok(Self {
            dialect,
            names,
            is_padded,
            key,
            value,
            json_columns,
            doubts_points: dialect.delimiter != b',' && !layout.decimal_point,
            row_number: None,
        })
    }

    pub(super) fn next(&mut self, text: &mut Text<'_>) -> anyhow::Result<Option<Object>> {
        let Some(mut cells) = self.dialect.next_row(text)? else { return Ok(None) };
        let (found, wanted) = (cells.len(), self.names.len());
        ensure!(found == wanted, "the row has {found} cells, and the first row has {wanted}");
        let is_name =
            |(cell, name): (&String, &String)| cell.trim_matches([' ', '\u{feff}']) == name;
        let is_header = wanted > 1 && cells.iter().zip(&self.names).all(is_name);
        ensure!(!is_header, "the row repeats the names of the columns");
        if self.is_padded {
            cells.iter_mut().for_each(|cell| *cell = cell.trim().to_owned());
        }

        self.check_points(&cells)?;

        let (key, column) = (&cells[self.key], &self.names[self.key]);
        ensure!(!key.is_empty(), "the row has no key in the column {column:?}");
        ensure!(key.trim() == key, "the key {:?} begins or ends with a space", quoted(key));
        let value = match self.value {
            Some(column) => cells[column].clone(),
            None => self.json_of_row(&cells)?,
        };
        Ok(Some(Object { key: key.clone().into_bytes(), value: Some(value.into_bytes()) }))
    }

    /// Refuses a number that may be meant in two ways.
    fn check_points(&self, cells: &[String]) -> anyhow::Result<()> {
        for &column in self.json_columns.iter().chain(&self.value).filter(|_| self.doubts_points) {
            let (cell, name) = (cells[column].trim(), &self.names[column]);
            ensure!(
                !may_have_thousands(cell),
                "{cell} in the column {name:?} may mean {}; save the file without separators of \
                 thousands, or say --decimal-point",
                cell.replace('.', "")
            );
        }
        Ok(())
    }

    /// A row as a JSON object, in the order of the columns.
    fn json_of_row(&mut self, cells: &[String]) -> anyhow::Result<String> {
        let mut fields = Vec::new();
        for (index, (name, cell)) in self.names.iter().zip(cells).enumerate() {
            if name.is_empty() {
                let is_unused = !cell.is_empty() && index != self.key;
                if is_unused {
                    let is_next =
                        |it: &u64| self.row_number.map_or(*it <= 1, |last| *it == last + 1);
                    let number = cell.parse().ok().filter(|it| index == 0 && is_next(it));
                    self.row_number = Some(number.with_context(|| {
                        format!(
                            "column {} has a value, but no name; name it in the file, or say --key '' if it \
                             has the keys",
                            index + 1
                        )
                    })?);
                }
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

/// Whether a cell is a number like `1.250`. One with more points is no JSON.
fn may_have_thousands(cell: &str) -> bool {
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    cell.strip_prefix('-').unwrap_or(cell).split_once('.').is_some_and(|(before, after)| {
        let is_grouped = (1..=3).contains(&before.len()) && after.len() == 3;
        is_grouped && !before.starts_with('0') && digits(before) && digits(after)
    })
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

/// The delimiter that the options or a line `sep=;` name. Otherwise, it is the one that gives the next row
/// the column of the keys, and the most columns.
fn find_dialect(text: &mut Text<'_>, layout: &FileLayout) -> anyhow::Result<Dialect> {
    let with = |delimiter| Dialect { delimiter, quotes: layout.quotes };
    if let [b's', b'e', b'p', b'=', delimiter, b'\r' | b'\n', ..] = *text.peek()? {
        text.next_line()?;
        return Ok(with(layout.delimiter.unwrap_or(delimiter)));
    }

    let (head, key) = (text.peek()?, layout.key.as_deref().unwrap_or("key"));
    let merit = |delimiter: &u8| {
        let names = with(*delimiter).first_row(head).unwrap_or_default();
        let names: Vec<String> = names.iter().map(|name| name.trim().to_owned()).collect();
        // A row that is not valid is told best with the delimiter that it has most often.
        let line = head.iter().take_while(|byte| !matches!(byte, b'\r' | b'\n'));
        let count =
            if names.is_empty() { line.filter(|byte| *byte == delimiter).count() } else { 0 };
        (find_column(&names, key).is_ok(), names.len().saturating_sub(1) + count)
    };
    let best = DELIMITERS.into_iter().filter(|it| merit(it).1 > 0).max_by_key(merit);
    Ok(with(layout.delimiter.or(best).unwrap_or(b',')))
}
