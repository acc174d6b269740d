//! `cargo xtask full`: fills the disks of three members until writes are refused, and makes room again.
//!
//! A file takes most of each disk, so that a case writes little. No node may end, and nothing that was
//! acknowledged may be lost.

mod scene;

use std::time::Duration;

use anyhow::ensure;
use halfmoon_api::{Outcome, Request};

use crate::Program;
use crate::run::{Tally, cargo, succeeds, target};
use crate::volume::VolumeKind;
use scene::{Keeps, MARGIN_MIB, MEMBERS, Scene, Table, is_refused, until};

/// The example with the functions and the tables.
const FUNCTIONS: &str = "each_protocol";
const TABLES: [&str; 4] = ["halfmoon_read", "halfmoon_write", "boki", "unlogged"];
/// The bytes of a value, and the MiB that are free for such values. These lie beside their keys, in files of
/// long values, and in kept segments.
const SIZES: [(usize, u64); 3] = [(100, 72), (30_000, 200), (1 << 20, 200)];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Run only the cases whose names have one of these texts, such as `boki, 100 bytes`
    only: Vec<String>,
    #[command(flatten)]
    program: Program,
}

pub(crate) fn command(arguments: &Arguments) -> anyhow::Result<Tally> {
    let tally = run(arguments)?;
    tally.print_details();
    println!("{tally}");
    Ok(tally)
}

fn run(Arguments { only, program }: &Arguments) -> anyhow::Result<Tally> {
    if let Some(why) = VolumeKind::FileSystem.why_unavailable() {
        return Ok(Tally::skip("full", why));
    }
    let (program, functions) = (program.path()?, target().join("debug/examples").join(FUNCTIONS));
    let build = ["build", "--quiet", "--workspace", "--example", FUNCTIONS];
    ensure!(succeeds(cargo().args(build))?, "the functions do not build");

    let mut tally = Tally::default();
    let mut case = |name: &str, keeps, steps: &dyn Fn(&Scene) -> anyhow::Result<()>| {
        if only.is_empty() || only.iter().any(|text| name.contains(text)) {
            println!("full: {name}");
            let result = Scene::play(&program, &functions, keeps, steps);
            tally.add(Tally::judged(
                &format!("full: {name}"),
                result.map_err(|it| format!("{it:#}")),
            ));
        }
    };
    for name in TABLES {
        for (bytes, room_mib) in SIZES {
            let steps =
                |scene: &Scene| fill_and_free(scene, Table::new(scene, name, bytes), room_mib);
            case(&format!("{name}, {bytes} bytes"), Keeps::Incarnation, &steps);
        }
    }
    case("calls", Keeps::Incarnation, &calls);
    case("one member", Keeps::Incarnation, &one_member);
    case("another program", Keeps::Process, &another_program);
    Ok(tally)
}

fn fill_and_free(scene: &Scene, mut table: Table<'_>, room_mib: u64) -> anyhow::Result<()> {
    scene.leave(&MEMBERS, MARGIN_MIB + room_mib)?;
    table.fill()?;
    scene.call("write")?;
    scene.call("delete")?;
    scene.back_up()?;

    // Each file keeps some of its values.
    table.delete(|number| number % 4 > 0)?;
    scene.until_short(&[])?;
    table.fill()?;
    table.check()?;

    table.drop_all()?;
    scene.until_short(&[])?;
    until("a write", || table.write_more())?;
    table.check()
}

/// A call fills the disks. It must not keep a drop from making room, and ends after that.
fn calls(scene: &Scene) -> anyhow::Result<()> {
    const WRITES: usize = 600;
    let mut table = Table::new(scene, "halfmoon_read", 1 << 20);
    scene.leave(&MEMBERS, MARGIN_MIB + 300)?;
    table.fill()?;

    scene.leave(&MEMBERS, MARGIN_MIB / 3 + 24)?;
    let request = Request::start("write_many", WRITES.to_string()).key("many");
    let Outcome::Running(call) = scene.ask(&request)? else { anyhow::bail!("it has ended") };
    let shown = || anyhow::Ok(format!("{:?}", scene.ask(&Request::invocation(&call.id))?));
    until("the call's wait for room", || Ok(shown()?.contains("the disk is full")))?;

    scene.leave(&MEMBERS, MARGIN_MIB / 4)?;
    until("the refusal of a call that writes", || is_refused(scene.call("write")))?;
    scene.call("delete")?;
    scene.call("count")?;
    scene.leave(&MEMBERS, MARGIN_MIB / 8)?;
    until("the refusal of all calls", || is_refused(scene.call("count")))?;

    table.check()?;
    table.drop_all()?;
    until("the end of the call", || Ok(shown()?.contains("Finished")))?;
    let mut count = 0;
    scene.scan("halfmoon_write", 64 << 10, |_| {
        count += 1;
        Ok(())
    })?;
    ensure!(count == WRITES, "the call has written {count} objects");
    Ok(())
}

/// One member has far less room than is written. The others go on, and it catches up later.
fn one_member(scene: &Scene) -> anyhow::Result<()> {
    scene.leave(&[1], 64)?;
    let mut tables =
        ["halfmoon_read", "halfmoon_write"].map(|name| Table::new(scene, name, 30_000));
    for table in &mut tables {
        for _ in 0..40 {
            ensure!(table.write_more()?, "a write is refused");
        }
    }
    scene.until_short(&[1])?;
    scene.call("delete")?;
    tables.iter().try_for_each(Table::check)?;
    tables[1].drop_all()?;

    scene.leave(&[1], 4 * MARGIN_MIB)?;
    until("the end of all problems", || Ok(scene.ask(&Request::status())?.problems.is_empty()))?;
    tables.iter().try_for_each(Table::check)
}

/// Another program takes all room of each member in turn, while that member writes buffers or merges.
fn another_program(scene: &Scene) -> anyhow::Result<()> {
    let mut table = Table::new(scene, "halfmoon_write", 900);
    for (member, after_ms) in MEMBERS.into_iter().cycle().zip([0, 150, 300, 500, 800, 1200]) {
        for _ in 0..100 {
            until("a write", || table.write_more())?;
        }
        // A shortage begins with a cleaning.
        scene.leave(&[member], MARGIN_MIB / 2)?;
        std::thread::sleep(Duration::from_millis(after_ms));
        scene.take_all(member, Duration::from_secs(3))?;

        scene.leave(&[member], 3 * MARGIN_MIB)?;
        until("a write", || table.write_more())?;
        until("the end of all problems", || {
            Ok(scene.ask(&Request::status())?.problems.is_empty())
        })?;
    }
    table.check()
}
