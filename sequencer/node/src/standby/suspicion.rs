//! What a standby does while it misses the active sequencer: it asks the members whether they have lost it,
//! too. [`halfmoon_order::takeover`] has the rules.

use halfmoon_order::takeover::{Contact, Finding, Inquiry, Suspect};
use halfmoon_wire::NodeId;

use super::Standby;

/// A standby logs a warning once it has missed the active sequencer for this long, and members still hear it,
/// in ns.
const WARN_AFTER_NS: u64 = 2_000_000_000;

/// The state of a standby that misses the active sequencer.
#[derive(Debug)]
pub(super) struct Suspicion {
    /// What is wrong with the active sequencer.
    why: &'static str,
    since_ns: u64,
    /// Whether the standby has logged that only its own link is broken.
    pub(super) has_warned: bool,
    pub(super) inquiry: Inquiry,
}

impl Standby {
    /// Notes that the active sequencer is missed, until its next heartbeat. `why` says what is wrong with it.
    pub(super) fn suspect(&mut self, now_ns: u64, why: &'static str) {
        self.suspicion.get_or_insert_with(|| Suspicion {
            why,
            since_ns: now_ns,
            has_warned: false,
            inquiry: Inquiry::new(),
        });
    }

    /// Whether the active sequencer is missed.
    pub(crate) const fn has_suspicion(&self) -> bool {
        self.suspicion.is_some()
    }

    /// Returns whether all members must be asked for their contact with the active sequencer now.
    pub(crate) fn take_question(&mut self, now_ns: u64) -> bool {
        let suspect = self.as_suspect();
        let suspicion = self.suspicion.as_mut();
        suspicion.is_some_and(|suspicion| suspicion.inquiry.take_question(now_ns, suspect))
    }

    /// Notes the answer of a member.
    pub(crate) fn note_contact(&mut self, now_ns: u64, node: NodeId, contact: Contact) {
        let Some(suspicion) = &mut self.suspicion else { return };
        suspicion.inquiry.note_answer(now_ns, node, contact);
        if contact.epoch > self.view.epoch {
            // Another sequencer has taken over.
            self.next_check_ns = now_ns;
        }
    }

    /// Returns why this standby must take over now, if it must. `members` lists all members, and whether
    /// each is connected.
    pub(crate) fn reason_to_take_over(
        &mut self,
        now_ns: u64,
        members: &[(NodeId, bool)],
    ) -> Option<&'static str> {
        let (suspect, other) = (self.as_suspect(), self.active().filter(|node| *node != self.own));
        let suspicion = self.suspicion.as_mut()?;
        let Some(active) = other else {
            // No other sequencer holds the last epoch, so there is nobody to ask about.
            let connected = members.iter().filter(|(_, is_connected)| *is_connected).count();
            return (connected > members.len() / 2).then_some(suspicion.why);
        };

        match suspicion.inquiry.finding(now_ns, suspect, members.iter().copied()) {
            Finding::Lost => return Some(suspicion.why),
            Finding::StillHeard if now_ns.saturating_sub(suspicion.since_ns) >= WARN_AFTER_NS => {
                if !std::mem::replace(&mut suspicion.has_warned, true) {
                    tracing::warn!(
                        active = active.0,
                        "this standby does not hear the active sequencer, but storage nodes do: check \
                         the network between the two sequencers"
                    );
                }
            }
            Finding::StillHeard | Finding::NoQuorum => {}
        }
        None
    }

    const fn as_suspect(&self) -> Suspect {
        Suspect { epoch: self.view.epoch, timeout_ns: self.suspect_ns }
    }
}
