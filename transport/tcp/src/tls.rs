//! Lanes with TLS. For the reactor, encrypted bytes are like any others. They are encrypted right before they
//! are sent, and decrypted right after they were received.

use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_reactor::Op;
use halfmoon_tls::{Error, Name, Session, explain};
use halfmoon_transport::{DownReason, LaneId};
use halfmoon_wire::{Hello, Role, broken};

use crate::connection::{Connection, Outbound, RECEIVE_BYTES, Stage};
use crate::handshakes::{Handshake, Handshakes, Progress, Step, StepResult};
use crate::tcp::Tcp;

/// The most bytes that are encrypted at once. Meanwhile, nothing else happens on the node's thread.
const ENCRYPT_BYTES: usize = 128 * 1024;

/// The most bytes that one receive takes during a handshake. The limit is low, because the peer is not
/// authenticated yet.
const HANDSHAKE_BYTES: usize = 16 * 1024;

/// The shortest time between two log lines about peers that were turned away.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The TLS state of a lane.
pub(crate) struct Tls {
    /// `None` before the handshake, and while the thread for handshakes has the session.
    session: Option<Box<Session>>,
    /// The buffer for receiving encrypted bytes. It is empty while the reactor has it.
    pub(crate) inbox: Vec<u8>,
    /// Encrypted bytes that leave next.
    outbox: Vec<u8>,
    /// The number of bytes in `outbox` that were sent already.
    sent: usize,
    /// The nodes and users that the peer's certificate names.
    names: Vec<Name>,
}

impl Tls {
    pub(crate) fn new() -> Self {
        Self {
            session: None,
            inbox: vec![0; HANDSHAKE_BYTES],
            outbox: Vec::new(),
            sent: 0,
            names: Vec::new(),
        }
    }

    /// Takes back an outbox that was given to the reactor, and whose bytes up to `end` were sent. The rest
    /// leaves before all that was added to the new outbox meanwhile.
    pub(crate) fn note_sent(&mut self, mut buffer: Vec<u8>, end: usize) {
        if end < buffer.len() {
            buffer.extend_from_slice(&self.outbox);
            (self.outbox, self.sent) = (buffer, end);
        } else if self.outbox.is_empty() {
            // The memory of the buffer is used again.
            buffer.clear();
            (self.outbox, self.sent) = (buffer, 0);
        }
    }

    /// Fills the outbox with what has to leave next, unless the outbox still has bytes to send.
    fn fill_outbox(&mut self, out: &mut Outbound, copy: &mut Vec<u8>) -> Result<(), Error> {
        let Some(session) = &mut self.session else { return Ok(()) };
        if !self.outbox.is_empty() {
            return Ok(());
        }

        session.take_encrypted(&mut self.outbox)?;
        let mut room = ENCRYPT_BYTES;
        while room > 0 {
            let encrypt = |plain: &[u8]| session.encrypt(plain, &mut self.outbox);
            let Some(count) = out.encrypt_next(room, copy, encrypt)? else { break };
            room -= count;
        }
        Ok(())
    }
}

/// Logs that peers were turned away, at most once a second, so that a stranger cannot fill the log.
#[derive(Default)]
pub(crate) struct Refusals {
    last_logged: Option<Instant>,
    /// How many refusals were not logged since then.
    unlogged: u64,
}

impl Refusals {
    pub(crate) fn log(&mut self, connection: &Connection, why: &str) {
        let now = Instant::now();
        if self.last_logged.is_some_and(|last| now < last + REFUSAL_LOG_INTERVAL) {
            self.unlogged += 1;
            return;
        }
        self.last_logged = Some(now);
        let others = std::mem::take(&mut self.unlogged);
        let peer = connection.peer().map_or_else(|| "a peer".to_owned(), |peer| peer.to_string());
        tracing::warn!(%peer, others, "a connection is turned away: {why}");
    }
}

impl Tcp {
    /// Hands the next step of a lane's handshake to the thread for handshakes. `received` is what the peer
    /// has sent since the last step.
    pub(crate) fn handshake(&mut self, lane: LaneId, received: Vec<u8>) {
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        let (Some(tls), Some(handshakes)) = (&mut connection.tls, &self.handshakes) else {
            return;
        };

        let handshake = match tls.session.take() {
            Some(session) => Handshake::UnderWay(session),
            None => Handshake::New(connection.origin),
        };
        if !handshakes.submit(Step { lane, handshake, received }) {
            let why = "this node has no thread for TLS handshakes".to_owned();
            self.take_down(lane, DownReason::Untrusted { why });
        }
    }

    /// Takes the results of the steps that the thread for handshakes has carried out.
    pub(crate) fn take_handshakes(&mut self) {
        while let Some(result) = self.handshakes.as_ref().and_then(Handshakes::next_result) {
            self.apply_step(result);
        }
    }

    /// Goes on with a lane after a step of its handshake.
    fn apply_step(&mut self, StepResult { lane, send, progress }: StepResult) {
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        let Some(tls) = &mut connection.tls else { return };
        tls.outbox.extend(send);

        match progress {
            Progress::WaitsForPeer(session) => {
                tls.session = Some(session);
                self.receive(lane);
            }
            Progress::Finished { session, rest } => {
                tls.names = session.names();
                tls.session = Some(session);
                tls.inbox = vec![0; RECEIVE_BYTES];
                connection.inbox = vec![0; RECEIVE_BYTES];
                connection.stage = Stage::Greeting;
                self.note_received(lane);
                if self.decrypt(lane, &rest).is_some() {
                    self.receive(lane);
                }
            }
            // The lane ends once the peer has been told.
            Progress::Failed(why) => {
                connection.closing.get_or_insert(DownReason::Untrusted { why });
            }
        }

        self.send_next(lane);
    }

    /// Handles encrypted bytes that have arrived: the first `count` bytes of the inbox.
    pub(crate) fn handle_encrypted(&mut self, lane: LaneId, count: usize) {
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        let Some(tls) = &mut connection.tls else { return };
        if connection.stage == Stage::Securing {
            let received = tls.inbox[..count].to_vec();
            return self.handshake(lane, received);
        }

        // The inbox is put back afterwards, unless the lane went down.
        let inbox = std::mem::take(&mut tls.inbox);
        let decrypted = self.decrypt(lane, &inbox[..count]);
        if let Some(tls) = self.lanes.get_mut(lane).and_then(|connection| connection.tls.as_mut()) {
            tls.inbox = inbox;
        }
        if decrypted.is_some() {
            self.receive(lane);
        }
    }

    /// Decrypts bytes, and applies all complete frames. Returns `None` if that took the lane down.
    fn decrypt(&mut self, lane: LaneId, mut encrypted: &[u8]) -> Option<()> {
        loop {
            let connection = self.lanes.get_mut(lane)?;
            connection.make_room();
            let session = connection.tls.as_mut()?.session.as_mut()?;
            match session.decrypt(&mut encrypted, &mut connection.inbox[connection.filled..]) {
                Ok(0) => return Some(()),
                Ok(count) => connection.filled += count,
                Err(error) => {
                    let reason = match (connection.stage, &error) {
                        (Stage::Up, Error::AlertReceived(_)) => DownReason::PeerClosed,
                        (Stage::Up, _) => DownReason::Corrupt,
                        (_, error) => DownReason::Untrusted { why: explain(error) },
                    };
                    self.take_down(lane, reason);
                    return None;
                }
            }
            self.apply_frames(lane)?;
        }
    }

    /// Sends what has to leave next on a lane with TLS.
    pub(crate) fn send_encrypted(&mut self, lane: LaneId) {
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        let Some(tls) = &mut connection.tls else { return };
        if connection.out.sending {
            return;
        }

        if !connection.out.broken {
            if connection.stage != Stage::Securing
                && tls.fill_outbox(&mut connection.out, &mut self.copy_buffer).is_err()
            {
                return self.take_down(lane, DownReason::Corrupt);
            }
            if !tls.outbox.is_empty() {
                let buffer = std::mem::take(&mut tls.outbox);
                let from = std::mem::take(&mut tls.sent);
                connection.out.sending = true;
                let socket = Arc::clone(&connection.socket);
                return self.start(lane.raw(), Op::Send { socket, buffer, from });
            }
        }

        if let Some(reason) = connection.closing.take() {
            self.take_down(lane, reason);
        }
    }

    /// Checks what a peer says of itself against its certificate.
    pub(crate) fn check_hello(&self, lane: LaneId, hello: &[u8]) -> Result<(), DownReason> {
        let tls = self.lanes.get(lane).and_then(|connection| connection.tls.as_ref());
        // A lane may end in the turn in which its greeting arrives. Its certificate is gone then.
        if tls.is_none() && self.handshakes.is_some() {
            return Err(DownReason::PeerClosed);
        }
        // If the hello cannot be parsed, it is not refused here. The node's role refuses it, and can say what
        // is wrong.
        let (Some(tls), Ok(hello)) = (tls, Hello::parse(hello)) else { return Ok(()) };
        check_claim(&tls.names, &hello).map_err(|why| DownReason::Untrusted { why })
    }
}

/// Checks that a peer is the node that it claims to be: its certificate, which is for `names`, has to name
/// that node. Any peer may claim to be an observer, the role that only reads.
fn check_claim(names: &[Name], hello: &Hello) -> Result<(), String> {
    let claimed = format!("{}-{}", hello.role.name(), hello.node);
    let is_named = names.iter().any(|name| name.holder() == claimed);
    if hello.role == Role::Observer || is_named || broken!(OtherNodeTrusted) {
        return Ok(());
    }
    let names = names.iter().map(Name::holder).collect::<Vec<_>>().join(", ");
    Err(format!("it says that it is {claimed}, and its certificate is for {names}"))
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn a_certificate_is_for_one_role_and_one_number() {
        let names = ["storage-1", "engine-21"].map(|holder| Name::new(holder, "prod").unwrap());
        let claim = |role, node| {
            let hello = Hello { cluster: 7, role, node: NodeId(node), incarnation: Incarnation(1) };
            check_claim(&names, &hello)
        };
        assert_eq!(claim(Role::Storage, 1), Ok(()));
        assert_eq!(claim(Role::Engine, 21), Ok(()));
        assert_eq!(claim(Role::Observer, 77), Ok(()));
        let why = claim(Role::Storage, 2).unwrap_err();
        assert!(
            why.contains("it is storage-2") && why.contains("for storage-1, engine-21"),
            "{why}"
        );
        assert!(claim(Role::Sequencer, 1).is_err());
    }

    #[test]
    fn each_planted_bug_is_found() {
        use halfmoon_wire::broken::assert_found;
        let test = a_certificate_is_for_one_role_and_one_number;
        assert_found(&[("OtherNodeTrusted", test)]);
    }
}
