//! How long the cluster keeps results. The sequencer writes that into each safe point, so all members keep a
//! result equally long, whatever their own settings are.

use crate::{DecodeError, Reader, Writer};

/// How long results are kept. Times are those of the log, in ns since 1970.
///
/// A member writes into each result when it expires. If `keep_ns` is raised, no result is written again.
/// Instead, the time up to which results have expired lags behind the log for a while.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Retention {
    /// A result expires this long after its root has ended, in ns.
    pub keep_ns: u64,
    /// The results from before a raise are kept this much longer than they say, in ns.
    pub extra_ns: u64,
    /// Results that had expired by this time stay so.
    pub extra_from_ns: u64,
    /// At this time, all results from before the raise have expired.
    pub extra_until_ns: u64,
}

impl Retention {
    /// Keeps results for this long, in ns.
    #[must_use]
    pub const fn new(keep_ns: u64) -> Self {
        Self { keep_ns, extra_ns: 0, extra_from_ns: 0, extra_until_ns: 0 }
    }

    /// When the log has the time `now_ns`, a result has expired if its own time is not after this one.
    #[must_use]
    pub fn expired_upto_ns(&self, now_ns: u64) -> u64 {
        if (self.extra_from_ns..self.extra_until_ns).contains(&now_ns) {
            now_ns.saturating_sub(self.extra_ns).max(self.extra_from_ns)
        } else {
            now_ns
        }
    }

    pub(crate) fn encode(&self, out: &mut Writer<'_>) {
        out.u64(self.keep_ns).u64(self.extra_ns).u64(self.extra_from_ns).u64(self.extra_until_ns);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            keep_ns: reader.u64()?,
            extra_ns: reader.u64()?,
            extra_from_ns: reader.u64()?,
            extra_until_ns: reader.u64()?,
        })
    }
}
