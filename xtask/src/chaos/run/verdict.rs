//! Judges a run after its faults: every call has to end, no effect may be lost or doubled, and the disks have
//! to be sound.
//!
//! Here, a *reservation* is a request that a client sends to the application under test.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::driver::PastFault;
use super::{Events, POLL_EVERY, Run, describe_exit, epoch, statuses};
use crate::chaos::audit::{ClientAnswer, Findings, Snapshot, audit};
use crate::chaos::cluster::Cluster;
use crate::chaos::judge::out_of_order;
use crate::chaos::load::{Gateways, History, Reservation, ask_again, id};
use crate::chaos::plan::{ETCD, Fault, Kind};

/// How long everything may take to end after the faults. The limit is generous, because machines can be slow
/// and the pauses between attempts grow. A real hang exceeds any limit.
const END_WITHIN: Duration = Duration::from_secs(120);
/// Of the reservations without an answer, one in this many is sent again.
const ASK_AGAIN_EVERY: usize = 2;
/// The most findings of one kind that are printed.
const PRINTED_MAX: usize = 5;

/// Judges a run. Returns what was wrong.
pub(super) fn judge(
    run: &Run,
    mut cluster: Cluster,
    gateways: &Gateways,
    mut events: Events,
) -> anyhow::Result<Vec<String>> {
    let folder = cluster.setup().folder.clone();
    print_counts(run, &events, &cluster);
    let mut wrong: Vec<String> = events
        .history
        .reservations
        .iter()
        .filter_map(|reservation| reservation.rejection.clone())
        .collect();

    let began = Instant::now();
    let end = began + END_WITHIN;
    let answered = ask_some_again(&mut cluster, gateways, &mut events.history, end);
    write_history(&folder, &events.history)?;
    match answered.and_then(|()| wait_until_all_ended(&mut cluster, gateways, end)) {
        Ok(()) => {
            let after = began.elapsed().as_secs_f64();
            run.progress.print(&format!("everything has ended, {after:.1} s after the faults"));
        }
        Err(error) => wrong.push(format!("{error:#}")),
    }

    if run.is_outage {
        wrong.extend(judge_outage(&events, epoch(&statuses(gateways))));
    }
    wrong.extend(judge_effects(gateways, &events.history));

    let killed = cluster.stop()?;
    wrong.extend(killed.iter().map(|node| format!("{node} does not end when it is asked to")));
    wrong.extend(judge_disks(&cluster)?);
    wrong.extend(panics(&folder)?);
    Ok(wrong)
}

/// Compares the state with what clients were told.
fn judge_effects(gateways: &Gateways, history: &History) -> Vec<String> {
    let mut wrong = Vec::new();
    let order = out_of_order(&history.reservations);
    match audit_state(gateways, history) {
        Ok(findings) => {
            let Findings { effects, lost, doubled, contradicted, .. } = findings;
            println!(
                "audit: {effects} effects, lost {lost}, doubled {doubled}, contradicted \
                 {contradicted}, out of order {}",
                order.len()
            );
            if !findings.clean() {
                wrong.extend(findings.examples);
            }
        }
        Err(error) => wrong.push(format!("{error:#}")),
    }
    wrong.extend(order.into_iter().take(PRINTED_MAX));
    wrong
}

/// Checks the disks with `halfmoon verify`. Returns its findings if there are flaws.
fn judge_disks(cluster: &Cluster) -> anyhow::Result<Option<String>> {
    let report = match cluster.verify()? {
        Ok(report) => {
            let lines = report.lines().filter(|line| line.contains(": ") && !line.contains("note"));
            println!("verify: sound; {}", lines.collect::<Vec<_>>().join("; "));
            return Ok(None);
        }
        Err(report) => report,
    };

    let last = report.lines().last().unwrap_or_default();
    let flaws = report.lines().filter(|line| line.contains("FLAW")).take(PRINTED_MAX);
    let flaws = flaws.collect::<Vec<_>>().join("\n  ");
    let file = cluster.setup().folder.join("verify.out");
    let file = file.display();
    Ok(Some(format!("halfmoon verify reports flaws ({file}):\n  {flaws}\n  …\n  {last}")))
}

/// Prints how many faults and requests there were.
fn print_counts(run: &Run, events: &Events, cluster: &Cluster) {
    let mut kinds: BTreeMap<Kind, usize> = BTreeMap::new();
    for planned in &run.faults {
        *kinds.entry(planned.fault.kind()).or_default() += 1;
    }
    let kinds: Vec<String> = kinds.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
    println!("faults: {}", kinds.join(", "));
    println!("nodes that ended by themselves: {}", cluster.ended.len());

    let requests = &events.history.reservations;
    let count = |wanted: &ClientAnswer| {
        requests.iter().filter(|reservation| reservation.answer == *wanted).count()
    };
    let unknown = count(&ClientAnswer::Unknown);
    println!(
        "requests: {} acknowledged ({} sold out), {unknown} unknown; longest time without an \
         acknowledgement {:.1} s",
        requests.len() - unknown,
        count(&ClientAnswer::Refused),
        longest_gap(requests, run.lasting).as_secs_f64()
    );
}

/// The longest time in which no request was answered.
fn longest_gap(reservations: &[Reservation], lasting: Duration) -> Duration {
    let mut answers: Vec<Duration> =
        reservations.iter().filter_map(|reservation| reservation.ended).collect();
    answers.extend([Duration::ZERO, lasting]);
    answers.sort_unstable();
    answers.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

/// Sends some of the unanswered reservations again, until they are answered. The others stay unanswered.
fn ask_some_again(
    cluster: &mut Cluster,
    gateways: &Gateways,
    history: &mut History,
    end: Instant,
) -> anyhow::Result<()> {
    let unknown = history
        .reservations
        .iter_mut()
        .filter(|reservation| reservation.answer == ClientAnswer::Unknown);
    for reservation in unknown.filter(|reservation| reservation.number % ASK_AGAIN_EVERY == 0) {
        loop {
            restart_nodes(cluster)?;
            // Each try is short, because nodes that have ended in the meantime have to be restarted.
            match ask_again(gateways, reservation.number, POLL_EVERY) {
                Ok(answer) => break reservation.answer = answer,
                Err(error) if Instant::now() > end => return Err(error),
                Err(_) => {}
            }
        }
    }
    Ok(())
}

/// Restarts nodes that have ended by themselves, and prints why they have ended.
fn restart_nodes(cluster: &mut Cluster) -> anyhow::Result<()> {
    if let Some((node, status)) = cluster.restart_ended()? {
        println!("{}", describe_exit(cluster, node, status));
    }
    Ok(())
}

/// Waits until both engines answer, and know of no unfinished root.
fn wait_until_all_ended(
    cluster: &mut Cluster,
    gateways: &Gateways,
    end: Instant,
) -> anyhow::Result<()> {
    let has_no_roots = |status: &Option<serde_json::Value>| {
        status.as_ref().is_some_and(|status| {
            status["unfinished_roots"] == 0 && status["unfinished_roots_of_cluster"] == 0
        })
    };

    loop {
        restart_nodes(cluster)?;
        let statuses = statuses(gateways);
        if statuses.iter().all(has_no_roots) {
            return Ok(());
        }

        if Instant::now() > end {
            let texts: Vec<String> = statuses
                .iter()
                .map(|status| status.as_ref().map_or("no answer".to_owned(), ToString::to_string))
                .collect();
            let within = END_WITHIN.as_secs();
            anyhow::bail!("something has not ended within {within} s: {}", texts.join("; "));
        }
        std::thread::sleep(POLL_EVERY);
    }
}

/// Runs the audit of the application, on the state as it is now.
fn audit_state(gateways: &Gateways, history: &History) -> anyhow::Result<Findings> {
    let answers: BTreeMap<String, ClientAnswer> = history
        .reservations
        .iter()
        .map(|reservation| (id(reservation.number), reservation.answer.clone()))
        .collect();
    let ids: Vec<String> = answers.keys().cloned().collect();
    let state: Snapshot = gateways.inspect(&ids, END_WITHIN).context("no audit")?;
    Ok(audit(&answers, &state))
}

/// Checks that requests went on without etcd, and that a standby took over once etcd was back.
fn judge_outage(events: &Events, epoch_now: Option<u64>) -> Vec<String> {
    let mut wrong = Vec::new();
    let outage = events.faults.iter().find(|past| past.fault == Fault::Kill(ETCD));
    let Some(PastFault { began, ended, .. }) = outage else {
        return vec!["etcd was not killed".to_owned()];
    };

    let (began, ended) = (*began, *ended);
    let answers_since = |from: Duration| {
        let answers =
            events.history.reservations.iter().filter_map(|reservation| reservation.ended);
        answers.filter(|at| (from..ended).contains(at)).count()
    };
    let last_quarter = began + (ended - began) * 3 / 4;
    let (all, late) = (answers_since(began), answers_since(last_quarter));

    println!(
        "etcd was away for {:.1} s: {all} requests were acknowledged meanwhile, {late} of them in the \
         last quarter",
        (ended - began).as_secs_f64()
    );
    if late == 0 {
        wrong.push("requests do not go on without etcd".to_owned());
    }

    let (before, now) = (events.epoch_of_kill.unwrap_or(0), epoch_now.unwrap_or(0));
    println!("with etcd again, the active sequencer was killed: from epoch {before} to {now}");
    if now <= before {
        wrong.push("with etcd again, no standby has taken over from the dead sequencer".to_owned());
    }
    wrong
}

/// Writes a line for each reservation to a file: what its client was told, and when.
fn write_history(folder: &Path, history: &History) -> anyhow::Result<()> {
    let mut file = fs::File::create(folder.join("history"))?;
    for reservation in &history.reservations {
        let ended = reservation.ended.map_or("-".to_owned(), |at| at.as_millis().to_string());
        let (id, began) = (id(reservation.number), reservation.began.as_millis());
        writeln!(file, "{id} {began} ms to {ended} ms: {:?}", reservation.answer)?;
    }
    Ok(())
}

/// Finds panics of nodes in their logs.
fn panics(folder: &Path) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let log = fs::read(&path)?;
            let log = String::from_utf8_lossy(&log).into_owned();
            let lines = log.lines().filter(|line| line.contains("panicked at"));
            found.extend(lines.map(|line| format!("{}: {line}", path.display())));
        }
    }
    Ok(found)
}
