//! Reads the identity and both logs of a directory back. No batch is written, so an old directory stays as
//! old as it is.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use halfmoon_log::Log;
use halfmoon_meta::marks::Progress;
use halfmoon_meta::{MetaStore, disks};
use halfmoon_wire::SeqNum;

use crate::data_dir::{DataDir, Identity};
use crate::host::{OpenedLog, PutReader};
use crate::segment_dir::{EmptyLog, SegmentDir};
use crate::state::Put;
use crate::{NodeError, RoleConfig};

/// A locked directory, and what its logs have.
pub(crate) struct ReadBack {
    pub(crate) directory: DataDir,
    pub(crate) identity: Identity,
    /// Whether the identity is not written yet.
    pub(crate) is_new: bool,
    pub(crate) log_dir: SegmentDir,
    pub(crate) log: OpenedLog<Arc<File>>,
    pub(crate) state_dir: SegmentDir,
    pub(crate) state_log: OpenedLog<Arc<File>>,
    /// The writes in the state log.
    pub(crate) puts: Vec<Put>,
}

impl ReadBack {
    /// Reads a directory back, or begins a new one. This waits for the writes of earlier processes. It fails
    /// if `stop` is set in the meantime.
    pub(crate) fn open(
        config: &RoleConfig,
        directory: DataDir,
        meta: &dyn MetaStore,
        stop: &AtomicBool,
    ) -> Result<Self, NodeError> {
        match directory.identity(config.node, config.cluster)? {
            Some(identity) => Self::read(config, directory, identity, false, stop),
            None if disks::find(meta, config.node)?.is_some() => {
                Err(NodeError::DiskLost { path: config.data_dir.clone(), node: config.node })
            }
            None => Self::read(config, directory, Identity::generate(config)?, true, stop),
        }
    }

    /// Empties an old directory, and begins it anew as that of a member which has lost the state.
    pub(crate) fn emptied(
        config: &RoleConfig,
        directory: DataDir,
        meta: &dyn MetaStore,
        stop: &AtomicBool,
    ) -> Result<Self, NodeError> {
        let mut identity = Identity::generate(config)?;
        identity.has_lost_state = true;
        // The name of the log is the node's claim to the directory, so it stays.
        identity.log.0 = disks::find(meta, config.node)?.unwrap_or(identity.log.0);

        directory.empty()?;
        Self::read(config, directory, identity, true, stop)
    }

    fn read(
        config: &RoleConfig,
        directory: DataDir,
        identity: Identity,
        is_new: bool,
        stop: &AtomicBool,
    ) -> Result<Self, NodeError> {
        let empty_log = if is_new { EmptyLog::IsNew } else { EmptyLog::IsDamaged };
        let log_dir = SegmentDir::open(directory.path("log"), config.segment_bytes)?;
        log_dir.wait_for_writes(stop)?;
        let log = log_dir.recover(config.log(identity.log), empty_log, |_| {})?;

        let state_dir = SegmentDir::open(directory.path("state"), config.state_segment_bytes)?;
        state_dir.wait_for_writes(stop)?;
        let state_config = config.state_log(identity.state);
        let mut puts = PutReader::default();
        let state_log = state_dir.recover(state_config, empty_log, |batch| puts.take(batch))?;
        let puts = puts.finish()?;
        Ok(Self { directory, identity, is_new, log_dir, log, state_dir, state_log, puts })
    }

    pub(crate) fn progress(&self) -> Progress {
        progress(&self.log.log, &self.state_log.log, SeqNum::ZERO)
    }
}

/// How far a directory with these logs has got. Its state store has the log up to `folded`.
#[must_use]
pub fn progress(log: &Log, state_log: &Log, folded: SeqNum) -> Progress {
    let accepted = log.accepted();
    Progress {
        log_batches: log.durable().number,
        state_batches: state_log.durable().number,
        folded: folded.0,
        promised: accepted.promised.0,
        last_epoch: accepted.history.last().map_or(0, |start| start.epoch.0),
        end: log.durable().end.0,
    }
}
