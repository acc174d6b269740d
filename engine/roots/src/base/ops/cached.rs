//! Reads through the engine's [cache](crate::base::cache), which has the rules C1 to C6.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_host::metrics::count;
use halfmoon_host::value::Value;
use halfmoon_protocol::ops::{Base, Object, StreamRecord, Value as _, Written};
use halfmoon_wire::limits::MESSAGE_MAX_BYTES;
use halfmoon_wire::{SeqNum, Tag, ValueId, broken};

use super::{EngineOps, OpsError};
use crate::base::cache::{Key, Landing};
use crate::base::stores::External;

impl EngineOps {
    /// The base of an object, for a reader who has found no write in the index up to `cursor`.
    pub(super) async fn cached_base(
        &self,
        object: &Object,
        min_folded: SeqNum,
        cursor: SeqNum,
    ) -> Result<Base<Value>, OpsError> {
        let (log, tag) = (&self.base.log, object.tag());
        let is_written = log.has_record(tag) && !broken!(WrittenBaseCached); // C2
        let key = (cursor <= log.applied() && !is_written).then_some(Key::Base(tag));

        let fetch = async |ops: &Self| ops.base_from(object, min_folded, cursor).await;
        Ok(as_of(self.through_cache(key, object, fetch).await?, cursor))
    }

    /// The row of an object, for a reader who has found no value in the cluster up to `cursor`.
    pub(super) async fn cached_row(
        &self,
        table: &External<'_>,
        object: &Object,
        cursor: SeqNum,
    ) -> Result<Base<Value>, OpsError> {
        table.check_owner()?;
        let key = (cursor <= self.base.log.applied()).then(|| Key::Row(object.tag())); // C6
        let fetch = async |_: &Self| table.exported(&object.key, cursor).await;
        Ok(as_of(self.through_cache(key, object, fetch).await?, cursor))
    }

    /// A stored value. `None`: it is deleted.
    pub(super) async fn cached_value(
        &self,
        object: &Object,
        id: ValueId,
    ) -> Result<Option<Value>, OpsError> {
        let found = |value| Base::Value(Some(Written { seq: SeqNum::ZERO, value: Some(value) }));
        let fetch =
            async |ops: &Self| Ok(ops.fetch_value(object, id).await?.map_or(Base::TooOld, found));
        Ok(match self.through_cache(Some(Key::Value(object.tag(), id)), object, fetch).await? {
            Base::Value(written) => written.and_then(|written| written.value),
            Base::TooOld => None,
        })
    }

    /// The last record of an object. The engine has only the newest part of the log in memory.
    pub(super) async fn cached_record(
        &self,
        seq: SeqNum,
        tag: Tag,
    ) -> Result<StreamRecord, OpsError> {
        if let Some(record) = self.load_from_memory(seq, tag) {
            return Ok(record);
        }
        if let Some(record) = self.base.cache.record(tag, seq) {
            count(&self.base.metrics.cache_hits_total);
            return Ok(record);
        }

        let record = self.load(seq, tag).await?;
        if self.uses_cache() {
            self.base.cache.keep_record(tag, record.clone());
            self.count_miss();
        }
        Ok(record)
    }

    /// Answers from the cache, or else by `fetch`. Without a key, the cache is not used.
    async fn through_cache(
        &self,
        key: Option<Key>,
        object: &Object,
        fetch: impl AsyncFnOnce(&Self) -> Result<Base<Value>, OpsError>,
    ) -> Result<Base<Value>, OpsError> {
        let (cache, began) = (&self.base.cache, self.base.log.applied());
        let key = key.filter(|_| self.uses_cache());
        if let Some(written) = key.and_then(|key| self.hit(key, object)) {
            return Ok(written);
        }

        let without_arena = key.is_some_and(|key| cache.want(key, began) == Landing::Engine);
        let own = without_arena.then(|| Self::new(Rc::clone(&self.base), Rc::clone(&self.tree)));
        let base = Box::pin(fetch(own.as_ref().unwrap_or(self))).await?;

        let (Some(key), Base::Value(written)) = (key, &base) else { return Ok(base) };
        match written {
            Some(Written { value: Some(landed @ Value::Landed(..)), .. }) => {
                cache.note_landed(key, landed.len_bytes()); // C5
            }
            Some(Written { seq, value }) => {
                let value = value.as_ref().map(Value::bytes);
                cache.fill(key, began, object, Some(Written { seq: *seq, value }));
            }
            None => cache.fill(key, began, object, None),
        }
        self.count_miss();
        Ok(base)
    }

    fn hit(&self, key: Key, object: &Object) -> Option<Base<Value>> {
        let metrics = &self.base.metrics;
        self.base.cache.with_write(key, object, |written| {
            count(&metrics.cache_hits_total);
            Base::Value(written.map(|Written { seq, value }| {
                if let Some(long) = value.as_ref().filter(|value| value.len() > MESSAGE_MAX_BYTES) {
                    metrics
                        .value_bytes_copied_total
                        .fetch_add(long.len() as u64, Ordering::Relaxed);
                }
                Written { seq: *seq, value: value.clone().map(Value::Bytes) }
            }))
        })
    }

    /// A batch reads each object once. And until an engine has caught up, it may skip trimmed records.
    fn uses_cache(&self) -> bool {
        self.tree.batch_room.get().is_none() && self.base.is_caught_up()
    }

    fn count_miss(&self) {
        count(&self.base.metrics.cache_misses_total);
        self.base.metrics.cache_bytes.store(self.base.cache.bytes(), Ordering::Relaxed);
    }
}

/// What a reader at `cursor` gets of a write that may come from the cache.
fn as_of(base: Base<Value>, cursor: SeqNum) -> Base<Value> {
    match base {
        Base::Value(Some(written)) if written.seq > cursor && !broken!(CacheIgnoresCursor) => {
            Base::TooOld // C4
        }
        Base::Value(_) | Base::TooOld => base,
    }
}
