//! One node that a supervisor keeps running: its process, and when it is started again.

use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_wire::NodeId;

use super::trouble::{self, Trouble};
use super::{DownNode, Kind};
use crate::local::layout;
use crate::node::child_messages::ChildMessages;
use crate::node::exit_reason::ExitReason;

/// If a process ends sooner than this after its start, the start counts as failed.
const SHORT_LIFE: Duration = Duration::from_secs(2);
/// How long a node has to serve before its trouble counts as over.
const RECOVERED_AFTER: Duration = Duration::from_secs(10);

/// A node with its process, if it runs.
pub(super) struct Node {
    pub(super) kind: Kind,
    pub(super) id: NodeId,
    /// Where an engine takes requests.
    pub(super) http: SocketAddr,
    pub(super) child: Option<Child>,
    /// The messages of the child on its standard output.
    pub(super) messages: ChildMessages,
    pub(super) started: Instant,
    /// The node is not started before this time.
    pub(super) not_before: Instant,
    /// A benchmark has killed the node, and wants it to stay down until this time.
    pub(super) held_until: Instant,
    /// The number of failed starts in a row.
    failed_starts: u32,
    /// The reason for the last exit, until the node has served for [`RECOVERED_AFTER`] again.
    pub(super) trouble: Option<Trouble>,
    /// When the node began to serve. This is checked only while there is trouble.
    serves_since: Option<Instant>,
    /// The free bytes on the node's disk when the node was started.
    pub(super) free_bytes_at_start: u64,
    /// Set if the node was replaced. It is killed if it has not ended by this time, and is not started again.
    pub(super) leaves_by: Option<Instant>,
}

impl Node {
    pub(super) fn new(kind: Kind, id: NodeId, http: SocketAddr) -> Self {
        let now = Instant::now();
        Self {
            kind,
            id,
            http,
            child: None,
            messages: ChildMessages::default(),
            started: now,
            not_before: now,
            held_until: now,
            failed_starts: 0,
            trouble: None,
            serves_since: None,
            free_bytes_at_start: 0,
            leaves_by: None,
        }
    }

    pub(super) fn is_standby(&self) -> bool {
        self.kind == Kind::Sequencer && self.id != layout::SEQUENCER
    }

    /// The node's process, or an error if the node is down.
    pub(super) fn running(&mut self) -> anyhow::Result<&mut Child> {
        self.child.as_mut().context("the node is not running")
    }

    /// Whether the node should be started now.
    pub(super) fn is_due(&self, directory: &Path) -> bool {
        let may_be_over = |trouble: &Trouble| trouble.may_be_over(directory);
        self.child.is_none()
            && self.leaves_by.is_none()
            && Instant::now() >= self.not_before
            && self.trouble.as_ref().is_none_or(may_be_over)
    }

    /// Whether the reason why the node is down has been logged already. If so, the node's next process logs
    /// nothing before it serves.
    pub(super) fn is_reason_logged(&self) -> bool {
        let has_lasting_reason = |trouble: &Trouble| trouble.exit_reason != ExitReason::Failed;
        self.failed_starts >= 2 || self.trouble.as_ref().is_some_and(has_lasting_reason)
    }

    /// Handles the end of the node's process.
    pub(super) fn ended(&mut self, status: ExitStatus, directory: &Path) {
        let why = self.messages.take_end_reason().unwrap_or_else(|| status.to_string());
        // If a signal kills a process that has run for a while, that does not count as a failed start.
        let was_killed = status.signal().is_some() && self.started.elapsed() >= SHORT_LIFE;
        if was_killed {
            self.trouble = None;
        }
        let exit_reason = match ExitReason::from_status(status) {
            // Such a node has met a twin. The supervisor's own node takes its number back.
            ExitReason::Unusable if self.kind != Kind::Storage => ExitReason::Failed,
            exit_reason @ (ExitReason::Failed | ExitReason::Full | ExitReason::Unusable) => {
                exit_reason
            }
        };
        self.note_down(exit_reason, why, directory);
    }

    /// Handles a failure to start the node's process.
    pub(super) fn not_started(&mut self, why: &anyhow::Error, directory: &Path) {
        self.note_down(ExitReason::of(why), format!("{why:#}"), directory);
    }

    /// Notes that the node is down, decides when it is started again, and logs the reason if that is new.
    fn note_down(&mut self, exit_reason: ExitReason, why: String, directory: &Path) {
        self.child = None;
        self.serves_since = None;
        let was_short = self.started.elapsed() < SHORT_LIFE;
        self.failed_starts = match &self.trouble {
            Some(_) => self.failed_starts.saturating_add(1),
            None => u32::from(was_short),
        };
        let pause_ends = Instant::now() + trouble::pause(self.failed_starts);
        self.not_before = pause_ends.max(self.held_until);

        let free = trouble::free_bytes(directory).min(self.free_bytes_at_start);
        let trouble = Trouble::new(exit_reason, why, free);
        let (kind, node, why) = (self.kind.name(), self.id, &trouble.why);
        if self.trouble.as_ref().is_some_and(|known| known.is_like(&trouble)) {
            tracing::debug!("{kind} {node} ended again ({why})");
        } else {
            tracing::warn!("{kind} {node} ended ({why}), {}", trouble.outlook());
        }
        self.trouble = Some(trouble);
    }

    /// Notes whether the node serves after trouble. The trouble is over once the node has served for a while.
    pub(super) fn check_recovery(&mut self, is_serving: bool) {
        if !is_serving {
            return;
        }
        let serves_since = *self.serves_since.get_or_insert_with(Instant::now);
        if serves_since.elapsed() >= RECOVERED_AFTER {
            if self.is_reason_logged() {
                tracing::info!("{} {} serves again", self.kind.name(), self.id);
            }
            self.trouble = None;
            self.failed_starts = 0;
        }
    }

    /// The node's entry in the file of nodes that are down, which `halfmoon status` reads. `None` unless the
    /// node may need a person's help.
    pub(super) fn down(&self) -> Option<DownNode> {
        let why = if let Some(why) = self.messages.waits_for() {
            why
        } else if self.serves_since.is_none() && self.is_reason_logged() {
            self.trouble.as_ref()?.why.as_str()
        } else {
            return None;
        };
        Some(DownNode::new(self.kind, self.id, why))
    }
}
