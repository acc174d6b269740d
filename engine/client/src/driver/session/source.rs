//! Where an engine gets the stream of records: from the sequencer, or from a *forwarder*, another engine that
//! the sequencer has named.
//!
//! - **R1.** The engine leaves the sequencer's stream only once the forwarder has sent records.
//! - **R2.** The engine follows the sequencer again as soon as the forwarder is lost, or lags behind the
//!   committed log. So a forwarder that hangs holds up its followers only for [`LAG_MAX_NS`].
//!
//! Both streams may arrive at once, because the applied log skips the records that it has.

use halfmoon_transport::{Endpoint, LaneId, Transport};
use halfmoon_wire::{Message, NodeId, Role, SeqNum, broken};

use super::Session;
use super::inbox::Fault;
use crate::directory::Directory;
use crate::requests::Peer;

/// How long a committed record may take to come from a forwarder, in ns. Records usually come before their
/// commit. But a turn of a busy engine takes up to 10 ms, and a record may pass through several engines.
const LAG_MAX_NS: u64 = 50_000_000;

/// The pause before a forwarder that has failed is tried again, in ns.
const RETRY_PAUSE_NS: u64 = 2_000_000_000;

/// The source of the stream.
#[derive(Default)]
pub(super) enum Source {
    /// The active sequencer has sent no records since its welcome, or there is no such sequencer.
    #[default]
    Unknown,
    /// The sequencer sends records. The engine has yet to ask it for another source.
    Found,
    /// The engine follows the sequencer, which has named no forwarder.
    Sequencer,
    /// The sequencer has named this forwarder.
    Forwarder { node: NodeId, address: String, stage: Stage },
}

/// How far an engine is with its forwarder. In all stages but the last, the engine follows the sequencer.
#[derive(Clone, Copy)]
pub(super) enum Stage {
    Down {
        retry_at_ns: u64,
    },
    Dialling(LaneId),
    /// The forwarder has yet to be asked for records.
    Up(LaneId),
    Asked(LaneId),
    /// The records come from the forwarder alone.
    Followed {
        lane: LaneId,
        awaited: Option<Awaited>,
    },
}

/// A committed record that has not come yet.
#[derive(Clone, Copy)]
pub(super) struct Awaited {
    seq: SeqNum,
    until_ns: u64,
}

impl Source {
    /// The forwarder, if a lane to it is up or is being dialled.
    pub(super) const fn lane(&self) -> Option<(NodeId, LaneId)> {
        let Self::Forwarder { node, stage, .. } = self else { return None };
        match *stage {
            Stage::Down { .. } => None,
            Stage::Dialling(lane)
            | Stage::Up(lane)
            | Stage::Asked(lane)
            | Stage::Followed { lane, .. } => Some((*node, lane)),
        }
    }

    /// The forwarder, if the records come from it alone.
    pub(super) const fn followed(&self) -> Option<(NodeId, LaneId)> {
        if matches!(self, Self::Forwarder { stage: Stage::Followed { .. }, .. }) {
            self.lane()
        } else {
            None
        }
    }

    /// Whether this lane leads to the forwarder.
    pub(super) fn is_on(&self, lane: LaneId) -> bool {
        self.lane().is_some_and(|(_, own)| own == lane)
    }

    /// The next time at which there is something to do, even if nothing comes from the network.
    pub(super) fn wake_at_ns(&self) -> Option<u64> {
        let Self::Forwarder { stage, .. } = self else { return None };
        match *stage {
            Stage::Down { retry_at_ns } => Some(retry_at_ns),
            Stage::Followed { awaited, .. } => awaited.map(|awaited| awaited.until_ns),
            Stage::Dialling(_) | Stage::Up(_) | Stage::Asked(_) => None,
        }
    }

    /// Notes that the sequencer has sent records.
    pub(super) fn note_stream(&mut self) {
        if matches!(self, Self::Unknown) {
            *self = Self::Found;
        }
    }

    /// Notes that the lane to the forwarder is up.
    pub(super) fn note_up(&mut self, lane: LaneId) {
        self.set_stage(Stage::Up(lane));
    }

    fn set_stage(&mut self, next: Stage) {
        if let Self::Forwarder { stage, .. } = self {
            *stage = next;
        }
    }
}

impl<D: Directory> Session<D> {
    /// Forgets the source, because the sequencer is lost or has sent another welcome.
    pub(super) fn forget_source(&mut self) {
        self.to_close.extend(self.source.lane().map(|(_, lane)| lane));
        self.source = Source::Unknown;
        self.core.missing_forwarder.take();
    }

    /// Takes the source that the sequencer has named.
    pub(super) fn set_source(&mut self, forwarder: Option<(NodeId, &str)>) {
        // The sequencer names the source again once this engine has asked.
        if matches!(self.source, Source::Unknown | Source::Found) {
            return;
        }

        self.leave_forwarder();
        self.core.missing_forwarder.take();
        self.source = forwarder.map_or(Source::Sequencer, |(node, address)| {
            let stage = Stage::Down { retry_at_ns: 0 };
            Source::Forwarder { node, address: address.to_owned(), stage }
        });
    }

    /// Closes the lane to the forwarder, and follows the sequencer (R2).
    pub(super) fn leave_forwarder(&mut self) {
        if self.source.followed().is_some() && !broken!(ForwarderNotReplaced) {
            let from = self.core.applied_log.borrow().next_needed();
            self.tell_sequencer(&Message::Follow { from });
        }

        self.to_close.extend(self.source.lane().map(|(_, lane)| lane));
        let retry_at_ns = self.core.executor.now_ns().saturating_add(RETRY_PAUSE_NS);
        self.source.set_stage(Stage::Down { retry_at_ns });
    }

    /// Handles a message of the forwarder.
    pub(super) fn forwarder_says(
        &mut self,
        lane: LaneId,
        message: &Message<'_>,
    ) -> Result<(), Fault> {
        let Message::Stream { epoch, first, records } = *message else {
            return Err(Fault::Unexpected("by a forwarder"));
        };
        // One of the two engines has not heard of a takeover yet.
        if epoch != self.core.epoch() {
            self.leave_forwarder();
            return Ok(());
        }

        self.core.applied_log.borrow_mut().extend(epoch, first, records)?;
        if self.source.followed().is_none() {
            // R1.
            self.tell_sequencer(&Message::Unfollow);
            self.source.set_stage(Stage::Followed { lane, awaited: None });
        }
        Ok(())
    }

    /// Takes the next step towards the source that the sequencer wants, and watches that source.
    pub(super) fn tend_source<T: Transport>(&mut self, endpoint: &mut Endpoint<T>) {
        let (node, address, stage) = match &self.source {
            Source::Unknown | Source::Sequencer => return,
            Source::Found => return self.ask_for_source(),
            Source::Forwarder { node, address, stage } => (*node, address, *stage),
        };

        match stage {
            Stage::Down { retry_at_ns } if retry_at_ns <= self.core.executor.now_ns() => {
                let missing = || (node, address.clone(), self.core.executor.now_ns());
                self.core.missing_forwarder.borrow_mut().get_or_insert_with(missing);
                match endpoint.dial(address) {
                    Ok(lane) => self.source.set_stage(Stage::Dialling(lane)),
                    Err(error) => {
                        tracing::warn!(%error, address, "cannot dial a forwarder");
                        self.leave_forwarder();
                    }
                }
            }
            Stage::Up(lane) => {
                self.core.missing_forwarder.take();
                let from = self.core.applied_log.borrow().next_needed();
                match endpoint.send(lane, &[&Message::Follow { from }.to_bytes()]) {
                    Ok(()) => self.source.set_stage(Stage::Asked(lane)),
                    Err(_) => self.leave_forwarder(),
                }
            }
            Stage::Followed { lane, awaited } => self.watch_forwarder(lane, awaited),
            Stage::Down { .. } | Stage::Dialling(_) | Stage::Asked(_) => {}
        }
    }

    fn ask_for_source(&mut self) {
        self.source = Source::Sequencer;
        if self.role == Role::Engine && self.sequencers.active().is_some() {
            let address = self.followers.address.clone();
            self.tell_sequencer(&Message::AskSource { forwards_at: address.as_deref() });
        }
    }

    /// Leaves a forwarder that lags (R2). Watermarks come straight from storage nodes, so they show a lag.
    fn watch_forwarder(&mut self, lane: LaneId, awaited: Option<Awaited>) {
        let now_ns = self.core.executor.now_ns();
        let (committed, next) = {
            let applied_log = self.core.applied_log.borrow();
            (applied_log.committed(), applied_log.next_needed())
        };

        let latest = Awaited { seq: committed, until_ns: now_ns.saturating_add(LAG_MAX_NS) };
        let awaited = [awaited, Some(latest)].into_iter().flatten().find(|one| one.seq >= next);
        let lags = awaited.is_some_and(|awaited| awaited.until_ns <= now_ns);
        if lags && !broken!(LaggingForwarderKept) {
            tracing::info!("the forwarder lags, so this engine follows the sequencer for now");
            self.leave_forwarder();
        } else {
            self.source.set_stage(Stage::Followed { lane, awaited });
        }
    }

    /// Sends a message that must not be lost. If the sequencer takes none, its lane is closed.
    fn tell_sequencer(&mut self, message: &Message<'_>) {
        if !self.core.say(Peer::Sequencer, message) {
            self.to_close.extend(self.sequencers.active());
        }
    }
}
