//! Judges the nodes at the end of a run: they have to end when they are asked to, none may have panicked, and
//! the disks have to be sound.

use std::fs;
use std::time::Duration;

use super::cluster::Cluster;
use super::driver::Driver;
use super::plan::Node;
use super::stage::Stage;

/// The most findings of one kind that are printed.
pub(super) const PRINTED_MAX: usize = 5;

/// Prints how many faults and answers there were since the clients `began`.
pub(super) fn print_counts(stage: &Stage, driver: &Driver<'_>, began: Duration) {
    let kinds = driver.counts.iter().map(|(kind, count)| format!("{kind} {count}"));
    println!("faults: {}", kinds.collect::<Vec<_>>().join(", "));
    println!("nodes that ended by themselves: {}", driver.cluster.ended);

    let answers = stage.answers();
    let times = [&[began], &answers[..], &[stage.now()]].concat();
    let gap = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max();
    let gap_s = gap.unwrap_or_default().as_secs_f64();
    println!("answers: {}; longest time without one {gap_s:.1} s", answers.len());
}

/// Stops the nodes, and judges them.
pub(super) fn judge_nodes(stage: &Stage, cluster: &mut Cluster) -> anyhow::Result<()> {
    for node in cluster.stop()? {
        stage.note_wrong(format!("{node} does not end when it is asked to"));
    }

    for node in Node::all(false) {
        let log = fs::read(stage.setup.log(node))?;
        for line in String::from_utf8_lossy(&log).lines() {
            if line.contains("panicked at") {
                stage.note_wrong(format!("{node}: {line}"));
            }
        }
    }
    judge_disks(stage, cluster)
}

/// Checks the disks with `halfmoon verify`.
fn judge_disks(stage: &Stage, cluster: &Cluster) -> anyhow::Result<()> {
    let report = match cluster.verify()? {
        Ok(report) => {
            let lines = report.lines().filter(|line| line.contains(": ") && !line.contains("note"));
            println!("verify: sound; {}", lines.collect::<Vec<_>>().join("; "));
            return Ok(());
        }
        Err(report) => report,
    };

    let last = report.lines().last().unwrap_or_default();
    let flaws = report.lines().filter(|line| line.contains("FLAW")).take(PRINTED_MAX);
    let flaws = flaws.collect::<Vec<_>>().join("\n  ");
    let file = stage.setup.folder.join("verify.out");
    anyhow::bail!("halfmoon verify reports flaws ({}):\n  {flaws}\n  …\n  {last}", file.display())
}
