//! `halfmoon bench log`: durable appends, beside their *floor*, the least time that this network and disk
//! allow. The floor is 3D + F: the delay D of three messages, and the time F of one flush.

use std::iter::repeat;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_cluster::Cluster;
use halfmoon_cluster::options::{Common, Durability, STANDBYS};
use halfmoon_cluster::output::print;
use halfmoon_cluster::settings::NodeSettings;
use serde_json::json;

use super::{Measured, Measurement, NAME, Single, running};
use crate::benchmark::Results;
use crate::calls::{self, CLUSTER_OPTION, Running};
use crate::cluster::{Local, OwnCluster, Shape, log_files_hint, with_directory};
use crate::early_end;
use crate::floors::{Floors, floors};
use crate::log_client::IDLE_EVERY;
use crate::report::{Report, local_provenance, publish};
use crate::rounds::Interval;

/// The size of records, in bytes, for appends one at a time.
const SIZE_BYTES: usize = 256;
/// With this many appends of [`SIZE_BYTES`] in flight, the rate is also reported under a JSON key of its own.
const HEADLINE_DEPTH: usize = 128;

/// The options of the command.
#[derive(Debug, clap::Args)]
#[command(mut_arg(CLUSTER_OPTION, |cluster| {
    cluster.conflicts_with_all(["data_dir", "size", "depth", "standbys", "durability"])
}))]
pub struct Arguments {
    #[command(flatten)]
    pub(crate) report: Report,

    #[command(flatten)]
    pub(crate) running: Running,

    /// Seconds per measurement.
    #[arg(long, default_value_t = 3)]
    pub(crate) seconds: u64,

    /// Bytes of a record's payload; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [256])]
    size: Vec<usize>,

    /// Appends in flight; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16, 128])]
    depth: Vec<usize>,

    /// What an acknowledgement means.
    #[arg(long, value_enum, default_value_t = Durability::Flush)]
    durability: Durability,

    /// Standby sequencers, which receive all records as well.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(STANDBYS))]
    standbys: u32,

    #[command(flatten)]
    pub(crate) local: Local,
}

/// The floors for appends that are made on a slow schedule, and for appends without pauses.
struct FloorPair {
    idle: Floors,
    back_to_back: Floors,
}

impl FloorPair {
    fn measure(directory: &Path, settings: &NodeSettings) -> anyhow::Result<Self> {
        Ok(Self {
            idle: floors(directory, IDLE_EVERY, settings)?,
            back_to_back: floors(directory, Duration::ZERO, settings)?,
        })
    }
}

pub(crate) fn run(options: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    let report = &options.report;
    if let Some((results, provenance)) =
        options.running.measure(|cluster| results_of(options, cluster))?
    {
        return publish(NAME.title, &[results], &provenance, report);
    }
    if report.output.is_some() {
        let results = results(options, common)?;
        let provenance = local_provenance("one load after the other".to_owned());
        return publish(NAME.title, &[results], &provenance, report);
    }

    let say: fn(&str) = if report.json { |_| {} } else { print };
    let measured = with_directory(options.local.data_dir.as_ref(), |directory| {
        measure(options, common, directory, say)
    })?;
    if report.json {
        early_end::print_json(as_json(options, &measured));
    } else {
        show(options, &measured);
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the benchmark for a report.
pub(crate) fn results(options: &Arguments, common: &Common) -> anyhow::Result<Results> {
    let figures = with_directory(options.local.data_dir.as_ref(), |directory| {
        measure(options, common, directory, |_| {})
    })?;
    let load = format!("seconds: {}, standbys: {}", options.seconds, options.standbys);
    Ok(Results::new(NAME, load, &figures))
}

/// Runs the benchmark on a cluster that runs already.
pub(crate) fn results_of(
    options: &Arguments,
    cluster: Arc<dyn Cluster>,
) -> anyhow::Result<Results> {
    calls::measure(&running::Options { seconds: options.seconds }, cluster)
}

fn measure(
    options: &Arguments,
    common: &Common,
    directory: &Path,
    say: fn(&str),
) -> anyhow::Result<Measured> {
    early_end::watch_for_interrupt()?;
    say("measuring the floors D and F …");
    let before = FloorPair::measure(directory, &options.local.settings)?;

    let state = directory.join("state");
    let shape = Shape { durability: options.durability.into(), ..Shape::new(0, options.standbys) };
    let own = OwnCluster::start(&state, shape, &options.local.settings, common)?;
    let mut client = own.log_client().with_context(|| log_files_hint(&state))?;
    let lasting = Duration::from_secs(options.seconds);

    say("measuring appends one at a time …");
    let mut latencies = Vec::new();
    let appends = client.idle(SIZE_BYTES, lasting)?;
    latencies.push(Interval::new("idle", &appends));
    let idle = Measurement::new(1, SIZE_BYTES, &appends);

    let appends = client.peak(1, SIZE_BYTES, lasting)?;
    latencies.push(Interval::new("back to back", &appends));
    let back_to_back = Measurement::new(1, SIZE_BYTES, &appends);

    let mut points = Vec::new();
    for (size, depth) in options.size.iter().flat_map(|size| repeat(size).zip(&options.depth)) {
        let name = format!("{size} bytes, {depth} in flight");
        say(&format!("measuring {name} …"));
        let Some(appends) = early_end::keep(true, client.peak(*depth, *size, lasting))? else {
            break;
        };
        latencies.push(Interval::new(&name, &appends));
        points.push(Measurement::new(*depth, *size, &appends));
    }

    drop(client);
    own.supervisor.stop();

    let mut after = None;
    if early_end::reason().is_none() {
        say("measuring the floors again …");
        after = early_end::keep(true, FloorPair::measure(directory, &options.local.settings))?;
    }
    let after = after.as_ref().unwrap_or(&before);
    Ok(Measured {
        idle: Single { floors: before.idle.between(after.idle), append: idle },
        back_to_back: Single {
            floors: before.back_to_back.between(after.back_to_back),
            append: back_to_back,
        },
        points,
        latencies,
    })
}

fn as_json(options: &Arguments, measured: &Measured) -> serde_json::Value {
    let Measured { idle, back_to_back, points, .. } = measured;
    let headline =
        points.iter().find(|point| point.depth == HEADLINE_DEPTH && point.size_bytes == SIZE_BYTES);
    json!({
        "d_us": idle.floors.d_us,
        "f_us": idle.floors.f_us,
        "floor_us": idle.floors.append_us(),
        "idle_p50_us": idle.append.p50_us,
        "idle_p99_us": idle.append.p99_us,
        "idle_ratio": idle.ratio(),
        "back_to_back": {
            "d_us": back_to_back.floors.d_us,
            "f_us": back_to_back.floors.f_us,
            "floor_us": back_to_back.floors.append_us(),
            "p50_us": back_to_back.append.p50_us,
            "p99_us": back_to_back.append.p99_us,
            "ratio": back_to_back.ratio(),
        },
        "rate_256b_128_per_s": headline.map(|point| point.rate_per_s),
        "points": points,
        "standbys": options.standbys,
        "durability": options.durability.name(),
        "transport": options.local.settings.transport.on_one_machine(),
    })
}

fn show(options: &Arguments, measured: &Measured) {
    print(
        "one append at a time   D µs   F µs   3D+F   p50 µs   p99 µs p99.9 µs   max µs   p50 / (3D+F)",
    );
    for (name, single) in
        [("idle, on a schedule", &measured.idle), ("back to back", &measured.back_to_back)]
    {
        let [p999, max] = single.append.slowest.cells_us();
        print(&format!(
            "{name:<21} {:>6.0} {:>6.0} {:>6.0} {:>8} {:>8} {p999:>8} {max:>8} {:>14.2}",
            single.floors.d_us,
            single.floors.f_us,
            single.floors.append_us(),
            single.append.p50_us,
            single.append.p99_us,
            single.ratio()
        ));
    }

    print("  bytes  in flight   appends/s   p50 µs   p99 µs p99.9 µs   max µs");
    for point in &measured.points {
        let [p999, max] = point.slowest.cells_us();
        print(&format!(
            "{:>7} {:>10} {:>11.0} {:>8} {:>8} {p999:>8} {max:>8}",
            point.size_bytes, point.depth, point.rate_per_s, point.p50_us, point.p99_us
        ));
    }

    print(&format!(
        "durability: {}; transport: {}; standbys: {}; all roles on this machine",
        options.durability.name(),
        options.local.settings.transport.on_one_machine(),
        options.standbys
    ));
}
