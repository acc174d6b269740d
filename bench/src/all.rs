//! `halfmoon bench all`: ten benchmarks in one report.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use clap::Args;
use halfmoon_cluster::Cluster;
use halfmoon_cluster::options::Common;
use halfmoon_cluster::settings::NodeSettings;

use crate::benchmark::{Benchmark, Results};
use crate::calls::{self, FunctionBenchmark, Running};
use crate::early_end::in_parts;
use crate::report::page::Provenance;
use crate::report::{Report, local_provenance, publish, say};
use crate::{
    failover, functions, log, ops, overhead, peers, recovery, scale, switching, transport, travel,
};

/// The options of the command.
#[derive(Debug, Args)]
#[command(mut_arg("output", |output| output.default_value("halfmoon-report")))]
pub struct Arguments {
    /// Measure in fewer and shorter rounds, in less than ten minutes.
    #[arg(long)]
    quick: bool,

    /// Also measure the transport to another machine, on which `bench transport --serve` waits.
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub other_host: Option<SocketAddr>,

    #[command(flatten)]
    pub(crate) report: Report,

    #[command(flatten)]
    pub(crate) running: Running,

    #[command(flatten)]
    settings: NodeSettings,
}

/// A cluster that runs already, if one is to be measured.
type Given = Option<Arc<dyn Cluster>>;

/// Runs a benchmark with its own options, and with the settings of `bench all`.
enum Run {
    /// The benchmark starts what it measures.
    Local(fn(&[&str], &Arguments, &Common) -> anyhow::Result<Results>),
    /// The benchmark can also measure a cluster that runs already.
    Anywhere(fn(&[&str], &Arguments, &Common, Given) -> anyhow::Result<Results>),
}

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
        run: Run::Anywhere(|own_options, all, common, cluster| {
            let mut arguments: log::Arguments = parse_options(own_options)?;
            arguments.local.settings = all.settings.clone();
            match cluster {
                Some(cluster) => log::results_of(&arguments, cluster),
                None => log::results(&arguments, common),
            }
        }),
    },
    Part {
        name: "functions",
        quick_options: "--rounds 2 --seconds 1 --tail-seconds 45 --overload-seconds 0",
        run: Run::Anywhere(call_functions::<functions::Options>),
    },
    Part {
        name: "ops",
        quick_options: "--rounds 20",
        run: Run::Anywhere(call_functions::<ops::Options>),
    },
    Part {
        name: "overhead",
        quick_options: "--rounds 1 --seconds 1",
        run: Run::Anywhere(call_functions::<overhead::Options>),
    },
    Part {
        name: "switching",
        quick_options: "--flips 2 --reads 20,80 --rounds 1 --seconds 1",
        run: Run::Anywhere(call_functions::<switching::Options>),
    },
    Part {
        name: "travel",
        quick_options: "--rounds 1 --seconds 1 --load 20,40,60,80,100",
        run: Run::Anywhere(call_functions::<travel::Options>),
    },
    Part {
        name: "recovery",
        quick_options: "--rounds 1",
        run: Run::Anywhere(call_functions::<recovery::Options>),
    },
    Part {
        name: "failover",
        quick_options: "--runs 3",
        run: Run::Local(|own_options, all, common| {
            let mut arguments: failover::Arguments = parse_options(own_options)?;
            arguments.local.settings = all.settings.clone();
            failover::results(&arguments, common)
        }),
    },
    Part {
        name: "peers",
        quick_options: "--rounds 2 --seconds 1",
        run: Run::Local(|own_options, all, common| {
            let mut arguments: peers::Arguments = parse_options(own_options)?;
            arguments.settings = all.settings.clone();
            peers::results(&arguments, common)
        }),
    },
    Part {
        name: "scale",
        quick_options: "--seconds 1 --objects 20000",
        run: Run::Local(|own_options, all, common| {
            let mut arguments: scale::Arguments = parse_options(own_options)?;
            arguments.local.settings = all.settings.clone();
            scale::results(&arguments, common)
        }),
    },
];

/// Runs a benchmark that calls functions.
fn call_functions<B: Benchmark + Args + Debug>(
    own_options: &[&str],
    all: &Arguments,
    common: &Common,
    cluster: Given,
) -> anyhow::Result<Results> {
    let mut benchmark: FunctionBenchmark<B> = parse_options(own_options)?;
    benchmark.local.settings = all.settings.clone();
    match cluster {
        Some(cluster) => calls::measure(&benchmark.options, cluster),
        None => Ok(benchmark.results(common)?.0),
    }
}

/// Parses the options of a benchmark, as if they were given on the command line.
fn parse_options<A: Args>(options: &[&str]) -> anyhow::Result<A> {
    let command = A::augment_args(clap::Command::new("bench").no_binary_name(true));
    Ok(A::from_arg_matches(&command.try_get_matches_from(options)?)?)
}

pub(crate) fn run(arguments: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    let begin = Instant::now();
    let measured =
        arguments.running.measure(|cluster| run_parts(arguments, common, Some(&cluster)))?;
    let (all, provenance) = match measured {
        Some(measured) => measured,
        None => (run_parts(arguments, common, None)?, local_provenance(String::new())),
    };

    let load = format!("{:.0} s in all", begin.elapsed().as_secs_f64());
    publish("Halfmoon, measured", &all, &Provenance { load, ..provenance }, &arguments.report)
}

/// Runs the benchmarks, one after the other. If a cluster is given, only those run that can measure it.
fn run_parts(
    arguments: &Arguments,
    common: &Common,
    cluster: Option<&Arc<dyn Cluster>>,
) -> anyhow::Result<Vec<Results>> {
    let can_run = |part: &&Part| cluster.is_none() || matches!(part.run, Run::Anywhere(_));
    let parts: Vec<&Part> = PARTS.iter().filter(can_run).collect();

    let mut all = Vec::new();
    if let Some(address) = arguments.other_host {
        say(format!("bench transport, to {address}"));
        arguments.settings.rdma.choose();
        let quick = ["--rounds=2", "--size=64,16384"];
        let options = if arguments.quick { &quick[..] } else { &[] };
        all.push(transport::results(&parse_options(&[&["--json"], options].concat())?, address));
    }
    all.extend(in_parts(parts.iter().enumerate(), |(index, part)| {
        say(format!("{} of {}: bench {}", index + 1, parts.len(), part.name));
        let own_options: Vec<&str> = match arguments.quick {
            true => part.quick_options.split(' ').collect(),
            false => Vec::new(),
        };
        let results = match part.run {
            Run::Local(run) => run(&own_options, arguments, common),
            Run::Anywhere(run) => run(&own_options, arguments, common, cluster.cloned()),
        };
        results.with_context(|| format!("bench {}", part.name))
    })?);
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_accepts_the_quick_options_of_each_benchmark() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(subcommand)]
            _bench: crate::Bench,
        }

        use clap::Parser as _;
        for Part { name, quick_options, .. } in PARTS {
            let words = ["bench", name].into_iter().chain(quick_options.split(' '));
            Line::try_parse_from(words).unwrap_or_else(|error| panic!("{name}: {error}"));
        }
    }

    #[test]
    fn options_are_read_without_the_rest_of_the_command_line() {
        let functions: FunctionBenchmark<functions::Options> =
            parse_options(&["--rounds", "2"]).unwrap();
        assert_eq!((functions.options.repeats.rounds, functions.options.repeats.seconds), (2, 2));
        assert_eq!(parse_options::<log::Arguments>(&["--seconds", "1"]).unwrap().seconds, 1);
        assert_eq!(parse_options::<failover::Arguments>(&[]).unwrap().runs, 10);
        assert!(parse_options::<peers::Arguments>(&[]).unwrap().options.peer.is_empty());
        assert_eq!(parse_options::<scale::Arguments>(&[]).unwrap().options.logs[0], 1);
    }
}
