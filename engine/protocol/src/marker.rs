//! Markers: steps that a root makes before a call, so that there is a place for a checkpoint.
//!
//! A checkpoint can only be made where every attempt appends a record. But a call appends nothing, so a root
//! that only calls other functions may make no step for a long time.
//!
//! - M1. If the time at a root's cursor is at least [`HOLD_MAX_NS`] after its last marker, the root appends a
//!   record before its next call. This record is a checkpoint if one is possible, and a marker otherwise.
//! - M2. Whether such a record is due depends on the log alone. So every attempt appends the record, or finds
//!   it.

use halfmoon_wire::SeqNum;

use crate::checkpoint::NextOperation;
use crate::payload::Body;
use crate::step_log::Logged;
use crate::{Attempt, HOLD_MAX_NS, Mode, Ops, ProtocolResult, Stop};

/// The last marker of a root or its last checkpoint, whichever is later. Before the first one, this is the
/// position at which the root began.
pub(crate) struct LastMarker {
    seq: SeqNum,
    /// The time of the record at `seq`, once it was looked up.
    time_ns: Option<u64>,
}

impl LastMarker {
    pub(crate) const fn at(seq: SeqNum) -> Self {
        Self { seq, time_ns: None }
    }
}

impl<O: Ops> Attempt<O> {
    /// Appends a marker or a checkpoint before this call, if one is due.
    pub(crate) async fn mark_before_call(&mut self, call: u32) -> ProtocolResult<(), O> {
        let is_alone = self.transaction.is_none() && self.outstanding.is_empty();
        if !self.is_root() || !is_alone || self.identity.mode != Mode::Halfmoon {
            return Ok(());
        }

        loop {
            // An earlier attempt, or a rival one, may have made the next step.
            if let Some((seq, entry)) = self.peek().await? {
                if entry.body == (Body::Marker { call }) {
                    self.replay().await?;
                    self.last_marker = LastMarker::at(seq);
                }
                return Ok(());
            }

            if self.is_before_checkpoint() || !self.is_marker_due().await? {
                return Ok(());
            }
            if self.make_checkpoint(NextOperation::Call(call)).await? || broken!(MarkerLeftOut) {
                return Ok(());
            }

            self.prepare_init_for_step().await?;
            if self.peek().await?.is_some() {
                continue;
            }

            if let Logged::Step(step) = self.append_step(Body::Marker { call }, &[]).await? {
                self.last_marker = LastMarker::at(step.seq);
                return Ok(());
            }
        }
    }

    /// Whether a marker is due, by rule M1.
    async fn is_marker_due(&mut self) -> ProtocolResult<bool, O> {
        let (horizon, cursor) = (self.identity.horizon, self.point.cursor);
        if cursor <= self.last_marker.seq {
            return Ok(false);
        }
        let since_ns = match self.last_marker.time_ns {
            Some(time_ns) => time_ns,
            None => self.ops.timestamp(horizon, self.last_marker.seq).await.map_err(Stop::Ops)?,
        };
        self.last_marker.time_ns = Some(since_ns);

        let now_ns = self.ops.timestamp(horizon, cursor).await.map_err(Stop::Ops)?;
        Ok(now_ns.saturating_sub(since_ns) >= HOLD_MAX_NS)
    }
}
