//! `halfmoon table changes`.

use std::os::unix::ffi::OsStrExt as _;

use halfmoon_api::feeds::{Change, ChangesQuery, Event, EventKind, NewValue};
use halfmoon_cluster::output::{self, note, print};

use super::objects::one_line;
use crate::cli::objects::TableChanges;
use crate::client;

pub(super) fn run(options: &TableChanges) -> anyhow::Result<()> {
    let TableChanges { table, key, prefix, after, snapshot, limit, target } = options;
    let (after, snapshot) = (after.clone(), snapshot.then_some(true));
    let query = ChangesQuery { after, snapshot, ..ChangesQuery::default() };
    let query = key.iter().fold(query, |query, key| query.key(key.as_bytes()));
    let query = prefix.iter().fold(query, |query, prefix| query.prefix(prefix.as_bytes()));

    let (mut count, mut has_begun) = (0, false);
    client::read_feed(target, table, query, |event| {
        if target.json {
            print(&serde_json::to_string(&event)?);
        } else if !event.changes.is_empty() {
            print(&describe(&event));
        } else if !has_begun {
            note(&format!("waiting for changes after {}", event.cursor));
        }
        (count, has_begun) = (count + u64::from(event.kind != EventKind::Heartbeat), true);
        Ok(output::is_open() && Some(count) != *limit)
    })
}

/// A line for the event, and one for each change.
fn describe(event: &Event) -> String {
    let line = |Change { key, value }: &Change| match value {
        NewValue::Bytes(value) => format!("\n  put {}\t{}", one_line(key), one_line(value)),
        NewValue::Long => format!("\n  put {}\t(more than 32 KiB)", one_line(key)),
        NewValue::Deleted => format!("\n  delete {}", one_line(key)),
    };
    let head = output::printable(&format!("{} {}", event.kind, event.cursor));
    std::iter::once(head).chain(event.changes.iter().map(line)).collect()
}
