//! Finds out which nodes answer. A [`Greeter`] opens a lane to each address, sends a greeting, and perhaps
//! asks a question.
//!
//! Connecting is not enough, because the system accepts connections even for a process that hangs. Only a
//! process that runs answers a greeting.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use halfmoon_reactor::{Options, Reactor, ReactorError, SharedReactor};
use halfmoon_transport::{DownReason, Endpoint, EndpointOptions, Event, LaneId};

use crate::Tcp;

/// What a peer has sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reply<'a> {
    /// The peer's hello.
    Hello(&'a [u8]),
    /// A message.
    Message(&'a [u8]),
}

/// The next step after a peer's message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// Nothing more is needed from this peer.
    Done,
    /// Wait for the next message.
    Wait,
    /// Ask the peer this, and wait for its answer.
    Ask(Vec<u8>),
}

/// Sends `hello` to all addresses at once, and then closes the lanes. See [`Greeter::greet`].
///
/// # Errors
/// The system provides no reactor.
pub fn greet(
    addresses: &[String],
    hello: &[u8],
    within: Duration,
    on_reply: impl FnMut(usize, Reply<'_>) -> Next,
) -> Result<(), ReactorError> {
    Greeter::new(hello)?.greet(addresses, within, on_reply)
}

/// Greets the same peers again and again, and keeps the lanes to them in between. Each call of
/// [`greet`](Self::greet) is a *round*.
pub struct Greeter {
    reactor: SharedReactor,
    endpoint: Endpoint<Tcp>,
    /// The lanes that are up, by address, with the hello that the peer sent when its lane came up.
    known: BTreeMap<String, (LaneId, Vec<u8>)>,
    /// Why lanes went down in the last round, by address. Only reasons that need an operator are kept.
    refused: BTreeMap<String, DownReason>,
}

/// A peer that still has to send something in this round.
struct PendingPeer {
    lane: LaneId,
    /// Whether the lane is from an earlier round. If it turns out to be dead, the address is dialled again.
    is_reused: bool,
}

impl Greeter {
    /// Creates a greeter that introduces itself with `hello`.
    ///
    /// # Errors
    /// The system provides no reactor.
    pub fn new(hello: &[u8]) -> Result<Self, ReactorError> {
        let reactor = Reactor::shared(Options::default())?;
        let options = EndpointOptions::new(hello.to_vec());
        let endpoint = Endpoint::new(Tcp::of_process(reactor.clone()), options);
        Ok(Self { reactor, endpoint, known: BTreeMap::new(), refused: BTreeMap::new() })
    }

    /// Why nothing was heard from an address in the last round. Only reasons that need an operator are
    /// returned: a wrong version, or a peer that is not trusted.
    #[must_use]
    pub fn refused(&self, address: &str) -> Option<&DownReason> {
        self.refused.get(address)
    }

    /// Greets all addresses at once. `on_reply` gets the index of an address and what its peer has sent.
    ///
    /// If there is a lane to a peer already, `on_reply` gets the hello from the start of that lane. This
    /// hello does not show that the peer answers now. To find that out, ask the peer a question.
    ///
    /// The call blocks. It ends when nothing more is needed from any peer, or after `within`. A peer that has
    /// sent nothing by then counts as not answering.
    ///
    /// # Errors
    /// The reactor fails.
    pub fn greet(
        &mut self,
        addresses: &[String],
        within: Duration,
        mut on_reply: impl FnMut(usize, Reply<'_>) -> Next,
    ) -> Result<(), ReactorError> {
        self.close_others(addresses);
        self.refused.clear();

        // One entry for each address. It is `None` once nothing more is expected from there.
        let mut pending: Vec<Option<PendingPeer>> = Vec::new();
        for (index, address) in addresses.iter().enumerate() {
            pending.push(match self.known.get(address) {
                Some((lane, hello)) => {
                    let next = on_reply(index, Reply::Hello(hello));
                    let lane = *lane;
                    self.carry_out(lane, next).then_some(PendingPeer { lane, is_reused: true })
                }
                None => self.dial(address),
            });
        }

        let end = Instant::now() + within;
        while pending.iter().any(Option::is_some) {
            let has_more = self.turn(addresses, &mut pending, &mut on_reply);
            let left = end.saturating_duration_since(Instant::now());
            // Once all peers have answered, nothing more arrives, so another wait would last until `end`.
            if left.is_zero() || pending.iter().all(Option::is_none) {
                break;
            }
            self.reactor.borrow_mut().wait(if has_more { Duration::ZERO } else { left })?;
        }

        // The lane of a peer that has not answered may be dead. So the peer is dialled again in the next
        // round.
        for silent in pending.into_iter().flatten() {
            self.endpoint.close(silent.lane);
            self.known.retain(|_, (lane, _)| *lane != silent.lane);
        }
        self.endpoint.flush();
        Ok(())
    }

    /// Handles the events that have arrived. Returns whether there is more to do now.
    fn turn(
        &mut self,
        addresses: &[String],
        pending: &mut [Option<PendingPeer>],
        on_reply: &mut impl FnMut(usize, Reply<'_>) -> Next,
    ) -> bool {
        // The endpoint can neither send nor dial while it is polled. So two lists are collected for later.
        // `next_steps` has the address's index, the lane and the next step of each reply. `lost` has the
        // indexes of the addresses whose lanes went down.
        let mut next_steps = Vec::new();
        let mut lost = Vec::new();

        let index_of = |lane| {
            let has_lane = |peer: &PendingPeer| peer.lane == lane;
            pending.iter().position(|peer| peer.as_ref().is_some_and(has_lane))
        };
        let (known, refused) = (&mut self.known, &mut self.refused);
        let turn = self.endpoint.poll(&mut |event| match event {
            Event::Up { lane, hello, .. } => {
                let Some(index) = index_of(lane) else { return };
                known.insert(addresses[index].clone(), (lane, hello.to_vec()));
                next_steps.push((index, lane, on_reply(index, Reply::Hello(hello))));
            }
            Event::Message { lane, bytes } => {
                let Some(index) = index_of(lane) else { return };
                next_steps.push((index, lane, on_reply(index, Reply::Message(bytes))));
            }
            Event::Down { lane, reason } => {
                known.retain(|_, (known_lane, _)| *known_lane != lane);
                let Some(index) = index_of(lane) else { return };
                if reason.needs_operator() {
                    refused.insert(addresses[index].clone(), reason);
                }
                lost.push(index);
            }
            Event::Written { .. } | Event::Room { .. } => {}
        });

        for (index, lane, next) in next_steps {
            if !self.carry_out(lane, next) {
                pending[index] = None;
            }
        }

        for index in lost {
            let was_reused = pending[index].take().is_some_and(|peer| peer.is_reused);
            pending[index] = if was_reused { self.dial(&addresses[index]) } else { None };
        }

        self.endpoint.flush();
        turn.more
    }

    /// Dials an address. Returns `None` if that is impossible: then no reply can come from there.
    fn dial(&mut self, address: &str) -> Option<PendingPeer> {
        Some(PendingPeer { lane: self.endpoint.dial(address).ok()?, is_reused: false })
    }

    /// Sends the next question to a peer, if there is one. Returns whether the peer has to send more.
    fn carry_out(&mut self, lane: LaneId, next: Next) -> bool {
        match next {
            Next::Done => false,
            Next::Wait => true,
            Next::Ask(question) => {
                // If the lane does not take the question, it is down, and an event will say so.
                self.endpoint.send(lane, &[&question]).ok();
                true
            }
        }
    }

    /// Closes the lanes to all addresses that are not among `addresses`.
    fn close_others(&mut self, addresses: &[String]) {
        let endpoint = &mut self.endpoint;
        self.known.retain(|address, (lane, _)| {
            let is_wanted = addresses.contains(address);
            if !is_wanted {
                endpoint.close(*lane);
            }
            is_wanted
        });
    }
}
