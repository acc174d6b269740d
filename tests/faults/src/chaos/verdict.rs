//! Judges the nodes at the end of a run: they have to end when they are asked to, none may have panicked, and
//! the disks have to be sound.

use std::fs;
use std::time::Duration;

use super::driver::Driver;
use super::nodes::Nodes;
use super::plan::Node;
use super::stage::Stage;

/// Prints how many faults and answers there were since the clients `began`.
pub(super) fn print_counts(stage: &Stage, driver: &Driver<'_>, began: Duration) {
    let kinds = driver.counts.iter().map(|(kind, count)| format!("{kind} {count}"));
    println!("faults: {}", kinds.collect::<Vec<_>>().join(", "));
    println!("nodes that ended by themselves: {}", driver.cluster.ended);

    let answers = stage.answers();
    let times = [&[began], &answers[..], &[stage.now()]].concat();
    let gap = times.array_windows().map(|[one, next]| next.saturating_sub(*one)).max();
    let gap_s = gap.unwrap_or_default().as_secs_f64();
    println!("answers: {}; longest time without one {gap_s:.1} s", answers.len());
}

/// Stops the nodes, and judges them.
pub(super) fn judge_nodes(stage: &Stage, cluster: &mut Nodes) -> anyhow::Result<()> {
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

    let report = stage.setup.cluster.verify(&stage.setup.folder.join("verify.out"))?;
    let lines = report.lines().filter(|line| line.contains(": ") && !line.contains("note"));
    println!("verify: sound; {}", lines.collect::<Vec<_>>().join("; "));
    Ok(())
}
