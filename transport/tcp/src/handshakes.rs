//! A thread that carries out the TLS handshakes of lanes. The signatures of a handshake take a large part of
//! a millisecond, and the node's main thread must not wait that long.
//!
//! At most one step of each lane's handshake waits here, so the number of lanes bounds the queue.

use std::sync::mpsc::{Receiver, Sender, channel};

use halfmoon_reactor::Waker;
use halfmoon_tls::{Certificates, Session, explain};
use halfmoon_transport::LaneId;

use crate::connection::Origin;

/// The main thread's end of the queues to and from the thread for handshakes.
pub(crate) struct Handshakes {
    steps: Sender<Step>,
    results: Receiver<StepResult>,
}

/// The next step of a lane's handshake.
pub(crate) struct Step {
    pub(crate) lane: LaneId,
    pub(crate) handshake: Handshake,
    /// What the peer has sent since the last step.
    pub(crate) received: Vec<u8>,
}

/// How far a handshake is.
pub(crate) enum Handshake {
    /// The handshake begins now. The origin says which side has dialled.
    New(Origin),
    /// The handshake has begun.
    UnderWay(Box<Session>),
}

/// The result of a step.
pub(crate) struct StepResult {
    pub(crate) lane: LaneId,
    /// What has to be sent to the peer.
    pub(crate) send: Vec<u8>,
    pub(crate) progress: Progress,
}

/// What comes after a step.
pub(crate) enum Progress {
    /// The peer has to send more.
    WaitsForPeer(Box<Session>),
    /// The handshake has succeeded. `rest` has the bytes that were received right after its last message.
    Finished { session: Box<Session>, rest: Vec<u8> },
    /// The handshake has failed. The text says why this node refuses the peer, or the peer this node.
    Failed(String),
}

impl Handshakes {
    /// Starts the thread. It ends after this object is dropped. `waker` wakes the node's thread after each
    /// step.
    pub(crate) fn start(certificates: Certificates, waker: Waker) -> Self {
        let (steps, queued_steps) = channel::<Step>();
        let (finished, results) = channel();

        let work = move || {
            for step in queued_steps {
                if finished.send(carry_out(&certificates, step)).is_err() {
                    return;
                }
                waker.wake();
            }
        };

        if let Err(error) = std::thread::Builder::new().name("handshakes".into()).spawn(work) {
            tracing::error!(%error, "the thread for TLS handshakes does not start: no lane comes up");
        }

        Self { steps, results }
    }

    /// Hands a step over to the thread. Returns `false` if the thread is gone.
    pub(crate) fn submit(&self, step: Step) -> bool {
        self.steps.send(step).is_ok()
    }

    /// The result of the next step that has been carried out, if there is one.
    pub(crate) fn next_result(&self) -> Option<StepResult> {
        self.results.try_recv().ok()
    }
}

fn carry_out(certificates: &Certificates, step: Step) -> StepResult {
    let Step { lane, handshake, received } = step;
    let mut send = Vec::new();
    let progress = advance(certificates, handshake, &received, &mut send);
    StepResult { lane, send, progress: progress.unwrap_or_else(Progress::Failed) }
}

/// Takes a handshake one step further. What has to be sent to the peer is appended to `send`.
fn advance(
    certificates: &Certificates,
    handshake: Handshake,
    mut received: &[u8],
    send: &mut Vec<u8>,
) -> Result<Progress, String> {
    let mut session = match handshake {
        Handshake::UnderWay(session) => session,
        Handshake::New(origin) => {
            let loaded = certificates.current();
            let lanes = loaded.lanes().map_err(|error| error.to_string())?;
            let session = match origin {
                Origin::Dialled => lanes.dial(),
                Origin::Accepted => lanes.accept(),
            };
            Box::new(session.map_err(|error| explain(&error))?)
        }
    };

    match session.handshake(&mut received, send) {
        Ok(true) => Ok(Progress::Finished { session, rest: received.to_vec() }),
        Ok(false) => Ok(Progress::WaitsForPeer(session)),
        Err(error) => Err(explain(&error)),
    }
}
