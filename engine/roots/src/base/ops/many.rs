//! Finds the short values of many objects at once. It pays once for a batch: memory answers in one loop, and
//! a storage node gets one request for many bases.

use std::collections::BTreeMap;

use futures_util::future::{try_join, try_join_all};
use halfmoon_host::stages::Stage;
use halfmoon_host::value::Value;
use halfmoon_protocol::ops::{Base, Object, Written};
use halfmoon_protocol::payload::{self, Stored};
use halfmoon_wire::{SeqNum, ShortBase, Tag};

use super::{EngineOps, OpsError};
use crate::base::stores::External;

/// The most bases in one request. A node reads them one after the other.
const BASES_MAX: usize = 64;
/// The cache does not learn that objects are absent if more bases than this are fetched at once. Those are
/// mostly new keys, which are written next.
const ABSENT_CACHED_MAX: usize = 128;

/// The value of an object, if it is known. `Some(None)`: the object does not exist.
type Found = Option<Option<Value>>;

/// An object, with its tag and its index in the batch.
type Wanted<'a> = (usize, Tag, &'a Object);

fn in_record(payload: &[u8], object: &Object) -> Found {
    match payload::written_value(payload, object).ok()?? {
        None => Some(None),
        Some(Stored::Inline(bytes)) => Some(Some(bytes.into())),
        Some(Stored::Large(_) | Stored::Patched(_)) => None,
    }
}

fn in_base(base: Base<Value>) -> Found {
    if let Base::Value(written) = base { Some(written.and_then(|it| it.value)) } else { None }
}

impl EngineOps {
    /// See [`Ops::short_values`](halfmoon_protocol::Ops::short_values).
    pub(super) async fn find_many(
        &self,
        objects: &[&Object],
        cursor: SeqNum,
    ) -> Result<Vec<Found>, OpsError> {
        let (log, mut found) = (&self.base.log, vec![None; objects.len()]);
        if objects.first().is_none_or(|it| External::of(&self.base, &it.table).is_some()) {
            return Ok(found);
        }
        let _under_way = self.begin_operation();
        log.wait_applied(cursor).await?;

        // Nothing in these loops waits, so the index stays as it is. In a short loop, the processor has many
        // look-ups under way at once.
        let tags = Vec::from_iter(objects.iter().map(|object| object.tag()));
        let lasts = Vec::from_iter(tags.iter().map(|tag| log.tag_end(*tag).1));
        let (min_folded, mut records, mut bases) =
            (log.index_start(), BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for (index, object) in objects.iter().copied().enumerate() {
            let (tag, last) = (tags[index], Some(lasts[index]).filter(|it| *it != SeqNum::ZERO));
            match if last > Some(cursor) { log.read_prev(tag, cursor).await? } else { last } {
                Some(seq) => {
                    match log.with_cached(seq, |record| in_record(record.payload(), object)) {
                        Some(value) => found[index] = value,
                        None => records.entry(seq).or_default().push((index, tag, object)),
                    }
                }
                None if min_folded == SeqNum::ZERO => found[index] = Some(None),
                None => match self.base_in_cache(tag, object, cursor) {
                    Some(base) => found[index] = in_base(base),
                    None => bases.push((index, tag, object)),
                },
            }
        }

        let of_records = records.iter().map(|(seq, wanted)| self.find_in_record(*seq, wanted));
        let caches_absent = bases.len() <= ABSENT_CACHED_MAX;
        let of_bases = bases.chunks(BASES_MAX);
        let of_bases = of_bases.map(|it| self.find_bases(it, min_folded, cursor, caches_absent));
        let (of_records, of_bases) =
            try_join(try_join_all(of_records), try_join_all(of_bases)).await?;
        of_records
            .into_iter()
            .chain(of_bases)
            .flatten()
            .for_each(|(index, value)| found[index] = value);
        Ok(found)
    }

    /// Fetches a record once for all its objects.
    async fn find_in_record(
        &self,
        seq: SeqNum,
        wanted: &[Wanted<'_>],
    ) -> Result<Vec<(usize, Found)>, OpsError> {
        let record = super::unless_trimmed(self.cached_payload(seq, wanted[0].1).await)?;
        let find = |(index, _, object): &Wanted<'_>| {
            Some((*index, in_record(&record.as_ref()?.payload, object)))
        };
        Ok(wanted.iter().filter_map(find).collect())
    }

    async fn find_bases(
        &self,
        wanted: &[Wanted<'_>],
        min_folded: SeqNum,
        cursor: SeqNum,
        caches_absent: bool,
    ) -> Result<Vec<(usize, Found)>, OpsError> {
        let (_lap, began) = (self.lap(Stage::Read), self.base.log.applied());
        let keys = Vec::from_iter(wanted.iter().map(|(.., object)| &object.key[..]));
        let (table, deadline_ns) = (&wanted[0].2.table, self.deadline_ns());
        let bases = self.base.state.bases(table, &keys, min_folded, cursor, deadline_ns).await?;

        let mut found = Vec::with_capacity(wanted.len());
        for ((index, tag, object), base) in wanted.iter().zip(bases) {
            let is_cached = caches_absent || !matches!(base, ShortBase::Absent);
            let base = Base::Value(match base {
                ShortBase::Absent => None,
                ShortBase::Present(seq, value) => {
                    Some(Written { seq, value: value.map(Value::from) })
                }
                ShortBase::Other => continue,
            });
            if is_cached {
                self.keep_one_of_many(*tag, began, object, &base);
            }
            found.push((*index, in_base(base)));
        }
        Ok(found)
    }
}
