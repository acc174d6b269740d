//! Prints two times of this machine: D, of a small message in one direction, and F, of a durable write. Run
//! it with `cargo run --release -p halfmoon-tcp --example floor`.
#![allow(clippy::print_stdout, clippy::unwrap_used, reason = "an example")]

use std::time::Duration;

use halfmoon_reactor::floor::durable_writes;
use halfmoon_reactor::{Backend, Options};
use halfmoon_tcp::UnixSockets;
use halfmoon_tcp::floor::one_way_delays;

fn median(mut samples: Vec<Duration>) -> Duration {
    samples.sort_unstable();
    samples[samples.len() / 2]
}

fn main() {
    for backend in [Backend::Uring, Backend::Poll] {
        let options = Options { backend: Some(backend), ..Options::default() };
        let delays =
            one_way_delays(5000, Duration::ZERO, options, UnixSockets::Everywhere).unwrap();
        println!("D {backend:?}: {:?}", median(delays));
    }

    // Three files stand for the disks of three storage nodes. A record is durable when two have it.
    let dir = std::env::current_dir().unwrap();
    let writes = durable_writes(&dir, 3, 500, Duration::ZERO, Options::default()).unwrap();
    let second_of_three = writes.into_iter().map(|round| round[1]).collect();
    println!("F (2nd of 3): {:?}", median(second_of_three));
}
