//! `cargo xtask cost`: counts instructions, and compares them with the counts that are recorded in the
//! repository. Unlike times, instruction counts do not depend on how busy a machine is.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context as _;

use crate::build;
use crate::run::{Tally, announce, has, root};

/// The operations whose instructions are counted: the name and a description of each.
const COUNTED: [(&str, &str); 4] = [
    ("append", "an append through engine, sequencer and storage node, without I/O"),
    ("read", "a read of the latest record of a tag"),
    ("message", "a message over a lane within one process"),
    ("call", "a call that reads an object and writes one, without processes and HTTP"),
];
/// How often an operation is repeated in the first run, and in the second. The difference between the runs is
/// counted, so the start of the program does not matter.
const REPETITIONS: [u64; 2] = [1000, 3000];
/// How far a count may be from the recorded one, in percent.
const MAY_DIFFER_PERCENT: f64 = 3.0;
/// The file with the counts, and with the compiler and processor that they are for.
const FILE: &str = "bench/cost/counts.json";
/// The key in this file that names the compiler and the processor.
const MACHINE_KEY: &str = "for";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Write the counts down instead of comparing them
    #[arg(long)]
    write: bool,
}

/// Counts the instructions. Records the counts with `--write`, and otherwise compares them with the recorded
/// ones.
pub(crate) fn command(arguments: &Arguments) -> anyhow::Result<Tally> {
    if !arguments.write {
        return run();
    }

    let mut counts: BTreeMap<&str, serde_json::Value> = BTreeMap::new();
    counts.insert(MACHINE_KEY, machine()?.into());
    for (name, instructions) in count()? {
        counts.insert(name, instructions.into());
    }
    std::fs::write(root().join(FILE), serde_json::to_string_pretty(&counts)? + "\n")?;
    Ok(Tally::default())
}

/// Compares the counts with the recorded ones.
pub(crate) fn run() -> anyhow::Result<Tally> {
    if !has("valgrind") {
        return Ok(Tally::skip("cost", "valgrind is not here"));
    }

    let text = std::fs::read_to_string(root().join(FILE)).context(FILE)?;
    let known: serde_json::Value = serde_json::from_str(&text).context(FILE)?;
    let machine = machine()?;
    if known[MACHINE_KEY] != machine.as_str() {
        let why = format!("the counts are for {}, and this is {machine}", known[MACHINE_KEY]);
        return Ok(Tally::skip("cost", why));
    }

    let mut tally = Tally::default();
    for (name, instructions) in count()? {
        let before = known[name].as_f64().with_context(|| format!("{FILE} lacks {name}"))?;
        let percent = 100.0 * (instructions as f64 / before - 1.0);
        println!("cost of {name}: {instructions} instructions, {percent:+.1} %");

        let is_same = percent.abs() <= MAY_DIFFER_PERCENT;
        if !is_same {
            println!(
                "  more than {MAY_DIFFER_PERCENT} %: mend it, or run `cargo xtask cost --write`"
            );
        }
        tally.add(Tally::of(&format!("cost of {name}"), is_same));
    }
    Ok(tally)
}

/// The compiler's version and the processor. The counts depend on both: libraries choose their instructions
/// according to the processor.
fn machine() -> anyhow::Result<String> {
    let output = Command::new("rustc").arg("--version").current_dir(root()).output()?;
    let compiler = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let processors = std::fs::read_to_string("/proc/cpuinfo")?;
    let model =
        processors.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let (_, model) = model.unwrap_or(("", "another processor"));
    Ok(format!("{compiler}, {model}"))
}

/// The instructions that each operation takes.
fn count() -> anyhow::Result<Vec<(&'static str, u64)>> {
    let program = build::released()?.join("halfmoon-cost");
    let mut counts = Vec::new();
    for (name, meaning) in COUNTED {
        println!("{name}: {meaning}");
        let [few, many] = REPETITIONS.map(|times| instructions(&program, name, times));
        counts.push((name, (many? - few?) / (REPETITIONS[1] - REPETITIONS[0])));
    }
    Ok(counts)
}

/// The instructions of one run, as callgrind counts them.
fn instructions(program: &Path, name: &str, times: u64) -> anyhow::Result<u64> {
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]);
    command.arg(program).args([name, &times.to_string()]);
    announce(&command);
    let output = command.stdin(Stdio::null()).output().context("cannot run valgrind")?;
    let text = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{text}");

    let collected = text.lines().find_map(|line| line.split_once("Collected : "));
    let (_, count) = collected.with_context(|| format!("callgrind has not counted: {text}"))?;
    Ok(count.trim().parse()?)
}
