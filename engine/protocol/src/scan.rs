//! Scans. The driver finds the keys of a page, and the page is logged here.
//!
//! - N1. A page is one step. Cells have no older versions, so attempts would otherwise get different pages.
//! - N2. A scan of a `halfmoon-read` table makes the fence that a read would make.

use halfmoon_wire::wait::digest;
use halfmoon_wire::{SeqNum, Writer, scan};

use crate::payload::Body;
use crate::{
    Attempt, Object, Ops, Protocol, ProtocolResult, Switching, TableSpec, fence, outside, switching,
};

impl<O: Ops> Attempt<O> {
    /// Returns an encoded page of the keys that begin with `prefix`, after the key `after`. `look` finds the
    /// page, unless another attempt has logged one.
    pub async fn scan(
        &mut self,
        table: &TableSpec,
        (prefix, after): (&[u8], Option<&[u8]>),
        look: impl AsyncFn() -> ProtocolResult<scan::Page, O>,
    ) -> ProtocolResult<O::Value, O> {
        self.check_may_log()?;
        self.object(table, prefix)?;
        self.object(table, after.unwrap_or_default())?;
        self.end_batch().await?;
        self.need_confirmed()?;
        if table.effective() == Protocol::Unlogged {
            return Ok(self.ops.inline(&look().await?.encode()));
        }

        if table.effective() == Protocol::HalfmoonRead && table.switching.is_none() {
            fence::before_read(self, table.order).await?; // N2
        }
        let look = async |ops: &O| Ok(ops.inline(&look().await?.encode()));
        self.page(hash_of(&table.name, prefix, after), "a scan", look).await
    }

    /// Makes a step with what `look` finds, and returns what the step has. `asked` is a hash of the question,
    /// and `what` names the operation.
    pub(crate) async fn page(
        &mut self,
        asked: u64,
        what: &'static str,
        look: impl AsyncFn(&O) -> ProtocolResult<O::Value, O>,
    ) -> ProtocolResult<O::Value, O> {
        self.before_step().await?;

        let step = self.step(async |attempt, _| {
            let page = look(&attempt.ops).await?;
            Ok(Body::Page { asked, page: attempt.store_result(&page).await? })
        });

        let body = step.await?.body;
        let Body::Page { asked: recorded, page } = &body else {
            return self.nondeterministic(&body, what);
        };
        if *recorded != asked {
            return self.nondeterministic(&body, "a scan or a read of other keys");
        }
        self.load(&Object::of_instance(self.identity.instance), page).await
    }
}

fn hash_of(table: &str, prefix: &[u8], after: Option<&[u8]>) -> u64 {
    let mut names = Vec::new();
    Writer(&mut names).text(table).bytes(prefix).u128(digest(after));
    digest(Some(&names)) as u64
}

/// Whether an object exists now, in a table whose cells count. This is for the keys about which the lists of
/// a scan disagree. An exported table is read at the position `at` instead.
pub async fn exists<O: Ops>(
    ops: &O,
    table: &TableSpec,
    key: &[u8],
    at: SeqNum,
) -> ProtocolResult<bool, O> {
    let object = Object { table: table.name.as_str().into(), key: key.into() };
    if table.is_exported() {
        return Ok(outside::read(ops, table, &object, at).await?.is_some());
    }

    let (protocol, switching) = match table.switching {
        Some(switching) => (table.effective(), switching),
        None => (Protocol::HalfmoonWrite, Switching::Over),
    };
    let cell = switching::newest(ops, &object, protocol, switching).await?;
    Ok(cell.is_some_and(|cell| cell.value.is_some()))
}
