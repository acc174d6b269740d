//! The clients of the benchmark, and the figures of their calls.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_cluster::Gateways;
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::functions::{CUSTOMERS, CUSTOMERS_WITH_PHOTO, Customer};
use super::{CARTS_NAMESPACE, Latency, NAMESPACE, Sample, Usage};
use crate::load::histogram;
use crate::random::random_from;

/// How long a call may take, with all attempts, before it counts as failed.
const CALL_WITHIN: Duration = Duration::from_mins(1);
/// The number of counters.
const COUNTERS: u64 = 64;

/// Clients that send calls until they are stopped.
pub(super) struct Clients {
    running: JoinSet<()>,
    shared: Arc<Shared>,
    /// The latencies of all earlier samples, in µs.
    sampled_us: Histogram<u64>,
}

/// What all clients share: the flag that stops them, and the figures of their calls so far.
struct Shared {
    is_stopping: AtomicBool,
    /// The latencies since the last sample, in µs.
    latency_us: Mutex<Histogram<u64>>,
    succeeded: AtomicU64,
    /// The number of successful calls that add one to a counter.
    counted: AtomicU64,
    failed: AtomicU64,
    /// The error of the first failed call.
    failure: OnceLock<String>,
}

/// The calls of a whole load.
pub(super) struct AllCalls {
    pub(super) latency: Latency,
    pub(super) succeeded: u64,
    pub(super) failed: u64,
    /// The error of the first failed call.
    pub(super) failure: Option<String>,
    /// The number of successful calls that add one to a counter.
    pub(super) counted: u64,
}

/// A call that a client makes.
struct Call {
    namespace: &'static str,
    function: &'static str,
    input: Value,
    /// Whether the call adds one to a counter. It then needs an idempotency key, because it may be sent
    /// twice.
    is_counted: bool,
}

/// The names of all counters.
pub(super) fn counters() -> impl Iterator<Item = String> {
    (0..COUNTERS).map(|number| format!("counter-{number}"))
}

/// Generates a client's call with this number. The functions take turns, in a cycle of twenty calls.
fn call(client: u32, number: u64) -> Call {
    let random = random_from(u64::from(client) << 32 | number);
    let customer = |customers: u64| json!(Customer { number: random % customers });
    let counter = || json!(format!("counter-{}", random % COUNTERS));
    let (function, input) = match number % 20 {
        0..=3 => ("bump", counter()),
        4 | 5 => ("count_later", counter()),
        6..=9 => ("change_profile", customer(CUSTOMERS)),
        10..=12 => ("change_cart", customer(CUSTOMERS)),
        13 => ("change_photo", customer(CUSTOMERS_WITH_PHOTO)),
        14 | 15 => ("log_in_and_out", customer(CUSTOMERS)),
        16 | 17 => ("read_profile", customer(CUSTOMERS)),
        _ => ("read_cart", customer(CUSTOMERS)),
    };
    let is_counted = matches!(function, "bump" | "count_later");
    Call { namespace: namespace(function), function, input, is_counted }
}

/// The namespace in which a function is called.
fn namespace(function: &str) -> &'static str {
    if matches!(function, "change_cart" | "read_cart") { CARTS_NAMESPACE } else { NAMESPACE }
}

/// Writes each object once.
pub(super) async fn fill(gateways: &Arc<Gateways>, clients: u32) -> anyhow::Result<()> {
    let mut running = JoinSet::new();
    for client in 0..u64::from(clients) {
        let gateways = Arc::clone(gateways);
        running.spawn(async move {
            let functions = [
                ("change_profile", CUSTOMERS),
                ("change_cart", CUSTOMERS),
                ("change_photo", CUSTOMERS_WITH_PHOTO),
            ];
            for (function, customers) in functions {
                for number in (client..customers).step_by(clients as usize) {
                    let customer = json!(Customer { number });
                    let function = format!("{}.{function}", namespace(function));
                    gateways
                        .invoke(&Request::invoke(&function, customer.to_string()), CALL_WITHIN)
                        .await?;
                }
            }
            anyhow::Ok(())
        });
    }

    while let Some(ended) = running.join_next().await {
        ended?.context("the objects could not be written")?;
    }
    Ok(())
}

impl Clients {
    /// Starts clients that each send the next call when they have the answer to the last one.
    pub(super) fn start(gateways: &Arc<Gateways>, clients: u32) -> Self {
        let shared = Arc::new(Shared {
            is_stopping: AtomicBool::new(false),
            latency_us: Mutex::new(histogram()),
            succeeded: AtomicU64::new(0),
            counted: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            failure: OnceLock::new(),
        });
        let mut running = JoinSet::new();
        for client in 0..clients {
            running.spawn(send_calls(Arc::clone(gateways), Arc::clone(&shared), client));
        }
        Self { running, shared, sampled_us: histogram() }
    }

    /// The figures since the last sample. `at` is the time since the load began, and `elapsed` is the time
    /// since the last sample.
    pub(super) fn sample(&mut self, at: Duration, elapsed: Duration, nodes: Vec<Usage>) -> Sample {
        let mut latency_us = self.shared.latency_us.lock().unwrap_or_else(PoisonError::into_inner);
        #[expect(clippy::cast_precision_loss, reason = "a count of calls, far below 2^53")]
        let calls = latency_us.len() as f64;
        let sample = Sample {
            seconds: at.as_secs_f64(),
            rate_per_s: calls / elapsed.as_secs_f64(),
            latency: Latency::of(&latency_us),
            nodes,
        };
        self.sampled_us += &*latency_us;
        latency_us.reset();
        sample
    }

    /// Stops the clients. Each finishes the call that it has begun.
    pub(super) async fn stop(mut self) -> anyhow::Result<AllCalls> {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        while let Some(ended) = self.running.join_next().await {
            ended?;
        }
        self.sampled_us += &*self.shared.latency_us.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(AllCalls {
            latency: Latency::of(&self.sampled_us),
            succeeded: self.shared.succeeded.load(Ordering::Relaxed),
            failed: self.shared.failed.load(Ordering::Relaxed),
            failure: self.shared.failure.get().cloned(),
            counted: self.shared.counted.load(Ordering::Relaxed),
        })
    }
}

/// Sends the calls of one client, one after the other.
async fn send_calls(gateways: Arc<Gateways>, shared: Arc<Shared>, client: u32) {
    for number in 0.. {
        if shared.is_stopping.load(Ordering::Relaxed) {
            break;
        }

        let Call { namespace, function, input, is_counted } = call(client, number);
        let mut request = Request::invoke(&format!("{namespace}.{function}"), input.to_string());
        if is_counted {
            request = request.key(&format!("{client}-{number}"));
        }

        let begin = Instant::now();
        match gateways.invoke(&request, CALL_WITHIN).await {
            Ok(_) => {
                let us = u64::try_from(begin.elapsed().as_micros()).unwrap_or(u64::MAX);
                let mut latency_us =
                    shared.latency_us.lock().unwrap_or_else(PoisonError::into_inner);
                latency_us.saturating_record(us);
                shared.succeeded.fetch_add(1, Ordering::Relaxed);
                shared.counted.fetch_add(u64::from(is_counted), Ordering::Relaxed);
            }
            Err(error) => {
                shared.failed.fetch_add(1, Ordering::Relaxed);
                shared.failure.get_or_init(|| format!("{error:#}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn the_calls_reach_every_counter_and_most_customers() {
        let mut inputs: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for client in 0..16 {
            for number in 0..10_000 {
                let Call { function, input, .. } = call(client, number);
                inputs.entry(function).or_default().insert(input.to_string());
            }
        }
        assert_eq!(inputs["bump"].len(), 64);
        assert_eq!(inputs["count_later"].len(), 64);
        assert!(inputs["change_profile"].len() > 12_000, "{}", inputs["change_profile"].len());
        assert!(inputs["change_photo"].len() > 900, "{}", inputs["change_photo"].len());
    }
}
