//! `cargo xtask cost`: counts instructions, and compares them with the counts that are recorded in the
//! repository. Unlike times, instruction counts do not depend on how busy a machine is.

mod processes;

use std::collections::BTreeMap;
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;

use crate::build;
use crate::run::{Tally, announce, has, must_run, root, succeeds};

/// The operations whose instructions are counted: the name and a description of each.
const COUNTED: [(&str, &str); 6] = [
    ("append", "an append through engine, sequencer and storage node, without I/O"),
    ("read", "a read of the latest record of a tag"),
    ("message", "a message over a lane within one process"),
    ("call", "a call that reads an object and writes one, without processes and HTTP"),
    ("batch", "the reads and writes of ten objects in a transaction of 1,000, likewise"),
    ("widest", "the same in a transaction of 10,000"),
];
/// How much more an object may cost in the widest transaction, in percent.
const WIDEST_MAY_RISE_PERCENT: u64 = 20;
/// The functions of `bench/cost/src/rdma.rs` that are counted, each with the name of its count.
const OVER_RDMA: [(&str, &str); 3] =
    [("rdma-send", "send"), ("rdma-receive", "receive"), ("rdma-idle", "poll_idle")];
/// Those counts leave out the stand-in for libibverbs, and the work that is done ten times a second.
const LEFT_OUT: [&str; 2] = ["stand_in", "::sweep"];
/// How often an operation is repeated in the first run, and in the second. The difference between the runs is
/// counted, so the start of the program does not matter.
const REPETITIONS: [u64; 2] = [1000, 3000];
/// How far a count may be from the recorded one, in percent.
const MAY_DIFFER_PERCENT: f64 = 3.0;
/// How far a count of whole processes may be above the recorded one, in percent. It depends on how many
/// messages arrive together. So it falls on a busy machine, and a lower one passes.
const PROCESSES_MAY_RISE_PERCENT: u64 = 5;
/// The processes whose counts are recorded. Those of the other roles differ by a quarter from run to run.
const STEADY_ROLES: [&str; 2] = ["engine-", "worker-"];
/// A small count may rise by this much.
const PROCESSES_MAY_RISE: u64 = 2;
/// The file with the counts.
const FILE: &str = "bench/cost/counts.json";

/// The counts of each kind of machine, by the name of the operation.
type Recorded = BTreeMap<String, BTreeMap<String, u64>>;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Write the counts down instead of comparing them
    #[arg(long)]
    write: bool,
    /// Only print the counts of whole processes, for this build of `halfmoon`
    #[arg(long, value_name = "FILE", conflicts_with = "write")]
    program: Option<PathBuf>,
}

/// Counts the instructions. Records the counts with `--write`, and otherwise compares them with the recorded
/// ones.
pub(crate) fn command(arguments: &Arguments) -> anyhow::Result<Tally> {
    if let Some(program) = &arguments.program {
        for (name, count) in count_processes(Some(program))? {
            println!("{name}: {count}");
        }
        return Ok(Tally::default());
    }
    if !arguments.write {
        let mut tally = run()?;
        tally.add(run_processes()?);
        return Ok(tally);
    }

    let mut recorded = recorded()?;
    let counts = count()?.into_iter().map(|(name, count)| (name.to_owned(), count));
    recorded.insert(machine()?, counts.chain(steady_counts()?).collect());
    std::fs::write(root().join(FILE), serde_json::to_string_pretty(&recorded)? + "\n")?;
    Ok(Tally::default())
}

/// Compares the counts with the recorded ones.
pub(crate) fn run() -> anyhow::Result<Tally> {
    if !has("valgrind") {
        return Ok(Tally::skip("cost", "valgrind is not here"));
    }

    let (machine, counts) = (machine()?, count()?);
    let Some(known) = recorded()?.remove(&machine) else {
        for (name, instructions) in counts {
            println!("cost of {name}: {instructions} instructions");
        }
        return Ok(Tally::skip("the comparison of costs", none_recorded(&machine)));
    };

    let mut tally = Tally::default();
    for (name, instructions) in counts {
        let before = known.get(name).with_context(|| format!("{FILE} lacks {name}"))?;
        let percent = 100.0 * (instructions as f64 / *before as f64 - 1.0);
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

/// Compares the counts of whole processes with the recorded ones. The cluster must not be starved.
pub(crate) fn run_processes() -> anyhow::Result<Tally> {
    const NAME: &str = "cost of processes";
    if let Some(missing) = ["valgrind", "strace"].into_iter().find(|program| !has(program)) {
        return Ok(Tally::skip(NAME, format!("{missing} is not here")));
    }
    let machine = machine()?;
    let Some(known) = recorded()?.remove(&machine) else {
        return Ok(Tally::skip(NAME, none_recorded(&machine)));
    };

    let mut tally = Tally::default();
    for (name, count) in steady_counts()? {
        let before = *known.get(&name).with_context(|| format!("{FILE} lacks {name}"))?;
        let most = before + PROCESSES_MAY_RISE.max(before * PROCESSES_MAY_RISE_PERCENT / 100);
        println!("{name}: {count}, and {before} are recorded");
        let why = format!("more than {most}: mend it, or run `cargo xtask cost --write`");
        tally.add(Tally::judged(&name, if count <= most { Ok(()) } else { Err(why) }));
    }
    Ok(tally)
}

fn none_recorded(machine: &str) -> String {
    format!("none are recorded for {machine}; run `cargo xtask cost --write`")
}

fn steady_counts() -> anyhow::Result<Vec<(String, u64)>> {
    let mut counts = count_processes(None)?;
    counts.retain(|(name, _)| STEADY_ROLES.iter().any(|role| name.starts_with(role)));
    Ok(counts)
}

/// The counts of whole processes of a program, or of the one that the checks build.
fn count_processes(program: Option<&Path>) -> anyhow::Result<Vec<(String, u64)>> {
    let built = build::released()?;
    let (own, functions) = (built.join("halfmoon"), built.join("examples/update"));
    processes::count(program.unwrap_or(&own), &functions, &built.join("halfmoon-cost"))
}

fn recorded() -> anyhow::Result<Recorded> {
    let text = std::fs::read_to_string(root().join(FILE)).context(FILE)?;
    serde_json::from_str(&text).context(FILE)
}

/// The compiler's version and the kind of processor. The counts depend on both: libraries choose their
/// instructions according to the processor. Its maker and model do not count, because valgrind shows
/// programs the same Intel Haswell on each processor with AVX2.
fn machine() -> anyhow::Result<String> {
    let output = Command::new("rustc").arg("--version").current_dir(root()).output()?;
    let compiler = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let processors = std::fs::read_to_string("/proc/cpuinfo")?;
    let has_avx2 = processors.split_whitespace().any(|flag| flag == "avx2");
    Ok(format!("{compiler}, {ARCH}{}", if has_avx2 { " with AVX2" } else { "" }))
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
    let [.., (_, batch), (_, widest)] = counts[..] else { anyhow::bail!("nothing is counted") };
    anyhow::ensure!(
        widest <= batch + batch * WIDEST_MAY_RISE_PERCENT / 100,
        "ten objects take {batch} instructions among 1,000, but {widest} among 10,000"
    );
    counts.extend(count_over_rdma(&program)?);
    // The program prints the work requests of a lone append, and fails if they are too many.
    let is_within = succeeds(Command::new(&program).args(["requests", "200"]))?;
    anyhow::ensure!(is_within, "the count of work requests has failed");
    Ok(counts)
}

/// The instructions of each step of a message over RDMA. The program also checks its work requests.
fn count_over_rdma(program: &Path) -> anyhow::Result<[(&'static str, u64); 3]> {
    println!("rdma: sending a message, receiving it, and a poll of 64 lanes that finds nothing");
    let (file, times) = (program.with_extension("callgrind"), REPETITIONS[1]);
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--separate-callers=30", "--compress-strings=no"]);
    command.arg(format!("--callgrind-out-file={}", file.display()));
    must_run(command.arg(program).args(["rdma", &times.to_string()]))?;

    let profile = std::fs::read_to_string(file)?;
    Ok(OVER_RDMA.map(|(name, function)| {
        (name, instructions_within(&profile, &format!("halfmoon_cost::rdma::{function}")) / times)
    }))
}

/// Adds up the instructions of a function and of those that it calls. In `profile`, the name of each function
/// is followed by those of its callers.
fn instructions_within(profile: &str, function: &str) -> u64 {
    let (mut sum, mut is_counted) = (0, false);
    let mut lines = profile.lines();
    while let Some(line) = lines.next() {
        if let Some(names) = line.strip_prefix("fn=") {
            is_counted =
                names.contains(function) && !LEFT_OUT.iter().any(|part| names.contains(part));
        } else if line.starts_with("calls=") {
            // The next line repeats the cost of the function that is called.
            lines.next();
        } else if is_counted && !line.starts_with(char::is_alphabetic) {
            sum += line.split(' ').nth(1).and_then(|count| count.parse().ok()).unwrap_or(0);
        }
    }
    sum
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_counts_with_its_callees_but_without_the_stand_in() {
        let profile = "fn=main\n0 1000\nfn=send'main\n0 5\ncfn=copy'send'main\ncalls=1 0\n0 20\n+1 2\n\n\
                       fn=malloc'stand_in::post'send'main\n0 300\nfn=copy'send'main\n0 20\n\ntotals: 1327\n";
        assert_eq!(instructions_within(profile, "send"), 27);
    }
}
