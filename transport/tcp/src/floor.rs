//! Measures D, the time of a small message in one direction. No message between nodes of this machine can be
//! faster.
//!
//! D is half the round trip of a 64-byte message between two threads that wait as the nodes of a cluster do.

use std::time::{Duration, Instant};

use halfmoon_reactor::{Options, Reactor, ReactorError};
use halfmoon_transport::{Endpoint, EndpointOptions, Event, LaneId, ListenError};

use crate::{Tcp, UnixSockets};

/// Why D could not be measured.
#[derive(Debug, thiserror::Error)]
pub enum FloorError {
    /// The reactor cannot be created, or has failed.
    #[error(transparent)]
    Reactor(#[from] ReactorError),
    /// The end that echoes cannot listen.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The two ends did not connect, or lost their connection.
    #[error("the two ends of the measurement lost their connection")]
    Lost,
}

/// The longest wait for the other end.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Measures D `rounds` times. The time from the beginning of one round to the next is `interval`; if it is
/// zero, rounds follow each other without a pause. With pauses, D is longer on a machine whose processors
/// fall asleep.
pub fn one_way_delays(
    rounds: usize,
    interval: Duration,
    options: Options,
    sockets: UnixSockets,
) -> Result<Vec<Duration>, FloorError> {
    let (address_sender, address_receiver) = std::sync::mpsc::channel();
    let echo = std::thread::spawn(move || echo(options, sockets, &address_sender));
    let address = address_receiver.recv().map_err(|_| FloorError::Lost)?;
    let samples = ping(&address, rounds, interval, options);
    echo.join().map_err(|_| FloorError::Lost)??;
    samples
}

/// One of the two ends of the measurement.
struct End {
    reactor: halfmoon_reactor::SharedReactor,
    endpoint: Endpoint<Tcp>,
}

impl End {
    fn new(options: Options, sockets: UnixSockets) -> Result<Self, FloorError> {
        let reactor = Reactor::shared(options)?;
        let transport = Tcp::new(reactor.clone()).with_unix_sockets(sockets);
        let endpoint = Endpoint::new(transport, EndpointOptions::new(Vec::new()));
        Ok(Self { reactor, endpoint })
    }

    /// Waits until `wanted` returns something for an event, and returns that.
    fn next<R>(&mut self, mut wanted: impl FnMut(Event<'_>) -> Option<R>) -> Result<R, FloorError> {
        let end = Instant::now() + TIMEOUT;
        loop {
            let mut found = None;
            self.endpoint.poll(&mut |event| found = found.take().or_else(|| wanted(event)));
            if let Some(found) = found {
                return Ok(found);
            }
            if Instant::now() > end {
                return Err(FloorError::Lost);
            }
            self.reactor.borrow_mut().wait(TIMEOUT)?;
        }
    }
}

/// Sends its address to `address_sender`, and then sends back each message until the other end closes the
/// lane.
fn echo(
    options: Options,
    sockets: UnixSockets,
    address_sender: &std::sync::mpsc::Sender<String>,
) -> Result<(), FloorError> {
    let mut end = End::new(options, sockets)?;
    let address = end.endpoint.listen("127.0.0.1:0")?;
    address_sender.send(address).map_err(|_| FloorError::Lost)?;
    loop {
        // `None` if the lane is down.
        let message: Option<(LaneId, Vec<u8>)> = end.next(|event| match event {
            Event::Message { lane, bytes } => Some(Some((lane, bytes.to_vec()))),
            Event::Down { .. } => Some(None),
            Event::Up { .. } | Event::Written { .. } | Event::Room { .. } => None,
        })?;
        let Some((lane, bytes)) = message else { return Ok(()) };
        end.endpoint.send(lane, &[&bytes]).map_err(|_| FloorError::Lost)?;
        end.endpoint.flush();
    }
}

/// Sends one message in each round, and waits for it to come back. Returns half the time of each round.
fn ping(
    address: &str,
    rounds: usize,
    interval: Duration,
    options: Options,
) -> Result<Vec<Duration>, FloorError> {
    let mut end = End::new(options, UnixSockets::Everywhere)?;
    let lane = end.endpoint.dial(address).map_err(|_| FloorError::Lost)?;
    let up = |event: Event<'_>| matches!(event, Event::Up { .. }).then_some(());
    end.next(up)?;

    let mut samples = Vec::with_capacity(rounds);
    let mut due = Instant::now();
    for _ in 0..rounds {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        due += interval;
        let begin = Instant::now();
        end.endpoint.send(lane, &[&[7; 64]]).map_err(|_| FloorError::Lost)?;
        end.endpoint.flush();
        end.next(|event| matches!(event, Event::Message { .. }).then_some(()))?;
        samples.push(begin.elapsed() / 2);
    }

    end.endpoint.close(lane);
    end.endpoint.flush();
    end.next(|event| matches!(event, Event::Down { .. }).then_some(()))?;
    Ok(samples)
}
