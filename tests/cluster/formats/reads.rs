//! Checks the calls and the feeds of `functions/each_read.rs` in an old cluster.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use halfmoon_api::feeds::{ChangesQuery, EventKind, NewValue};
use halfmoon_api::{Client, ErrorCode, Feed};

use super::{Source, answer, objects};
use crate::sleepers::run;
use crate::support::{Dev, TIMEOUT, text};

/// The commits of an archive that is older than this may have expired.
const KEPT_FOR: Duration = Duration::from_hours(364 * 24);

/// Lets the calls end. Each has to write once, and has to notice a change of what it has read.
pub(super) async fn check(dev: &Dev, root: &Path, source: Source) {
    let until = fs::read_to_string(root.join("until")).unwrap();
    run(dev, &["table", "resolve", "reads/promises", "go", "now"]);
    for (function, key, input, result) in [
        ("keep", "calm", r#""calm""#, "1"),
        ("keep", "crossed", r#""crossed""#, "null"),
        ("keep_batched", "batched", r#""batched""#, "1"),
        ("add_slowly", "slow", "null", "2"),
        ("run_until", "long", until.trim(), "1"),
    ] {
        assert_eq!(
            answer(dev, &format!("reads.{function}"), input, Some(key)).await,
            result,
            "{key}"
        );
    }

    let of_keep = |name| ["", "/before", "/callee", "/after"].map(|end| format!("{name}{end}"));
    let names = ["calm", "crossed", "batched"].into_iter().flat_map(of_keep);
    let names = names.chain(["long", "long/before", "slow"].map(str::to_owned));
    let mut writes = Vec::from_iter(names.map(|name| (name, "1".to_owned())));
    writes.push(("slow".to_owned(), "2".to_owned()));
    assert_eq!(objects(dev, "reads/counts").await, BTreeMap::from_iter(writes.clone()));

    let client = Client::from(dev.engines[0]);
    let from_archive = |table: &str| {
        let cursor = fs::read_to_string(root.join(format!("cursor-{table}"))).unwrap();
        let query = ChangesQuery { after: Some(cursor.trim().to_owned()), ..Default::default() };
        client.changes(&format!("reads/{table}"), query)
    };
    let written_at = UNIX_EPOCH + Duration::from_secs(until.trim().parse().unwrap());
    if source == Source::Backup {
        let refusal = from_archive("wide").next().await.unwrap_err();
        assert_eq!(refusal.code(), Some(&ErrorCode::CursorGone));
    } else if written_at.elapsed().unwrap_or_default() < KEPT_FOR {
        let mut fed = changes(&mut from_archive("counts"), writes.len()).await;
        fed.sort();
        writes.sort();
        assert_eq!(fed, writes);
        assert!(changes(&mut from_archive("wide"), 4000).await == [wide(1), wide(2)].concat());
    }

    let mut feed = client.changes("reads/wide", ChangesQuery::default());
    assert_eq!(feed.next().await.unwrap().kind, EventKind::Heartbeat);
    answer(dev, "reads.add_to_all", "null", None).await;
    assert!(changes(&mut feed, 2000).await == wide(3));
}

/// The changes of the call of `add_to_all` with this number.
fn wide(number: u32) -> Vec<(String, String)> {
    (0..2000).map(|key| (format!("{key:04}"), number.to_string())).collect()
}

/// The keys and values of the next events, until they are at least so many.
async fn changes(feed: &mut Feed<'_>, count: usize) -> Vec<(String, String)> {
    let mut all = Vec::new();
    let read = async {
        while all.len() < count {
            for change in feed.next().await.unwrap().changes {
                let NewValue::Bytes(value) = change.value else { panic!("{change:?}") };
                all.push((text(&change.key), text(&value)));
            }
        }
    };
    tokio::time::timeout(TIMEOUT, read).await.unwrap();
    all
}
