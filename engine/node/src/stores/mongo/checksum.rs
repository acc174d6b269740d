//! The *checksum* of a table shows that a restore has brought all rows back. Each row has a *weight*, which
//! follows from its rank. A transaction adds to its gate what it changes of the sum.
//!
//! Earlier releases only count the `changes` of a gate, and later ones count them as `weighed`, too. If the
//! counts differ, or no engine has ever summed the table up, the checksum is not valid.

use mongodb::bson::{Bson, Document, Timestamp, doc};

use super::commands::{self, Found, SCAN_WITHIN_MS, durable};
use super::{Table, format};
use crate::stores::gates::Tried;

/// What all gates of a table say at one moment.
#[derive(Clone, Copy)]
pub(super) struct Checksum {
    weight: i64,
    /// The number of transactions that have not kept the weight up to date.
    unweighed: i64,
    /// How often the table was summed up. The first gate has this number.
    weighings: Option<i64>,
}

impl Checksum {
    pub(super) fn of(gates: &[Document]) -> Self {
        let all = |field| gates.iter().filter_map(move |gate| gate.get_i64(field).ok());
        let sum = |field| all(field).fold(0, i64::wrapping_add);
        let unweighed = sum("changes").wrapping_sub(sum("weighed"));
        Self { weight: sum("weight"), unweighed, weighings: all("weighings").next() }
    }

    pub(super) const fn is_valid(self) -> bool {
        self.unweighed == 0 && self.weighings.is_some()
    }
}

impl Table {
    /// Whether the collection with this id has the rows of the checksum. Nobody writes it meanwhile.
    pub(super) async fn matches(&self, id: &Bson, checksum: Checksum) -> Tried<bool> {
        let concern = doc! { "level": "majority" };
        Ok(checksum.is_valid() && self.weigh(id, concern).await? == checksum.weight)
    }

    /// Makes the checksum valid, unless another engine is faster. It was read from the snapshot `at`.
    pub(super) async fn correct(&self, id: &Bson, checksum: Checksum, at: Timestamp) -> Tried<()> {
        let weight = self.weigh(id, doc! { "level": "snapshot", "atClusterTime": at }).await?;
        let mut gate = format::one_gate(&self.name, 0);
        gate.insert("weighings", checksum.weighings);

        let added = doc! {
            "weight": weight.wrapping_sub(checksum.weight),
            "weighed": checksum.unweighed,
            "weighings": 1_i64,
        };
        let update =
            doc! { "update": format::GATES, "updates": [{ "q": gate, "u": { "$inc": added } }] };
        commands::run(&self.database, durable(update)).await.map(drop)
    }

    /// Sums up the weights of all documents, as [`format::weight`] has them.
    async fn weigh(&self, id: &Bson, concern: Document) -> Tried<i64> {
        let weight = doc! { "$toLong": { "$ifNull": ["$weight", 1] } };
        let aggregate = doc! {
            "aggregate": format::rows(&self.name),
            "pipeline": [{ "$group": { "_id": null, "weight": { "$sum": weight } } }],
            "cursor": {},
            "collectionUUID": id,
            "readConcern": concern,
            "maxTimeMS": SCAN_WITHIN_MS,
        };
        let found = Found::parse(commands::run(&self.database, aggregate).await?)?.documents.pop();
        Ok(found.and_then(|found| found.get_i64("weight").ok()).unwrap_or(0))
    }
}
