//! The *floors* of a machine: the least time that a message, a flush and an append can take on it.

use std::path::Path;
use std::time::Duration;

use halfmoon_cluster::settings::{NodeSettings, Transport};
use halfmoon_reactor::Options;
use halfmoon_tcp::UnixSockets;
use serde::Serialize;

use crate::rounds::median;

/// How often each floor is measured.
const MEASUREMENTS: usize = 500;
/// The number of writers that flush at once, as the three storage nodes do.
const WRITERS: usize = 3;

/// The floors of this machine now, as medians. `ARCHITECTURE.md` calls them D and F.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Floors {
    /// The time of a small message in one direction.
    pub d_us: f64,
    /// The time of a flush. Three writers write 4 KiB each. The time ends when the second of them has
    /// finished, as with a quorum.
    pub f_us: f64,
}

impl Floors {
    /// The least time of an append: three messages, one after the other, and one flush.
    #[must_use]
    pub fn append_us(&self) -> f64 {
        3.0 * self.d_us + self.f_us
    }

    /// The mean of two measurements. The speed of a machine changes, so floors are measured before and after
    /// the load that is compared with them.
    #[must_use]
    pub fn between(self, other: Self) -> Self {
        Self {
            d_us: f64::midpoint(self.d_us, other.d_us),
            f_us: f64::midpoint(self.f_us, other.f_us),
        }
    }
}

/// Measures the floors on an idle machine, with threads that poll and communicate like nodes with these
/// settings. `directory` is on the disk that is measured. Measurements begin `interval` apart. If `interval`
/// is zero, they run back to back.
pub fn floors(
    directory: &Path,
    interval: Duration,
    settings: &NodeSettings,
) -> anyhow::Result<Floors> {
    let options = Options { polling: settings.polling.polling(), ..Options::default() };
    let sockets = match settings.transport {
        Transport::Auto => UnixSockets::Everywhere,
        Transport::Tcp | Transport::Rdma => UnixSockets::Nowhere,
    };

    let delays = halfmoon_tcp::floor::one_way_delays(MEASUREMENTS, interval, options, sockets)?;
    let flushes = flushes(directory, MEASUREMENTS, interval, settings)?;
    Ok(Floors { d_us: median_us(delays), f_us: median_us(flushes) })
}

/// The times of so many bare flushes, each until a quorum of the writers has finished.
pub(crate) fn flushes(
    directory: &Path,
    count: usize,
    interval: Duration,
    settings: &NodeSettings,
) -> std::io::Result<Vec<Duration>> {
    let options = Options { polling: settings.polling.polling(), ..Options::default() };
    let all =
        halfmoon_reactor::floor::durable_writes(directory, WRITERS, count, interval, options)?;
    // Each measurement has the times of all writers, the fastest first.
    Ok(all.into_iter().filter_map(|times| times.get(1).copied()).collect())
}

fn median_us(samples: Vec<Duration>) -> f64 {
    median(samples.iter().map(|sample| sample.as_secs_f64() * 1e6))
}
