//! Closes the embedded database so that it opens quickly.
//!
//! The database reads all of its journals when it is opened. That takes seconds, and it keeps a journal until
//! that is full. So a node that stops in order has everything written to table files, and leaves only an
//! empty journal.

use std::time::Instant;

use super::embedded::Embedded;
use super::journals;
use crate::NodeError;

impl Embedded {
    /// Closes the database. No other handle of it may be left. The journals stay if the table files are not
    /// written by the deadline.
    pub(super) fn close(self, deadline: Instant) -> Result<(), NodeError> {
        for keyspace in [&self.cells, &self.values] {
            let flushed = self.flush(keyspace, || Instant::now() < deadline);
            if !flushed.map_err(NodeError::store(&self.path))? {
                return Ok(());
            }
        }

        let path = self.path.clone();
        drop(self);
        journals::replace_with_empty(&path).map_err(NodeError::directory("write", &path))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_closed_store_has_all_its_writes_without_a_journal() {
        let dir = tempfile::tempdir().unwrap();
        for round in 1..=3 {
            let embedded = Embedded::open(dir.path()).unwrap();
            let journal = journals::newest(dir.path()).unwrap();
            embedded.values.insert(format!("b{round}"), "value").unwrap();
            embedded.values.remove(format!("b{}", round - 1)).unwrap();
            embedded.persist(crate::Synced { entries: round, ..embedded.synced }).unwrap();
            embedded.close(Instant::now() + Duration::from_hours(1)).unwrap();

            assert_eq!(journals::repair(dir.path()).unwrap().first, Some(journal + 1));
            let embedded = Embedded::open(dir.path()).unwrap();
            assert_eq!(embedded.synced.entries, round);
            let keys = embedded.values.iter().map(|pair| pair.key().unwrap().to_vec());
            assert_eq!(keys.collect::<Vec<_>>(), [format!("b{round}").into_bytes()]);
        }
    }
}
