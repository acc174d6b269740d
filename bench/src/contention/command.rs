//! `halfmoon bench contention`: its options and its output.

use std::process::ExitCode;
use std::time::Duration;

use halfmoon_cluster::options::Common;
use halfmoon_cluster::output::print;
use serde::Serialize;
use serde_json::json;

use super::{Load, Objects, Pair, Round, Verdict, compare, compare_objects, run_rounds};
use crate::cluster::{Local, Shape, run_until_interrupted};
use crate::early_end;
use crate::report::exit_code;
use crate::rounds::median;

/// The rate of one client is compared with that of this many clients.
const MANY_CLIENTS: u32 = 64;

/// The engines of the cluster.
const ENGINES: usize = 2;

/// The rate on one counter, as a multiple of that on many.
#[derive(Serialize)]
struct OneToMany {
    engines: usize,
    /// The medians of the rates.
    one_per_s: f64,
    many_per_s: f64,
    /// The median of the ratios, and their range.
    ratio: f64,
    range: [f64; 2],
}

/// The options of the command.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Print one JSON object.
    #[arg(long)]
    json: bool,

    /// Clients at once; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 8, 64, 256],
        value_parser = clap::value_parser!(u32).range(1..=4096))]
    clients: Vec<u32>,

    /// Seconds that each load lasts. There are three loads for each number of clients.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,

    /// Let each load last one second.
    #[arg(long, conflicts_with = "seconds")]
    quick: bool,

    #[command(flatten)]
    pub(crate) local: Local,
}

pub(crate) fn run(options: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    let (rounds, pairs, objects) = measure(options, common)?;
    let verdict = (rounds.iter().flat_map(Round::verdicts))
        .chain(pairs.iter().flat_map(|it| [it.one.verdict(), it.many.verdict()]))
        .chain(objects.iter().flat_map(|it| [it.one.verdict(), it.many.verdict()]))
        .fold(Verdict::Exact, Verdict::max);
    let objects = Vec::from_iter(
        [1, ENGINES].into_iter().filter_map(|engines| one_to_many(&objects, engines)),
    );
    if options.json {
        early_end::print_json(as_json(options, &rounds, ratio(&pairs), &objects, verdict));
    } else {
        objects.iter().for_each(print_one_to_many);
        show(options, ratio(&pairs), verdict);
    }
    Ok(exit_code(verdict == Verdict::Exact))
}

/// Runs the loads on a new cluster. Returns a round for each number of clients, and the pairs of measurements
/// that compare one client with [`MANY_CLIENTS`], and one object with many.
fn measure(
    options: &Arguments,
    common: &Common,
) -> anyhow::Result<(Vec<Round>, Vec<Pair>, Vec<Objects>)> {
    let lasting = Duration::from_secs(if options.quick { 1 } else { options.seconds });
    let say = |round: &Round| {
        if !options.json {
            print_round(round);
        }
    };

    if !options.json {
        print(
            "clients  load        calls/s    p50 ms    p99 ms  p99.9 ms    max ms    calls   failed  \
             happened",
        );
    }

    let is_compared = [1, MANY_CLIENTS].iter().all(|clients| options.clients.contains(clients));
    options.local.with_cluster(Shape::new(2, 0), common, |own| {
        let gateways = own.gateways();
        run_until_interrupted(async {
            let rounds = run_rounds(&gateways, &options.clients, lasting, &say).await?;
            let (mut pairs, mut objects) = (None, None);
            if is_compared && early_end::reason().is_none() {
                pairs = early_end::keep(true, compare(&gateways, MANY_CLIENTS, lasting / 2).await)?;
            }
            if options.clients.contains(&MANY_CLIENTS) && early_end::reason().is_none() {
                let compared = compare_objects(&gateways, MANY_CLIENTS, lasting / 4).await;
                objects = early_end::keep(true, compared)?;
            }
            Ok((rounds, pairs.unwrap_or_default(), objects.unwrap_or_default()))
        })
    })
}

fn print_round(round: &Round) {
    let Round { clients, counter, orders, dispatched, checkout } = round;
    for (name, load) in [("counter", counter), ("orders", orders), ("checkout", checkout)] {
        let Load { rate_per_s, p50_ms, p99_ms, slowest, succeeded, failed, happened, failure } =
            load;
        let [p999, max] = slowest.cells_ms();
        print(&format!(
            "{clients:>7}  {name:<9} {rate_per_s:>9.0} {p50_ms:>9.1} {p99_ms:>9.1} {p999:>9} {max:>9} \
             {succeeded:>8} {failed:>8} {happened:>9}"
        ));
        failure.iter().for_each(|failure| print(&format!("  the first failure: {failure}")));
    }
    print(&format!("{clients:>7}  dispatched {dispatched} of {} orders", orders.succeeded));
}

/// The rate of [`MANY_CLIENTS`] on the counter, as a multiple of one client's rate: the median of all pairs.
fn ratio(pairs: &[Pair]) -> Option<f64> {
    let ratios = pairs.iter().map(|pair| pair.many.rate_per_s / pair.one.rate_per_s);
    (!pairs.is_empty()).then(|| median(ratios))
}

fn one_to_many(all: &[Objects], engines: usize) -> Option<OneToMany> {
    let all = all.iter().filter(|it| it.engines == engines);
    let ratios = all.clone().map(|it| it.one.rate_per_s / it.many.rate_per_s);
    Some(OneToMany {
        engines,
        range: [ratios.clone().reduce(f64::min)?, ratios.clone().reduce(f64::max)?],
        ratio: median(ratios),
        one_per_s: median(all.clone().map(|it| it.one.rate_per_s)),
        many_per_s: median(all.map(|it| it.many.rate_per_s)),
    })
}

fn print_one_to_many(
    OneToMany { engines, one_per_s, many_per_s, ratio, range: [low, high] }: &OneToMany,
) {
    let engines =
        if *engines == 1 { "one engine".to_owned() } else { format!("{engines} engines") };
    print(&format!(
        "{MANY_CLIENTS} clients, {engines}: one counter takes {one_per_s:.0} calls/s, and many take \
         {many_per_s:.0}: {ratio:.2} times as fast ({low:.2} to {high:.2})"
    ));
}

/// Prints the summary.
fn show(options: &Arguments, ratio: Option<f64>, verdict: Verdict) {
    if let Some(ratio) = ratio {
        print(&format!(
            "{MANY_CLIENTS} clients change one counter {ratio:.2} times as fast as 1 (median of pairs, in \
             turn)"
        ));
    }
    print(&format!(
        "durability: flush; transport: {}; two engines; all roles on this machine",
        options.local.settings.transport.on_one_machine()
    ));
    print(verdict.text());
}

fn as_json(
    options: &Arguments,
    rounds: &[Round],
    ratio: Option<f64>,
    objects: &[OneToMany],
    verdict: Verdict,
) -> serde_json::Value {
    json!({
        "rounds": rounds,
        "ratio_64_to_1": ratio,
        "one_object_to_many": objects,
        "exact": verdict.is_exact(),
        "engines": ENGINES,
        "durability": "flush",
        "transport": options.local.settings.transport.on_one_machine(),
    })
}
