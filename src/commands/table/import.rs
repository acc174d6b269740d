//! `halfmoon table import`: writes the objects of a file into a table.

mod csv;
mod json_lines;
mod plan;
mod rows;
#[cfg(test)]
mod tests;
mod text;

use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use halfmoon_api::objects::{Batch, Object, PAGE_MAX, ScanQuery};
use halfmoon_api::{Error, ErrorCode, Request};
use halfmoon_cluster::output::{note, print};
use halfmoon_wire::limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES};
use serde_json::json;

use super::objects::one_line;
use super::progress::{Progress, objects};
use crate::cli::objects::{FileLayout, Format, TableImport};
use crate::client::Session;
use csv::Csv;
use plan::{Fate, Plan};
use text::Text;

/// The most objects of a batch.
const BATCH_OBJECTS: usize = 4800;
/// The most bytes of the keys and values of a batch, unless it has only one object.
const BATCH_BYTES: usize = 2 << 20;
/// A page of a scan takes about as long as this many requests for one key.
const GETS_PER_PAGE: u64 = 20;
/// The most rows that a message names.
const NAMED_MAX: usize = 5;

/// A file that is read several times.
struct Source {
    file: File,
    layout: FileLayout,
}

pub(super) fn run(options: &TableImport) -> anyhow::Result<()> {
    let TableImport { table, file, target, .. } = options;
    let mut session = Session::open(target)?;
    // A wrong table or token is told before a long file is read.
    session.send(&Request::scan(table, &ScanQuery { limit: Some(1), ..ScanQuery::default() }))?;

    let name =
        if file == Path::new("-") { "standard input".into() } else { file.to_string_lossy() };
    let source = Source::open(options).with_context(|| format!("cannot read {name}"))?;
    let plan = check(options, &source, &mut session);
    let plan = plan.with_context(|| format!("nothing is imported from {name}"))?;

    let (mut done, mut made_meanwhile) = (0, 0);
    let written = write(&source, &plan, |batch| {
        // A function may make an object between the check and the write.
        let request = Request::write(table, batch);
        let request = if options.replace { request } else { request.keep_existing() };
        let written = session.send_until_answered(&request)?;
        made_meanwhile += written.kept.unwrap_or(0);
        done += written.objects;
        Ok(done)
    });
    written.with_context(|| {
        format!("the import has stopped after {}, and can be repeated", objects(done))
    })?;
    ensure!(
        made_meanwhile == 0 || options.keep_existing,
        "others have made {} of the file meanwhile, which keep their values; all else is imported. \
         Repeat the import to see their keys",
        objects(made_meanwhile)
    );
    print(&summary(&plan, made_meanwhile, target.json));
    Ok(())
}

/// Reads the whole file, compares it with the table, and decides which of its rows are written.
fn check(
    options: &TableImport,
    source: &Source,
    session: &mut Session<'_>,
) -> anyhow::Result<Plan> {
    let (mut plan, mut progress) = (Plan::default(), Progress::new("checked", None));
    let has_row_numbers = source.for_each(|row, object, _| {
        progress.show(row);
        plan.add(&object)
    })?;
    drop(progress);

    plan.find_repeats();
    if !options.last_row_counts
        && let Some((count, named)) = source.name(&plan, Fate::Overruled)?
    {
        bail!(
            "a later row has the same key and another value, for {count} of the rows: {named}; correct the \
             file, or say --last-row-counts"
        );
    }

    if !options.replace {
        compare(&options.table, source, &mut plan, session)?;
    }
    if !options.keep_existing
        && let Some((count, named)) = source.name(&plan, Fate::Differs)?
    {
        bail!(
            "the table has another value for {count} of the keys: {named}; say --replace to overwrite these \
             objects, or --keep-existing to leave them"
        );
    }
    if has_row_numbers {
        note("the first column has no name and only counts the rows, so it is left out");
    }
    Ok(plan)
}

/// Tells the plan what the table has. A scan does that, unless the table is far larger than the file.
fn compare(
    table: &str,
    source: &Source,
    plan: &mut Plan,
    session: &mut Session<'_>,
) -> anyhow::Result<()> {
    let (mut done, mut progress) = (0, Progress::new("compared", None));
    let mut query = ScanQuery { limit: Some(PAGE_MAX), ..ScanQuery::default() };
    for _ in 0..=plan.count(Fate::New) / GETS_PER_PAGE {
        let page = session.send_until_answered(&Request::scan(table, &query))?;
        page.objects.iter().for_each(|object| plan.note_stored(object));
        done += page.objects.len() as u64;
        progress.show(done);
        query.after = page.next;
        if query.after.is_none() {
            return Ok(());
        }
    }

    source.for_each(|row, object, _| {
        if plan.fate(row, &object)? != Fate::New {
            return Ok(());
        }
        progress.show(done + row);
        match session.send_until_answered(&Request::get(table, &object.key)) {
            Ok(value) => plan.note_stored(&Object { value: Some(value.into()), ..object }),
            Err(error)
                if error.downcast_ref().and_then(Error::code)
                    == Some(&ErrorCode::UnknownObject) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    })?;
    Ok(())
}

/// Sends the new objects in batches. `send` returns how many are written so far.
fn write(
    source: &Source,
    plan: &Plan,
    mut send: impl FnMut(&Batch) -> anyhow::Result<u64>,
) -> anyhow::Result<()> {
    let mut progress = Progress::new("imported", Some(plan.count(Fate::New)));
    let (mut batch, mut bytes, mut rows) = (Batch::default(), 0, 0);
    source.for_each(|row, object, _| {
        rows += 1;
        if plan.fate(row, &object)? != Fate::New {
            return Ok(());
        }
        let len = checked_len(&object)?;
        if batch.objects.len() == BATCH_OBJECTS || bytes > 0 && bytes + len > BATCH_BYTES {
            progress.show(send(&std::mem::take(&mut batch))?);
            bytes = 0;
        }
        batch.objects.push(object);
        bytes += len;
        Ok(())
    })?;
    ensure!(rows == plan.len(), plan::CHANGED);
    if !batch.objects.is_empty() {
        send(&batch)?;
    }
    Ok(())
}

/// What the command prints at its end.
fn summary(plan: &Plan, made_meanwhile: u64, is_json: bool) -> String {
    let (stored, kept) = (plan.count(Fate::Stored), plan.count(Fate::Differs) + made_meanwhile);
    let count = (plan.count(Fate::New) + stored).saturating_sub(made_meanwhile);
    let repeated = plan.len() - count - kept;
    if is_json {
        let mut summary = json!({ "objects": count });
        for (name, count) in [("replaced_rows", repeated), ("kept", kept)] {
            if count > 0 {
                summary[name] = count.into();
            }
        }
        return summary.to_string();
    }

    let parts = [
        Some(format!("imported {}", objects(count))),
        (repeated > 0).then(|| format!(" from {} rows", count + repeated)),
        (stored > 0).then(|| format!("; the table had {stored} of them already")),
        (kept > 0).then(|| format!("; kept {} with another value", objects(kept))),
    ];
    parts.into_iter().flatten().collect()
}

impl Source {
    /// A pipe can be read only once, so it is copied into a temporary file.
    fn open(TableImport { file: path, layout, .. }: &TableImport) -> anyhow::Result<Self> {
        let copy_of = |pipe: &mut dyn Read| {
            let copy = tempfile::tempfile().and_then(|mut it| io::copy(pipe, &mut it).map(|_| it));
            copy.with_context(|| format!("cannot copy it into {}", std::env::temp_dir().display()))
        };
        let file = match (path != Path::new("-")).then(|| File::open(path)).transpose()? {
            Some(file) if file.metadata()?.is_file() => file,
            Some(mut pipe) => copy_of(&mut pipe)?,
            None => copy_of(&mut io::stdin())?,
        };
        let format = layout.format.or_else(|| format_of(path));
        Ok(Self { file, layout: FileLayout { format, ..layout.clone() } })
    }

    fn for_each(
        &self,
        take: impl FnMut(u64, Object, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<bool> {
        (&self.file).rewind()?;
        for_each_object(&self.file, &self.layout, take)
    }

    /// If there are rows with this fate: their number, and the keys and lines of the first ones.
    fn name(&self, plan: &Plan, fate: Fate) -> anyhow::Result<Option<(u64, String)>> {
        let (count, mut named) = (plan.count(fate), Vec::new());
        if count == 0 {
            return Ok(None);
        }
        self.for_each(|row, object, line| {
            if named.len() < NAMED_MAX && plan.fate(row, &object)? == fate {
                named.push(format!("\"{}\" on line {line}", one_line(&object.key)));
            }
            Ok(())
        })?;
        named.extend((count > named.len() as u64).then(|| "…".to_owned()));
        Ok(Some((count, named.join(", "))))
    }
}

/// The format that the name of a file shows.
fn format_of(file: &Path) -> Option<Format> {
    match &*file.extension()?.to_str()?.to_lowercase() {
        "jsonl" | "ndjson" | "json" => Some(Format::Jsonl),
        "csv" | "tsv" => Some(Format::Csv),
        _ => None,
    }
}

/// `take` gets the number of each row from 0 on, its object, and its line. Returns whether a column with the
/// numbers of the rows was left out.
fn for_each_object(
    input: impl Read,
    layout: &FileLayout,
    mut take: impl FnMut(u64, Object, u64) -> anyhow::Result<()>,
) -> anyhow::Result<bool> {
    let mut text = Text::open(input, layout.encoding.as_deref())?;
    let Some(first) = text.skip_blank_lines()? else { return Ok(false) };
    let is_json = matches!(first, b'{' | b'[');
    let mut csv = match layout.format.unwrap_or(if is_json { Format::Jsonl } else { Format::Csv }) {
        Format::Csv => Some(Csv::open(&mut text, layout).map_err(|error| text.locate(&error))?),
        Format::Jsonl => None,
    };
    let is_for_csv = layout.value.is_some() || !layout.json_columns.is_empty();
    ensure!(csv.is_some() || !is_for_csv, "--value and --json-columns are only for CSV");
    let has_dialect = layout.delimiter.is_some() || layout.quotes.is_some();
    ensure!(csv.is_some() || !has_dialect, "--delimiter and --quotes are only for CSV");

    for row in 0.. {
        let next = match &mut csv {
            Some(csv) => csv.next(&mut text),
            None => json_lines::next(&mut text, layout.key.as_deref()),
        };
        let Some(object) = next.map_err(|error| text.locate(&error))? else { break };
        checked_len(&object).map_err(|error| text.locate(&error))?;
        take(row, object, text.row_line())?;
    }
    Ok(csv.is_some_and(|csv| csv.row_number.is_some()))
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
