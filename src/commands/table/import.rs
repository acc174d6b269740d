//! `halfmoon table import`: writes the objects of a file into a table.

mod csv;
mod json_lines;
mod repeats;
mod rows;
#[cfg(test)]
mod tests;
mod text;

use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use halfmoon_api::Request;
use halfmoon_api::objects::{Batch, Object, ScanQuery};
use halfmoon_cluster::output::print;
use halfmoon_wire::limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES};
use serde_json::json;

use super::progress::{Progress, note, objects};
use crate::cli::objects::{FileLayout, Format, TableImport};
use crate::client::Session;
use csv::Csv;
use repeats::Repeats;
use text::Text;

/// The most objects of a batch.
const BATCH_OBJECTS: usize = 4800;
/// The most bytes of the keys and values of a batch, unless it has only one object.
const BATCH_BYTES: usize = 2 << 20;

/// What a file has that is in no object of the table, or may be meant otherwise.
#[derive(Default)]
struct Remarks {
    repeats: Repeats,
    has_row_numbers: bool,
    doubts: Vec<String>,
}

pub(super) fn run(options: &TableImport) -> anyhow::Result<()> {
    let TableImport { table, file, layout, target } = options;
    let layout =
        &FileLayout { format: layout.format.or_else(|| format_of(file)), ..layout.clone() };
    let mut session = Session::open(target)?;
    // A wrong table or token is told before a long file is read.
    session.send(&Request::scan(table, &ScanQuery { limit: Some(1), ..ScanQuery::default() }))?;

    let (input, total): (Box<dyn Read>, _) = if file == Path::new("-") {
        (Box::new(io::stdin().lock()), None)
    } else {
        let name = file.display();
        let mut file = File::open(file).with_context(|| format!("cannot read {name}"))?;
        let total = check(&mut file, layout);
        (Box::new(file), total.with_context(|| format!("nothing is imported from {name}"))?)
    };

    let (mut done, mut progress) = (0, Progress::new("imported", total));
    // One batch follows the other. So of two lines with the same key, the later one counts.
    let written = for_each_batch(input, layout, |batch| {
        done += session.send_until_answered(&Request::write(table, batch))?.objects;
        progress.show(done);
        Ok(())
    });
    drop(progress);

    let Remarks { repeats, has_row_numbers, doubts } = written.with_context(|| {
        format!("the import has stopped after {}, and can be repeated", objects(done))
    })?;
    if has_row_numbers {
        note("the first column has numbers and no name, so it is left out");
    }
    doubts.into_iter().chain(repeats.notes()).for_each(|line| note(&line));

    let count = done.saturating_sub(repeats.count);
    print(&match (target.json, repeats.count) {
        (true, 0) => json!({ "objects": count }).to_string(),
        (true, replaced) => json!({ "objects": count, "replaced_rows": replaced }).to_string(),
        (false, 0) => format!("imported {}", objects(count)),
        (false, _) => format!("imported {} from {done} rows", objects(count)),
    });
    Ok(())
}

/// The format that the name of a file shows.
fn format_of(file: &Path) -> Option<Format> {
    match &*file.extension()?.to_str()?.to_lowercase() {
        "jsonl" | "ndjson" | "json" => Some(Format::Jsonl),
        "csv" | "tsv" => Some(Format::Csv),
        _ => None,
    }
}

/// Reads a whole file, and goes back to its beginning. Returns the number of its objects, or `None` if it can
/// be read only once, as a pipe.
fn check(file: &mut File, layout: &FileLayout) -> anyhow::Result<Option<u64>> {
    if !file.metadata()?.is_file() {
        return Ok(None);
    }

    let (mut total, mut progress) = (0, Progress::new("checked", None));
    for_each_batch(&*file, layout, |batch| {
        total += batch.objects.len() as u64;
        progress.show(total);
        Ok(())
    })?;
    file.rewind()?;
    Ok(Some(total))
}

fn for_each_batch(
    input: impl Read,
    layout: &FileLayout,
    mut take: impl FnMut(&Batch) -> anyhow::Result<()>,
) -> anyhow::Result<Remarks> {
    let mut text = Text::open(input, layout.encoding.as_deref())?;
    let Some(first) = text.skip_blank_lines()? else { return Ok(Remarks::default()) };
    let is_json = matches!(first, b'{' | b'[');
    let mut csv = match layout.format.unwrap_or(if is_json { Format::Jsonl } else { Format::Csv }) {
        Format::Csv => Some(Csv::open(&mut text, layout).map_err(|error| text.locate(&error))?),
        Format::Jsonl => None,
    };
    let is_for_csv = layout.value.is_some() || !layout.json_columns.is_empty();
    ensure!(csv.is_some() || !is_for_csv, "--value and --json-columns are only for CSV");
    let has_dialect = layout.delimiter.is_some() || layout.quotes.is_some();
    ensure!(csv.is_some() || !has_dialect, "--delimiter and --quotes are only for CSV");

    let (mut batch, mut bytes, mut repeats) = (Batch::default(), 0, Repeats::default());
    loop {
        let next = match &mut csv {
            Some(csv) => csv.next(&mut text),
            None => json_lines::next(&mut text, layout.key.as_deref()),
        };
        let Some(object) = next.map_err(|error| text.locate(&error))? else { break };
        let len = checked_len(&object).map_err(|error| text.locate(&error))?;
        repeats.add(&object.key, text.row_line());

        if batch.objects.len() == BATCH_OBJECTS || bytes > 0 && bytes + len > BATCH_BYTES {
            take(&std::mem::take(&mut batch))?;
            bytes = 0;
        }
        batch.objects.push(object);
        bytes += len;
    }
    if !batch.objects.is_empty() {
        take(&batch)?;
    }
    let has_row_numbers = csv.as_ref().is_some_and(|csv| csv.has_row_numbers);
    let doubts = csv.into_iter().flat_map(|csv| csv.doubts.into_values()).collect();
    Ok(Remarks { repeats, has_row_numbers, doubts })
}

/// The bytes of an object, if a table can have it.
fn checked_len(Object { key, value }: &Object) -> anyhow::Result<usize> {
    let value =
        value.as_ref().ok_or_else(|| anyhow!("the object has no `value`, `text` or `base64`"))?;
    for (what, len, max) in
        [("key", key.len(), KEY_MAX_BYTES), ("value", value.len(), VALUE_MAX_BYTES)]
    {
        ensure!(len <= max, "the {what} has {len} bytes; at most {max} are allowed");
    }
    Ok(key.len() + value.len())
}
