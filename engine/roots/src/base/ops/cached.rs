//! Reads through the engine's [cache](crate::base::cache), which has the rules C1 to C6.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_host::metrics::count;
use halfmoon_host::value::{StoredValue, Value};
use halfmoon_protocol::ops::{Base, Object, StreamRecord, Value as _, Written};
use halfmoon_wire::patch::Patch;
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
        let key = self.key_of_base(object.tag(), cursor);
        let fetch = async || self.base_from(object, min_folded, cursor).await;
        Ok(as_of(self.through_cache(key, object, fetch).await?, cursor))
    }

    /// The key of a base in the cache, unless the cache must not have it.
    fn key_of_base(&self, tag: Tag, cursor: SeqNum) -> Option<Key> {
        let is_written = self.base.log.has_record(tag) && !broken!(WrittenBaseCached); // C2
        (cursor <= self.base.log.applied() && !is_written && self.uses_cache())
            .then_some(Key::Base(tag))
    }

    /// The same as [`Self::cached_base`], if the cache has it.
    pub(super) fn base_in_cache(
        &self,
        tag: Tag,
        object: &Object,
        cursor: SeqNum,
    ) -> Option<Base<Value>> {
        self.hit(self.key_of_base(tag, cursor)?, object).map(|base| as_of(base, cursor))
    }

    /// Keeps a base whose fetch has begun at the position `began`, and of which the cache has not known. The
    /// index shows whether a record has come meanwhile, unless it has forgotten that much (C3).
    pub(super) fn keep_one_of_many(
        &self,
        tag: Tag,
        began: SeqNum,
        object: &Object,
        base: &Base<Value>,
    ) {
        if let Some(key) =
            self.key_of_base(tag, began).filter(|_| self.base.log.index_start() <= began)
        {
            self.base.cache.want(key, began);
            self.keep_base(key, began, object, base);
        }
    }

    /// Keeps a base or a row, whose fetch has begun at the position `began`.
    fn keep_base(&self, key: Key, began: SeqNum, object: &Object, base: &Base<Value>) {
        self.base.cache.fill(key, began, object, map_value(base.clone(), |value| value.bytes()));
        self.count_miss();
    }

    fn hit(&self, key: Key, object: &Object) -> Option<Base<Value>> {
        let base = self.base.cache.get(key, object)?;
        count(&self.base.metrics.cache_hits_total);
        Some(map_value(base, Value::Bytes))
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
        let fetch = async || table.exported(&object.key, cursor).await;
        Ok(as_of(self.through_cache(key, object, fetch).await?, cursor))
    }

    /// A stored value. `None`: it is deleted.
    pub(super) async fn cached_value(
        &self,
        object: &Object,
        id: ValueId,
    ) -> Result<Option<Value>, OpsError> {
        if !self.uses_cache() {
            return Box::pin(self.fetch_value(object, id)).await;
        }
        match self.stored_hit(object, id) {
            Ok(value) => Ok(Some(value)),
            Err(_) => Box::pin(self.fetch_in_turn(object, id)).await,
        }
    }

    fn stored_hit(&self, object: &Object, id: ValueId) -> Result<Value, Landing> {
        let stored = self.base.cache.stored.get(object, id)?;
        count(&self.base.metrics.cache_hits_total);
        Ok(Value::Stored(stored, Vec::new()))
    }

    /// Fetches a stored value, unless the reader before has done that.
    async fn fetch_in_turn(&self, object: &Object, id: ValueId) -> Result<Option<Value>, OpsError> {
        let (cache, _under_way) = (&self.base.cache.stored, self.begin_operation());
        // While storage nodes do not answer, each reader finds that out by itself.
        let _turn =
            self.base.executor.timeout_at(self.deadline_ns(), cache.turn(object).lock()).await;
        let own = match self.stored_hit(object, id) {
            Ok(value) => return Ok(Some(value)),
            Err(Landing::Engine) => Some(Self::new(Rc::clone(&self.base), Rc::clone(&self.tree))),
            Err(Landing::Worker) => None,
        };

        let fetched = own.as_ref().unwrap_or(self).fetch_value(object, id).await?;
        let Some(mut value) = fetched else { return Ok(None) };
        if let Value::Landed(..) = value {
            cache.note_landed(object, value.len_bytes()); // C5
        } else {
            let stored = StoredValue::new(value.bytes(), &self.base.metrics);
            cache.keep(object, id, Rc::clone(&stored));
            value = Value::Stored(stored, Vec::new());
        }
        self.count_miss();
        Ok(Some(value))
    }

    /// A stored patch. `None`: it is deleted.
    pub(super) async fn cached_patch(
        &self,
        object: &Object,
        id: ValueId,
    ) -> Result<Option<Patch>, OpsError> {
        let (cache, tag, _under_way) = (&self.base.cache, object.tag(), self.begin_operation());
        let mut _turn = None;
        if cache.patch(tag, id).is_none() {
            let turn = cache.stored.turn(object).lock();
            _turn = self.base.executor.timeout_at(self.deadline_ns(), turn).await.ok();
        }
        if let Some(patch) = cache.patch(tag, id) {
            return Ok(Some(patch));
        }

        // It does not land in the memory of a worker (C5).
        let own = Self::new(Rc::clone(&self.base), Rc::clone(&self.tree));
        let patch = Box::pin(own.fetch_value(object, id)).await?.map(|it| Patch::from(it.to_vec()));
        if let Some(patch) = patch.as_ref().filter(|_| self.uses_cache()) {
            cache.keep_patch(tag, id, patch.clone());
        }
        Ok(patch)
    }

    /// Keeps a value that this engine has stored, if it is likely to be read here.
    pub(super) fn keep_written(&self, object: &Object, id: ValueId, value: &Value) {
        let cache = &self.base.cache.stored;
        if self.uses_cache()
            && cache.wants(object, value.len_bytes())
            && let Some(bytes) = value.original_bytes()
        {
            cache.keep(object, id, StoredValue::new(bytes, &self.base.metrics));
        }
    }

    /// A record for its payload. All its objects share one copy in the cache.
    pub(super) async fn cached_payload(
        &self,
        seq: SeqNum,
        tag: Tag,
    ) -> Result<StreamRecord, OpsError> {
        self.cached_record(seq, tag, Tag(seq.0)).await
    }

    /// A record with this tag. The engine has only the newest part of the log in memory.
    pub(super) async fn cached_record(
        &self,
        seq: SeqNum,
        tag: Tag,
        kept_as: Tag,
    ) -> Result<StreamRecord, OpsError> {
        if let Some(record) = self.load_from_memory(seq, tag) {
            return Ok(record);
        }
        if let Some(record) = self.base.cache.record(kept_as, seq) {
            count(&self.base.metrics.cache_hits_total);
            return Ok(record);
        }

        let record = self.load(seq, tag).await?;
        if self.uses_cache() {
            self.base.cache.keep_record(kept_as, record.clone());
            self.count_miss();
        }
        Ok(record)
    }

    /// Answers from the cache, or else by `fetch`. Without a key, the cache is not used.
    async fn through_cache(
        &self,
        key: Option<Key>,
        object: &Object,
        fetch: impl AsyncFnOnce() -> Result<Base<Value>, OpsError>,
    ) -> Result<Base<Value>, OpsError> {
        let (cache, began) = (&self.base.cache, self.base.log.applied());
        let Some(key) = key.filter(|_| self.uses_cache()) else { return Box::pin(fetch()).await };
        if let Some(base) = self.hit(key, object) {
            return Ok(base);
        }

        cache.want(key, began);
        let base = Box::pin(fetch()).await?;
        // C5: a base that is too long for a message lands in the memory of a worker.
        if !matches!(
            base,
            Base::TooOld | Base::Value(Some(Written { value: Some(Value::Landed(..)), .. }))
        ) {
            self.keep_base(key, began, object, &base);
        }
        Ok(base)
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
        Base::Value(Some(Written { seq, .. })) | Base::Stored(seq, _)
            if seq > cursor && !broken!(CacheIgnoresCursor) =>
        {
            Base::TooOld // C4
        }
        Base::Value(_) | Base::Stored(..) | Base::TooOld => base,
    }
}

fn map_value<From, To>(base: Base<From>, map: impl FnOnce(From) -> To) -> Base<To> {
    match base {
        Base::Value(written) => Base::Value(
            written.map(|Written { seq, value }| Written { seq, value: value.map(map) }),
        ),
        Base::Stored(seq, stored) => Base::Stored(seq, stored),
        Base::TooOld => Base::TooOld,
    }
}
