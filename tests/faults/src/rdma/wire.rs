//! Two emulated machines, each with a Soft-RoCE device on a wire between them, and one cluster on them.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::cluster::{PRELUDE, check_audit, number, program};
use super::machine::{Clock, Machine, Outcome};
use super::{Image, bench, image};
use crate::run::{Tally, has, target};

/// How long the machines may take.
const TIME_MAX: Duration = Duration::from_mins(20);

/// The machines' scripts for the cluster.
const SCRIPTS: [&str; 2] = [include_str!("wire-a.sh"), include_str!("wire-b.sh")];

/// The prefixes of the lines that the machines print.
const PREFIXES: [&str; 2] = ["a: ", "b: "];

/// What both scripts have after the [`PRELUDE`].
const COMMON: &str = include_str!("wire.sh");

/// Both machines have this folder. Each script makes files in it, the *cues*, to tell the other script how
/// far it has got.
const CUES: &str = "cues";

/// Runs `bench transport` between the machines, and then the cluster.
pub(super) fn run() -> anyhow::Result<Tally> {
    let image = match image()? {
        Ok(image) => image,
        Err(why) => return Ok(Tally::skip("two machines", why)),
    };
    let (program, folder) = (program()?, target().join("rdma"));
    let run = |scripts, clock| run_machines(&image, &program, &folder, scripts, clock);

    let verdict = run(bench::SCRIPTS, Clock::Real)?.and_then(|outcomes| bench::judge(&outcomes));
    let mut tally = Tally::judged("rdma, bench transport between two machines", verdict);
    tally.add(if has("etcd") {
        let verdict = run(SCRIPTS, Clock::Slow)?.and_then(|outcomes| judge(&outcomes));
        Tally::judged("rdma, two machines", verdict)
    } else {
        Tally::skip("a cluster on two machines", "etcd is missing (package etcd-server)")
    });
    Ok(tally)
}

/// Runs a script on each machine. Returns what they have printed, or why one has failed.
fn run_machines(
    image: &Image,
    program: &Path,
    folder: &Path,
    scripts: [&str; 2],
    clock: Clock,
) -> anyhow::Result<Result<[Outcome; 2], String>> {
    let mut machines = Vec::new();
    for (index, (prefix, script)) in PREFIXES.into_iter().zip(scripts).enumerate() {
        let machine = Machine::named(prefix, image.clone(), folder)?;
        let file = machine.share().join(format!("wire-{}.sh", index + 1));
        fs::write(&file, format!("{PRELUDE}\n{COMMON}\n{script}"))?;
        machines.push((machine, file));
    }

    let share = folder.join("share");
    fs::copy(program, share.join("halfmoon"))?;
    let cues = share.join(CUES);
    if cues.exists() {
        fs::remove_dir_all(&cues)?;
    }
    fs::create_dir(&cues)?;

    let sockets = [1, 2].map(|number| folder.join(format!("wire-{number}")));
    for socket in &sockets {
        fs::remove_file(socket).ok();
    }

    let outcomes = std::thread::scope(|scope| {
        let threads = machines.iter().enumerate().map(|(index, (machine, file))| {
            let wire = format!(
                "dgram,id=wire,local.type=unix,local.path={},remote.type=unix,remote.path={}",
                sockets[index].display(),
                sockets[1 - index].display()
            );
            let card = format!("virtio-net-pci,netdev=wire,mac=52:54:00:09:00:0{}", index + 1);
            scope.spawn(move || {
                machine.run(file, &["-netdev", &wire, "-device", &card], clock, TIME_MAX)
            })
        });
        // Collecting starts both threads before the first one is joined.
        let threads: Vec<_> = threads.collect();
        threads.into_iter().map(|thread| thread.join().ok()).collect::<Vec<_>>()
    });
    let outcomes = outcomes.into_iter().flatten().collect::<anyhow::Result<Vec<Outcome>>>()?;
    if let Some((outcome, name)) =
        outcomes.iter().zip(["a", "b"]).find(|(it, _)| it.status != Some(0))
    {
        return Ok(Err(format!("the script of {name} ended with {:?}", outcome.status)));
    }
    Ok(outcomes.try_into().map_err(|_| "a machine did not run".to_owned()))
}

fn judge([first, second]: &[Outcome; 2]) -> Result<(), String> {
    for (outcome, name) in [(first, "a"), (second, "b")] {
        if number(&outcome.lines, "bytes over RDMA")? == 0 {
            return Err(format!("nothing went over RDMA on {name}"));
        }
        let of_node =
            |line: &&String| line.starts_with("halfmoon_lane{") && !line.contains("observer");
        let lanes = Vec::from_iter(outcome.lines.iter().filter(of_node));
        if lanes.is_empty() || !lanes.iter().all(|lane| lane.contains(r#"transport="rdma""#)) {
            return Err(format!("on {name}, not all lanes are over RDMA: {lanes:?}"));
        }
    }

    check_audit(&first.lines)?;
    let is_sound = first.lines.iter().any(|line| line == "flaws 0");
    is_sound.then_some(()).ok_or_else(|| "the disks are not sound".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(text: &str) -> Outcome {
        Outcome { status: Some(0), lines: text.lines().map(str::to_owned).collect() }
    }

    #[test]
    fn a_run_needs_only_rdma_on_both_machines_a_clean_audit_and_sound_disks() {
        let lane = |role, over| {
            format!("\nhalfmoon_lane{{role=\"{role}\",node=\"1\",transport=\"{over}\"}} 1")
        };
        let good = "bytes over RDMA: 7".to_owned() + &lane("storage", "rdma");
        let verdict = |b: &str, flaws: u64, lost: u64| {
            let a = format!("lost {lost}, doubled 0\n{good}\nflaws {flaws}");
            judge(&[outcome(&a), outcome(b)])
        };
        assert_eq!(verdict(&good, 0, 0), Ok(()));
        assert_eq!(verdict(&(good.clone() + &lane("observer", "tcp")), 0, 0), Ok(()));
        assert!(verdict(&(good.clone() + &lane("engine", "tcp")), 0, 0).is_err());
        assert!(verdict(&good.replace('7', "0"), 0, 0).is_err());
        assert!(verdict("bytes over RDMA: 7", 0, 0).is_err());
        assert!(verdict(&good, 1, 0).is_err() && verdict(&good, 0, 1).is_err());
    }
}
