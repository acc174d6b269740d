//! `halfmoon bench all`: ten benchmarks in one report.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context as _;
use clap::Args;
use halfmoon_bench::benchmark::{Benchmark, Results};
use halfmoon_bench::page::Provenance;
use halfmoon_bench::{functions, operations, overhead, recovery, sweep, switching};

use super::figures::{local_provenance, publish};
use super::{engines, failover, log, peers, scale};
use crate::cli::bench::{BenchAll, BenchPeers, BenchScale, FunctionBenchmark};
use crate::cli::{BenchFailover, BenchLog, Common};

/// Runs a benchmark with its own options, and with the settings of `bench all`.
type Run = fn(&[&str], &BenchAll, &Common) -> anyhow::Result<(Results, Provenance)>;

/// One of the benchmarks that `bench all` runs.
struct Part {
    /// The name of the benchmark.
    name: &'static str,
    /// The benchmark's own options with `--quick`.
    quick_options: &'static str,
    run: Run,
}

/// The benchmarks, in the order of the report.
const PARTS: [Part; 10] = [
    Part {
        name: "log",
        quick_options: "--seconds 1",
        run: |own_options, all, common| {
            let options: BenchLog = parse_options(own_options)?;
            log::results(&BenchLog { settings: all.settings.clone(), ..options }, common)
        },
    },
    Part {
        name: "functions",
        quick_options: "--rounds 2 --seconds 1",
        run: call_functions::<functions::Options>,
    },
    Part { name: "ops", quick_options: "--rounds 20", run: call_functions::<operations::Options> },
    Part {
        name: "overhead",
        quick_options: "--rounds 1 --seconds 1",
        run: call_functions::<overhead::Options>,
    },
    Part {
        name: "switching",
        quick_options: "--flips 2 --reads 20,80 --rounds 1 --seconds 1",
        run: call_functions::<switching::Options>,
    },
    Part {
        name: "travel",
        quick_options: "--rounds 1 --seconds 1 --load 20,40,60,80,100",
        run: call_functions::<sweep::Options>,
    },
    Part {
        name: "recovery",
        quick_options: "--rounds 1",
        run: call_functions::<recovery::Options>,
    },
    Part {
        name: "failover",
        quick_options: "--runs 3",
        run: |own_options, all, common| {
            let options: BenchFailover = parse_options(own_options)?;
            failover::results(&BenchFailover { settings: all.settings.clone(), ..options }, common)
        },
    },
    Part {
        name: "peers",
        quick_options: "--rounds 2 --seconds 1",
        run: |own_options, all, common| {
            let options: BenchPeers = parse_options(own_options)?;
            peers::results(&BenchPeers { settings: all.settings.clone(), ..options }, common)
        },
    },
    Part {
        name: "scale",
        quick_options: "--seconds 1",
        run: |own_options, all, common| {
            let options: BenchScale = parse_options(own_options)?;
            scale::results(&BenchScale { settings: all.settings.clone(), ..options }, common)
        },
    },
];

/// Runs a benchmark that calls functions.
fn call_functions<B>(
    own_options: &[&str],
    all: &BenchAll,
    common: &Common,
) -> anyhow::Result<(Results, Provenance)>
where
    B: Benchmark + Args + std::fmt::Debug,
{
    let options: FunctionBenchmark<B> = parse_options(own_options)?;
    engines::results(&FunctionBenchmark { settings: all.settings.clone(), ..options }, common)
}

/// Parses the options of a benchmark, as if they were given on the command line.
fn parse_options<A: Args>(options: &[&str]) -> anyhow::Result<A> {
    let command = A::augment_args(clap::Command::new("bench").no_binary_name(true));
    Ok(A::from_arg_matches(&command.try_get_matches_from(options)?)?)
}

pub(super) fn run(arguments: &BenchAll, common: &Common) -> anyhow::Result<ExitCode> {
    let say = |line: String| drop(writeln!(std::io::stderr(), "{line}"));
    let begin = Instant::now();
    let mut all = Vec::new();

    for (index, part) in PARTS.iter().enumerate() {
        say(format!("{} of {}: bench {}", index + 1, PARTS.len(), part.name));
        let own_options: Vec<&str> = match arguments.quick {
            true => part.quick_options.split(' ').collect(),
            false => Vec::new(),
        };
        let (results, _) = (part.run)(&own_options, arguments, common)
            .with_context(|| format!("bench {}", part.name))?;
        all.push(results);
    }

    let took = format!("{:.0} s in all", begin.elapsed().as_secs_f64());
    publish("Halfmoon, measured", &all, &local_provenance(took), &arguments.report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_accepts_the_quick_options_of_each_benchmark() {
        use crate::cli::Cli;
        use clap::Parser as _;
        for Part { name, quick_options, .. } in PARTS {
            let words = ["halfmoon", "bench", name].into_iter().chain(quick_options.split(' '));
            Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{name}: {error}"));
        }
    }

    #[test]
    fn options_are_read_without_the_rest_of_the_command_line() {
        let functions: FunctionBenchmark<functions::Options> =
            parse_options(&["--rounds", "2"]).unwrap();
        assert_eq!((functions.options.repeats.rounds, functions.options.repeats.seconds), (2, 2));
        assert_eq!(parse_options::<BenchLog>(&["--seconds", "1"]).unwrap().seconds, 1);
        assert_eq!(parse_options::<BenchFailover>(&[]).unwrap().runs, 10);
        assert!(parse_options::<BenchPeers>(&[]).unwrap().options.peer.is_empty());
        assert_eq!(parse_options::<BenchScale>(&[]).unwrap().options.logs[0], 1);
    }
}
