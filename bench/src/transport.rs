//! The benchmark `transport`: the cost of lanes alone, without the rest of a cluster. It measures the delay
//! in one direction, the number of small messages in a second, and the bandwidth, over each transport and
//! with each polling mode. For comparison, the same run measures plain sockets.
//!
//! The two ends of a lane are two processes, as nodes are. Over `local`, they are two threads of one process.
//! The other end stops after one measurement: if it kept spinning, it would take processor time away from the
//! next measurement.
//!
//! Between two hosts with RDMA, a *check* (`check.rs`) comes before the measurements.

mod check;
mod command;
mod diagnosis;
mod end;
mod other_host;
mod pattern;
mod peer;
pub mod perftest;
pub mod raw;

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use anyhow::{Context as _, bail};
use halfmoon_rdma::{Choice, Rdma};
use halfmoon_reactor::{Options, Polling, Reactor};
use halfmoon_transport::{Carrier, LocalNet, Transport};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::rounds::median;
pub use command::Arguments;
pub(crate) use command::{results, run};
pub use end::MESSAGE_MAX_BYTES;
use end::{End, SMALL_BYTES};

/// The longest delay that is measured, in ns. Longer ones count as this one.
const DELAY_MAX_NS: u64 = 10_000_000_000;
/// The number of small messages in a round, whose rate is measured.
const RATE_MESSAGES: usize = 50_000;
/// The size of each of these small messages.
pub const RATE_BYTES: usize = SMALL_BYTES;

/// The transport of a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TransportKind {
    /// The memory of one process.
    Local,
    /// TCP.
    Tcp,
    /// RDMA.
    Rdma,
}

impl TransportKind {
    /// The name in flags and reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Tcp => "tcp",
            Self::Rdma => "rdma",
        }
    }

    const fn choice(self) -> Choice {
        match self {
            Self::Local | Self::Tcp => Choice::Tcp,
            Self::Rdma => Choice::Rdma,
        }
    }
}

/// How much is measured.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Sizes of messages whose delay is measured, in bytes; at most [`MESSAGE_MAX_BYTES`].
    pub sizes: Vec<usize>,
    /// The number of round trips for each size, in each round.
    pub pings: usize,
}

/// Delays of messages of one size, over all rounds.
#[derive(Clone)]
pub struct Delays {
    /// The size of a message.
    pub bytes: usize,
    /// Half of the round-trip time of each message, in ns.
    pub all_ns: Histogram<u64>,
    /// The median of each round, in ns.
    pub medians_ns: Vec<u64>,
}

/// The figures of one transport with one polling mode, over all rounds.
#[derive(Clone, Default)]
pub struct Measured {
    /// The delays for each size of the plan.
    pub delays: Vec<Delays>,
    /// Small messages per second in each round.
    pub rates_per_s: Vec<f64>,
    /// Bytes per second of large writes in each round.
    pub bandwidths_per_s: Vec<f64>,
}

impl Delays {
    fn new(bytes: usize) -> Self {
        let all_ns =
            Histogram::new_with_bounds(1, DELAY_MAX_NS, 3).expect("constant, valid bounds");
        Self { bytes, all_ns, medians_ns: Vec::new() }
    }

    /// Adds a round.
    #[expect(clippy::cast_precision_loss, reason = "times far below 2^53 ns")]
    fn add(&mut self, round_ns: Vec<u64>) {
        round_ns.iter().for_each(|ns| self.all_ns.saturating_record(*ns));
        self.medians_ns.push(median(round_ns.into_iter().map(|ns| ns as f64)) as u64);
    }

    /// The median of all rounds, in ns. This is the figure to compare.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "times far below 2^53 ns")]
    pub fn median_ns(&self) -> f64 {
        self.all_ns.value_at_quantile(0.5) as f64
    }
}

impl Measured {
    /// The delays of messages of this size.
    fn delays_of(&mut self, bytes: usize) -> &mut Delays {
        let known = self.delays.iter().position(|delays| delays.bytes == bytes);
        let index = known.unwrap_or(self.delays.len());
        if known.is_none() {
            self.delays.push(Delays::new(bytes));
        }
        &mut self.delays[index]
    }

    /// Adds a round over plain sockets. [`raw::serve`] must be listening at `address`.
    ///
    /// # Errors
    /// The other end cannot be reached, or goes away.
    pub fn add_raw(&mut self, polling: Polling, address: &str, plan: &Plan) -> anyhow::Result<()> {
        for bytes in plan.sizes.iter().copied() {
            let round_ns = raw::delays(polling, address, bytes, plan.pings)?;
            self.delays_of(bytes).add(round_ns);
        }
        Ok(())
    }

    /// Adds a round over TCP or RDMA. [`serve`] must be listening at `address`.
    ///
    /// # Errors
    /// The other end cannot be reached over this transport, or goes away.
    pub fn add(
        &mut self,
        transport: TransportKind,
        polling: Polling,
        address: &str,
        plan: &Plan,
    ) -> anyhow::Result<()> {
        let reactor = Reactor::shared(options(polling))?;
        let wire = halfmoon_rdma::wire(reactor.clone(), transport.choice());
        let mut end = End::dial(reactor, wire, address)?;
        check_carrier(transport, end.carrier(), end.transport())?;
        self.add_round(&mut end, plan)
    }

    /// Adds a round over the memory of this process. The thread of the other end first calls `before`, and
    /// keeps its result.
    ///
    /// # Errors
    /// A thread fails.
    pub fn add_local<K>(
        &mut self,
        polling: Polling,
        plan: &Plan,
        before: impl FnOnce() -> K + Send + 'static,
    ) -> anyhow::Result<()> {
        let net = LocalNet::new();
        let net_of_other = net.clone();
        let (address_sender, address) = mpsc::channel();
        let other = std::thread::spawn(move || {
            let _kept = before();
            let reactor = Reactor::shared(options(polling))?;
            let waker = Arc::new(reactor.borrow().waker());
            let end = End::listen(reactor, net_of_other.transport(waker), "local:0")?;
            let address = end.address().to_owned();
            address_sender.send(address).context("no thread waits for the address")?;
            end.serve()
        });

        let address = address.recv().context("the other end did not start")?;
        let reactor = Reactor::shared(options(polling))?;
        let waker = Arc::new(reactor.borrow().waker());
        let mut end = End::dial(reactor, net.transport(waker), &address)?;
        self.add_round(&mut end, plan)?;
        end.close()?;
        other.join().map_err(|_| anyhow::anyhow!("the other end panicked"))?
    }

    fn add_round<T: Transport>(&mut self, end: &mut End<T>, plan: &Plan) -> anyhow::Result<()> {
        for bytes in plan.sizes.iter().copied() {
            let round_ns = end.delays(bytes, plan.pings)?;
            self.delays_of(bytes).add(round_ns);
        }

        let begin = Instant::now();
        end.send_small(RATE_MESSAGES)?;
        self.rates_per_s.push(per_second(RATE_MESSAGES, begin));

        let source = end.large_source()?;
        let begin = Instant::now();
        let bytes = end.write_large(&source)?;
        self.bandwidths_per_s.push(per_second(bytes, begin));
        end.ask_for_verdict()
    }
}

/// Acts as the other end of one measurement over TCP or RDMA. `announce` gets the address at which this end
/// listens.
///
/// # Errors
/// This process cannot listen at `address`, or the lane fails.
pub fn serve(
    transport: TransportKind,
    polling: Polling,
    address: SocketAddr,
    announce: impl FnOnce(&str),
) -> anyhow::Result<()> {
    let reactor = Reactor::shared(options(polling))?;
    let wire = halfmoon_rdma::wire(reactor.clone(), transport.choice());
    let end = End::listen(reactor, wire, &address.to_string())?;
    announce(end.address());
    end.serve()
}

/// Fails if a lane that has to use RDMA goes over TCP.
fn check_carrier(wanted: TransportKind, found: Option<Carrier>, wire: &Rdma) -> anyhow::Result<()> {
    let (TransportKind::Rdma, Some(Carrier::Tcp(why))) = (wanted, found) else { return Ok(()) };
    let failure = wire.last_failure().map(|failure| format!("; {failure}")).unwrap_or_default();
    bail!(
        "the lane goes over TCP ({}): {why}{failure}; docs/operating/rdma.md says what to do",
        why.name()
    )
}

fn options(polling: Polling) -> Options {
    Options { polling, ..Options::default() }
}

#[expect(clippy::cast_precision_loss, reason = "a count, for a rate")]
fn per_second(count: usize, begin: Instant) -> f64 {
    count as f64 / begin.elapsed().as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZES: [usize; 2] = [64, MESSAGE_MAX_BYTES];
    const PINGS: usize = 5;

    fn plan() -> Plan {
        Plan { sizes: SIZES.to_vec(), pings: PINGS }
    }

    fn assert_complete(measured: &Measured, rounds: usize) {
        let sizes: Vec<usize> = measured.delays.iter().map(|delays| delays.bytes).collect();
        assert_eq!(sizes, SIZES);
        for delays in &measured.delays {
            assert_eq!(delays.all_ns.len(), (PINGS * rounds) as u64);
            assert_eq!(delays.medians_ns.len(), rounds);
        }
        assert_eq!(measured.rates_per_s.len(), rounds);
        assert_eq!(measured.bandwidths_per_s.len(), rounds);
    }

    /// Runs the other end on a thread. `serve` gets a function with which it announces its address. Returns
    /// the thread and that address.
    fn start_other_end(
        serve: impl FnOnce(&dyn Fn(&str)) -> anyhow::Result<()> + Send + 'static,
    ) -> (std::thread::JoinHandle<anyhow::Result<()>>, String) {
        let (sender, address) = mpsc::channel();
        let announce = move |address: &str| sender.send(address.to_owned()).unwrap();
        let thread = std::thread::spawn(move || serve(&announce));
        (thread, address.recv().unwrap())
    }

    #[test]
    fn every_size_is_measured_in_every_round_over_memory() {
        let mut measured = Measured::default();
        for _ in 0..2 {
            measured.add_local(Polling::Sleeping, &plan(), || {}).unwrap();
        }
        assert_complete(&measured, 2);
    }

    #[test]
    fn every_size_is_measured_in_every_round_over_tcp() {
        let (transport, polling) = (TransportKind::Tcp, Polling::Sleeping);
        let host: std::net::IpAddr = [127, 0, 0, 1].into();
        let mut measured = Measured::default();
        for _ in 0..2 {
            let (other, address) = start_other_end(move |announce| {
                serve(transport, polling, SocketAddr::new(host, 0), announce)
            });
            measured.add(transport, polling, &address, &plan()).unwrap();
            other.join().unwrap().unwrap();
        }
        assert_complete(&measured, 2);
    }

    #[test]
    fn plain_sockets_are_measured_with_ends_that_sleep_and_with_ends_that_spin() {
        for polling in [Polling::Sleeping, Polling::Busy] {
            let (other, address) = start_other_end(move |announce| {
                raw::serve(polling, ([127, 0, 0, 1], 0).into(), SIZES.len(), announce)
            });
            let mut measured = Measured::default();
            measured.add_raw(polling, &address, &plan()).unwrap();
            other.join().unwrap().unwrap();

            assert_eq!(measured.delays.len(), SIZES.len());
            for delays in &measured.delays {
                assert_eq!(delays.all_ns.len(), PINGS as u64);
                assert!(delays.median_ns() > 0.0);
            }
        }
    }
}
