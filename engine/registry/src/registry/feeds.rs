//! Which tables have a change feed.
//!
//! A declaration that says nothing about a feed leaves it as it is. So neither a second program that uses the
//! table, nor a rollback, takes changes away from a reader. A time of 0 ends the feed, and so does the
//! removal of the table.

use halfmoon_wire::SeqNum;

use super::{DeployError, Registry};
use crate::manifest::Deploy;
use crate::names;

/// The most tables with a feed. Each fold of a storage node reads all feeds.
const FEEDS_MAX: usize = 1024;

/// The feed of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Feed {
    /// The position of the deployment since which the table has had a feed without a break.
    pub since: SeqNum,
    /// How long commits are kept, in seconds.
    pub keep_s: u64,
}

impl Registry {
    /// The feed of the table with this full name.
    #[must_use]
    pub fn feed(&self, table: &str) -> Option<Feed> {
        *self.feeds.get(table)?
    }

    /// All tables that have ever had a feed, each with the one that it has now.
    pub fn feeds(&self) -> impl Iterator<Item = (&str, Option<Feed>)> {
        self.feeds.iter().map(|(table, feed)| (table.as_str(), *feed))
    }

    /// Notes what the record at `seq` says about the feed of a table. Returns the time that it has now.
    pub(super) fn note_feed(
        &mut self,
        seq: SeqNum,
        table: &str,
        keep_s: Option<u64>,
    ) -> Option<u64> {
        let last = self.feed(table);
        let keep_s = keep_s.or(last.map(|last| last.keep_s)).filter(|keep_s| *keep_s > 0);
        let next = keep_s.map(|keep_s| Feed { since: last.map_or(seq, |last| last.since), keep_s });
        if next != last {
            self.feeds.insert(table.to_owned(), next);
        }
        keep_s
    }

    pub(super) fn check_feeds(&self, deploy: &Deploy) -> Result<(), DeployError> {
        let with_feed = deploy.manifest.tables.iter().filter(|table| table.has_feed());
        let names = with_feed.map(|table| names::table(&deploy.namespace, &table.name));
        let new = names.filter(|table| self.feed(table).is_none()).count();
        if new > 0 && new + self.feeds.values().flatten().count() > FEEDS_MAX {
            return Err(DeployError::Full { what: "feeds", limit: FEEDS_MAX });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::Record;
    use crate::manifest::Version;

    fn deploy(namespace: &str, tables: &Value) -> Deploy {
        let text = json!({"namespace": namespace, "version": Version::of(b"v"), "bytes": 1,
            "protocol": "auto", "functions": [{"name": "f"}], "tables": tables});
        Deploy::parse(text.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn a_feed_lasts_until_a_declaration_ends_it_or_its_table_is_removed() {
        let declare = |feed_s: Option<u64>| {
            let table = json!({"name": "t", "transactional": true, "feed_s": feed_s});
            Record::Deploy(deploy("a", &json!([table])))
        };
        let steps = [
            (declare(None), None),
            (declare(Some(60)), Some((2, 60))),
            (declare(None), Some((2, 60))),
            (declare(Some(5)), Some((2, 5))),
            (declare(Some(0)), None),
            (declare(Some(7)), Some((6, 7))),
            (Record::DropTable("a/t".to_owned()), None),
            (declare(None), None),
        ];
        let mut registry = Registry::default();
        for (seq, (record, expected)) in (1..).map(SeqNum).zip(steps) {
            registry.apply(seq, &record.encode(&[]).unwrap()).unwrap();
            assert_eq!(registry.feed("a/t").map(|it| (it.since.0, it.keep_s)), expected, "{seq}");
            let has_feed = registry.table("a", "t", seq).is_some_and(|table| table.has_feed);
            assert_eq!(has_feed, expected.is_some());
        }
    }

    #[test]
    fn the_number_of_feeds_has_a_limit() {
        let table =
            |number| json!({"name": format!("t{number}"), "transactional": true, "feed_s": 1});
        let (mut registry, tables) = (Registry::default(), (0..256).map(table).collect());
        for (seq, namespace) in (1..).zip(["a", "b", "c", "d"]) {
            registry.apply(SeqNum(seq), &deploy(namespace, &tables).to_bytes().unwrap()).unwrap();
        }
        registry.check(&deploy("d", &tables)).unwrap();
        let refused = registry.check(&deploy("e", &json!([table(0)]))).unwrap_err();
        assert_eq!(refused.to_string(), "the cluster holds as many feeds as it may: 1024");
    }
}
