//! Repeats one operation: `halfmoon-cost append 1000` appends 1000 records.
//!
//! `cargo xtask cost` counts the instructions of this program twice, once with few repetitions and once with
//! many. The difference is the cost of the extra repetitions alone, without the program's startup.
//!
//! `halfmoon-cost without-io-uring COMMAND…` starts a whole cluster for such a count.

#![forbid(unsafe_code)]

mod append;
mod call;
mod cluster;
mod message;
mod rdma;
mod without_io_uring;

use anyhow::Context as _;

use append::Log;

const USAGE: &str = "say what to repeat (append, read, message, call, batch, widest, rdma or requests), \
    and how often";

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let operation = arguments.next().context(USAGE)?;
    if operation == "without-io-uring" {
        return without_io_uring::run(arguments);
    }
    let times: u64 = arguments.next().context(USAGE)?.parse().context(USAGE)?;

    match operation.as_str() {
        "append" => Log::new()?.append(times),
        "read" => Log::with_records()?.read(times),
        "message" => message::send(times),
        "call" => call::call(times),
        "batch" => call::batches(times, 1000),
        "widest" => call::batches(times, 10_000),
        "rdma" => rdma::exchange(times),
        "requests" => cluster::count_requests(times),
        _ => anyhow::bail!("{operation} is unknown: {USAGE}"),
    }
}
