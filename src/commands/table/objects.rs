//! `halfmoon table get`, `put`, `delete`, `scan` and `drop`, and the sizes of tables.

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;

use anyhow::{Context as _, bail, ensure};
use halfmoon_api::Request;
use halfmoon_api::objects::{AfterQuery, Batch, Dropped, Object, Page, ScanQuery, Size};
use halfmoon_cluster::output::{self, note, print};
use halfmoon_wire::limits::VALUE_MAX_BYTES;
use serde_json::json;

use super::progress::{Progress, objects};
use crate::cli::objects::{TableDrop, TableKey, TablePut, TableScan};
use crate::client::{Session, print_answer};
use crate::commands::text::{bytes_text, printable};

/// A scan shows at most this many characters of a value.
const SHOWN_MAX: usize = 100;

pub(super) fn get(options: &TableKey) -> anyhow::Result<()> {
    let key = key_of(options)?;
    let value = Session::open(&options.target)?.send(&Request::get(&options.table, &key))?;
    let object = Object { key, value: Some(value.into()) };

    if options.target.json {
        print(&serde_json::to_string(&object)?);
    } else if io::stdout().is_terminal() {
        match object.text() {
            Some(text) => output::show(text),
            None => print(&one_line(object.value.as_deref().unwrap_or_default())),
        }
    } else {
        output::write(&object.value.unwrap_or_default());
    }
    Ok(())
}

pub(super) fn put(options: &TablePut) -> anyhow::Result<()> {
    write(&options.object, Some(value_of(&options.value)?), "written")
}

/// The bytes of an argument, or for `-` those of standard input.
pub(super) fn value_of(argument: &OsStr) -> anyhow::Result<Vec<u8>> {
    if argument != "-" {
        return Ok(argument.as_bytes().to_vec());
    }
    let (mut value, mut input) = (Vec::new(), io::stdin().take(VALUE_MAX_BYTES as u64 + 1));
    input.read_to_end(&mut value).context("cannot read standard input")?;
    ensure!(value.len() <= VALUE_MAX_BYTES, "the value has more than {VALUE_MAX_BYTES} bytes");
    Ok(value)
}

pub(super) fn delete(options: &TableKey) -> anyhow::Result<()> {
    write(options, None, "deleted")
}

fn write(options: &TableKey, value: Option<Vec<u8>>, done: &str) -> anyhow::Result<()> {
    let batch = Batch { objects: vec![Object { key: key_of(options)?, value }] };
    print_answer(&options.target, Request::write(&options.table, &batch), |_| vec![done.to_owned()])
}

fn key_of(options: &TableKey) -> anyhow::Result<Vec<u8>> {
    if !options.key_base64 {
        return Ok(options.key.as_bytes().to_vec());
    }
    let object = json!({ "key_base64": options.key.to_string_lossy() });
    Ok(serde_json::from_value::<Object>(object)?.key)
}

pub(super) fn scan(options: &TableScan) -> anyhow::Result<()> {
    let mut session = Session::open(&options.target)?;
    let mut all = Page { next: options.after.clone(), ..Page::default() };
    let (mut left, prefix) = (options.limit, &options.prefix);

    // A page may have fewer objects than were asked for.
    while left > 0 {
        let (prefix, after) = (prefix.clone(), all.next.take());
        let query = ScanQuery { prefix, after, limit: Some(left), snapshot: None };
        let page = session.send(&Request::scan(&options.table, &query))?;
        left = left.saturating_sub(u32::try_from(page.objects.len())?);
        all.next = page.next;

        if options.target.json {
            all.objects.extend(page.objects);
        } else {
            page.objects.iter().for_each(|object| print(&describe(object)));
        }
        if all.next.is_none() {
            break;
        }
    }

    match &all.next {
        _ if options.target.json => print(&serde_json::to_string(&all)?),
        Some(next) => note(&format!("there may be more; go on with --after {next}")),
        None if left == options.limit => note("no objects"),
        None => {}
    }
    Ok(())
}

/// An object's key, and the beginning of its value.
fn describe(Object { key, value }: &Object) -> String {
    let value = value.as_deref().unwrap_or_default();
    // A character has at most four bytes.
    let mut shown = one_line(&value[..value.len().min(4 * (SHOWN_MAX + 1))]);
    if let Some((end, _)) = shown.char_indices().nth(SHOWN_MAX) {
        shown.replace_range(end.., &format!("… ({} bytes)", value.len()));
    }
    format!("{}\t{shown}", one_line(key))
}

/// Bytes as text. Control characters, and bytes that are not UTF-8, are escaped.
pub(super) fn one_line(bytes: &[u8]) -> String {
    printable(&bytes_text(bytes)).replace('\t', "\\t")
}

/// Counts the objects of a table. Unless `is_exact`, this may end early: the size then has a `next`.
pub(super) fn size(session: &mut Session<'_>, table: &str, is_exact: bool) -> anyhow::Result<Size> {
    let mut all = Size::default();
    loop {
        let size = session.send(&Request::size(table, &AfterQuery { after: all.next }))?;
        let (objects, bytes) = (all.objects + size.objects, all.bytes + size.bytes);
        all = Size { objects, bytes, next: size.next };
        if all.next.is_none() || !is_exact {
            return Ok(all);
        }
    }
}

pub(super) fn drop_table(options: &TableDrop) -> anyhow::Result<()> {
    let TableDrop { table, yes, target } = options;
    if !yes {
        confirm(table)?;
    }

    let (mut session, mut progress) = (Session::open(target)?, Progress::new("deleted", None));
    let mut all = Dropped::default();
    loop {
        let request = Request::drop_table(table, &AfterQuery { after: all.next });
        let dropped = session.send_until_answered(&request)?;
        all = Dropped { deleted: all.deleted + dropped.deleted, ..dropped };
        progress.show(all.deleted);
        if all.next.is_none() {
            break;
        }
    }
    drop(progress);

    let deleted = objects(all.deleted);
    print(&match &all.declared_by {
        _ if target.json => serde_json::to_string(&all)?,
        Some(function) => format!(
            "deleted {deleted}; the empty table stays, because the binary of the function {function} \
             declares it"
        ),
        None => format!("deleted {deleted}, and removed the table"),
    });
    Ok(())
}

fn confirm(table: &str) -> anyhow::Result<()> {
    if !io::stdin().is_terminal() {
        bail!("this would delete all objects of {table}; add --yes if you mean that");
    }
    write!(io::stderr(), "Delete all objects of {table}? [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    ensure!(matches!(&*answer.trim().to_lowercase(), "y" | "yes"), "nothing is deleted");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_shows_an_object_in_one_short_line_without_control_characters() {
        let object =
            Object { key: b"a\x1b[2J\xff".to_vec(), value: Some("é\n".repeat(500).into()) };
        let value = format!("{}é… (1500 bytes)", r"é\n".repeat(33));
        assert_eq!(describe(&object), format!("a\\u{{1b}}[2J\\xff\t{value}"));
    }
}
