//! The sealed secrets that an engine has read. Newer records push that of a secret out of the engine's
//! memory. Without this cache, each later use would wait for a storage node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use halfmoon_protocol::{Object, Stop, guarded};
use halfmoon_wire::{SeqNum, broken};

use crate::base::Base;
use crate::base::Look;
use crate::base::ops::Halt;

/// The most secrets in the cache. A full cache forgets one for each new one.
const CACHED_MAX: usize = 256;

/// Each secret by the key of its object.
#[derive(Default)]
pub(super) struct Cache(RefCell<BTreeMap<Vec<u8>, Cached>>);

struct Cached {
    /// The secret, and the position at which it was set. `None`: it is not set.
    sealed: Option<(Bytes, SeqNum)>,
    /// The latest position at which the secret is known to have this value.
    as_of: SeqNum,
}

impl Cache {
    /// Reads a secret as it is at the end of the applied log, with the position at which it was set.
    pub(super) async fn read(
        &self,
        base: &Rc<Base>,
        secret: &Object,
    ) -> Result<Option<(Bytes, SeqNum)>, Halt> {
        let (log, at) = (&base.log, base.log.applied());
        let last =
            log.read_prev(secret.tag(), at).await.map_err(|error| Stop::Ops(error.into()))?;
        if let Some(cached) = self.0.borrow_mut().get_mut(&*secret.key) {
            // The index shows a change only if it still has all records after `as_of`.
            let is_covered = log.index_start() <= cached.as_of || broken!(TrimmedChangeMissed);
            if is_covered && last <= Some(cached.as_of) {
                cached.as_of = at;
                return Ok(cached.sealed.clone());
            }
        }

        let look = Look::new(base);
        let written = guarded::last_write(&look.ops, secret, look.at()).await?;
        // The value may be a part of a longer buffer, which must not be kept.
        let sealed =
            written.and_then(|it| Some((Bytes::copy_from_slice(&it.value?.bytes()), it.seq)));
        let mut cache = self.0.borrow_mut();
        cache.remove(&*secret.key);
        if cache.len() >= CACHED_MAX {
            cache.pop_first();
        }
        cache.insert(secret.key.to_vec(), Cached { sealed: sealed.clone(), as_of: look.at() });
        Ok(sealed)
    }
}
