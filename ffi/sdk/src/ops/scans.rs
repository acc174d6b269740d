//! Scans: the keys of a table that begin with a prefix, one page at a time.

use halfmoon_channel::limits::KEY_MAX_BYTES;
use halfmoon_channel::scan::Page;
use halfmoon_channel::{Answer, Data, Operation, TooLong};

use super::{Ops, unexpected};
#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::link::ready;
use crate::{Ctx, Result};

impl Ops {
    pub(crate) async fn scan(
        &mut self,
        table: &str,
        prefix: &[u8],
        after: Option<&[u8]>,
    ) -> Result<Page> {
        if let Some(len) = after.map(<[u8]>::len).filter(|len| *len > KEY_MAX_BYTES) {
            let too_long = TooLong { what: "the key", len, limit: KEY_MAX_BYTES };
            return Err(self.link.refusals.note(too_long));
        }

        let id = self
            .link
            .send(&Operation::Scan { table, prefix, after: after.map(Data::Inline) })
            .await?;
        let answer = self.link.answer(id).await?;
        let page = if let Answer::Value(page) = &answer { Page::decode(page).ok() } else { None };
        page.ok_or_else(|| unexpected("a scan", &answer))
    }
}

/// Scans.
impl Ctx {
    /// Lists the keys of a table that begin with `prefix`, in the order of their bytes. `after` is `None` for
    /// the first page, and [`Page::next`] for each further one. A page has up to 1,000 keys, and costs one
    /// record of the log. A transaction cannot scan.
    pub fn scan(
        &mut self,
        table: &str,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
    ) -> Result<Page> {
        ready(self.ops.scan(table, prefix.as_ref(), after))
    }
}

/// Scans.
#[cfg(feature = "async")]
impl AsyncCtx {
    /// Lists one page of the keys of a table that begin with `prefix`.
    pub async fn scan(
        &mut self,
        table: &str,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
    ) -> Result<Page> {
        self.ops.scan(table, prefix.as_ref(), after).await
    }
}
