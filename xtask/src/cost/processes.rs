//! Counts what whole processes do for a lone keyed update: instructions, allocations and system calls.
//!
//! Only the threads count that a call passes through: the main threads, the gateway's, and the worker's.
//! The others work by the clock. A cluster gets one call after the other, and is then left idle. Its work in
//! that pause is periodic, too, and is subtracted.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, ensure};

use crate::cluster::Cluster;

/// The calls before the count. They write each object, and let tables and buffers grow.
const WARM_UP_CALLS: u64 = 150;
const COUNTED_CALLS: u64 = 400;
const OBJECTS: u64 = 100;
/// How long the cluster is left idle.
const IDLE_FOR: Duration = Duration::from_secs(4);
/// The functions that allocate: those of mimalloc in nodes, and those of the C library in a worker.
const ALLOCATORS: [&str; 8] = [
    "mi_malloc",
    "mi_malloc_aligned",
    "mi_wmalloc_small",
    "mi_zalloc",
    "mi_zalloc_aligned",
    "mi_wzalloc_small",
    "malloc",
    "calloc",
];
/// No thread polls, and no node that valgrind slows down is taken for dead.
const SETTINGS: [&str; 5] = [
    "env",
    "HALFMOON_POLLING=sleeping",
    "HALFMOON_SPIN=0",
    "HALFMOON_SUSPECT_MS=10000",
    "HALFMOON_SANDBOX=off",
];
/// The most threads of a process that valgrind runs.
const THREADS_MAX: u32 = 500;
const ROLES: [&str; 4] = ["engine", "worker", "sequencer", "storage"];

/// What a process has done.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
struct Work {
    /// Instructions or system calls.
    amount: f64,
    allocations: f64,
}

/// Counts the work of each role for one call. `helper` is `halfmoon-cost`.
pub(super) fn count(
    program: &Path,
    functions: &Path,
    helper: &Path,
) -> anyhow::Result<Vec<(String, u64)>> {
    println!("processes: a keyed update of 100 bytes, one call after the other");
    let folder = helper.with_extension("processes");
    fs::remove_dir_all(&folder).ok();
    fs::create_dir_all(&folder)?;
    let instructions = count_instructions(program, functions, helper, &folder)?;
    let system_calls = count_system_calls(program, functions, &folder)?;

    let mut counts = Vec::new();
    for role in ROLES {
        let of_role = |all: &[(String, Work)]| {
            // A standby does nothing for a call.
            let found = all.iter().filter(|(name, _)| name == role).map(|(_, work)| *work);
            found.max_by(|a, b| a.amount.total_cmp(&b.amount)).context(format!("no {role} ran"))
        };
        let (Work { amount, allocations }, calls) =
            (of_role(&instructions)?, of_role(&system_calls)?);
        for (what, count) in
            [("instructions", amount), ("allocations", allocations), ("system-calls", calls.amount)]
        {
            counts.push((format!("{role}-{what}"), whole(count)));
        }
    }
    let of_cluster = system_calls.iter().map(|(_, work)| work.amount).sum();
    counts.push(("cluster-system-calls".to_owned(), whole(of_cluster)));
    Ok(counts)
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn whole(count: f64) -> u64 {
    count.round() as u64
}

/// Runs the cluster under callgrind, which leaves its profiles in `folder`. The nodes use `poll` there.
fn count_instructions(
    program: &Path,
    functions: &Path,
    helper: &Path,
    folder: &Path,
) -> anyhow::Result<Vec<(String, Work)>> {
    let (helper, output) =
        (helper.to_string_lossy(), format!("--callgrind-out-file={}/%p", folder.display()));
    let callgrind = [&*helper, "without-io-uring", "valgrind", "--quiet", "--tool=callgrind"];
    let options = ["--separate-threads=yes", "--compress-strings=no", &output];
    // One storage node stands for all three.
    let children = ["--trace-children=yes", "--trace-children-skip-by-arg=2,3"];
    let wrapper = [&SETTINGS[..], &callgrind, &options, &children].concat();
    let cluster = Cluster::wrapped("instructions", program, functions, &wrapper)?;
    let mut client = Client::warm_up(&cluster)?;

    let mut processes = processes_below(cluster.process())?;
    processes.retain(|(_, pid)| command_line(*pid).is_ok_and(|line| line.contains("callgrind")));
    // Each dump has the work since the one before it.
    let dump_all = || -> anyhow::Result<Vec<Instant>> {
        let dump = |(role, pid): &(String, u32)| {
            let output = Command::new("vgdb").args([&format!("--pid={pid}"), "dump"]).output()?;
            ensure!(output.status.success(), "the {role} does not write its counts: {output:?}");
            Ok(Instant::now())
        };
        processes.iter().map(dump).collect()
    };
    let began = dump_all()?;
    client.call(COUNTED_CALLS)?;
    let ended = dump_all()?;
    std::thread::sleep(IDLE_FOR);
    let rested = dump_all()?;

    let mut counts = Vec::new();
    for (index, (role, pid)) in processes.iter().enumerate() {
        let busy = (read_dump(folder, role, *pid, 2)?, ended[index] - began[index]);
        let idle = (read_dump(folder, role, *pid, 3)?, rested[index] - ended[index]);
        counts.push((role.clone(), for_one_call(busy, idle)));
    }
    Ok(counts)
}

/// Reads one dump of a process. Each thread has a profile of its own.
fn read_dump(folder: &Path, role: &str, pid: u32, number: u32) -> anyhow::Result<Work> {
    let path = |thread: u32| folder.join(format!("{pid}.{number}-{thread:02}"));
    let mut profiles = fs::read_to_string(path(1)).context("callgrind has written no profile")?;
    for profile in (2..=THREADS_MAX).filter_map(|thread| fs::read_to_string(path(thread)).ok()) {
        if role == "worker" || profile.contains("halfmoon_gateway::connection") {
            profiles.push_str(&profile);
        }
    }
    Ok(work_in(&profiles))
}

/// The work in profiles of callgrind.
fn work_in(profiles: &str) -> Work {
    let first_number = |text: &str| text.split(' ').next()?.parse().ok();
    let (mut work, mut callee) = (Work::default(), "");
    for line in profiles.lines() {
        if let Some(name) = line.strip_prefix("cfn=") {
            callee = name;
        } else if let Some(calls) = line.strip_prefix("calls=")
            && ALLOCATORS.contains(&callee)
        {
            work.allocations += first_number(calls).unwrap_or(0.0);
        } else if let Some(total) = line.strip_prefix("totals: ") {
            work.amount += first_number(total).unwrap_or(0.0);
        }
    }
    work
}

/// Runs the cluster under strace. The nodes use io_uring there, if the machine has it.
fn count_system_calls(
    program: &Path,
    functions: &Path,
    folder: &Path,
) -> anyhow::Result<Vec<(String, Work)>> {
    let output = folder.join("strace");
    let output_option = format!("--output={}", output.display());
    let strace = ["strace", "--daemonize", "--follow-forks", "-ttt", "--raw=all", &output_option];
    let cluster =
        Cluster::wrapped("system-calls", program, functions, &[&SETTINGS[..], &strace].concat())?;
    let mut client = Client::warm_up(&cluster)?;

    let now = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let began = now()?;
    client.call(COUNTED_CALLS)?;
    let ended = now()?;
    std::thread::sleep(IDLE_FOR);
    let rested = now()?;

    let (trace, mut counts) = (fs::read_to_string(output)?, Vec::new());
    for (role, pid) in processes_below(cluster.process())? {
        let mut threads = threads_of(pid)?;
        threads.retain(|thread| {
            let name = fs::read_to_string(format!("/proc/{pid}/task/{thread}/comm"));
            role == "worker" || *thread == pid.to_string() || name.is_ok_and(|it| it == "gateway\n")
        });
        let within = |from, to| (system_calls_in(&trace, &threads, from..to), to - from);
        counts.push((role, for_one_call(within(began, ended), within(ended, rested))));
    }
    Ok(counts)
}

/// The system calls that these threads have begun at these times since 1970.
fn system_calls_in(trace: &str, threads: &[String], times: std::ops::Range<Duration>) -> Work {
    let mut work = Work::default();
    for line in trace.lines() {
        let mut words = line.split_whitespace();
        if let (Some(thread), Some(time), Some(call)) = (words.next(), words.next(), words.next())
            && call.contains('(')
            && threads.iter().any(|known| known == thread)
            && time.parse().is_ok_and(|time| times.contains(&Duration::from_secs_f64(time)))
        {
            work.amount += 1.0;
        }
    }
    work
}

/// The work of a process for one call, from that in a time with calls and in a time without.
fn for_one_call((busy, busy_for): (Work, Duration), (idle, idle_for): (Work, Duration)) -> Work {
    let scale = busy_for.div_duration_f64(idle_for);
    let of_one = |busy: f64, idle: f64| (busy - scale * idle) / COUNTED_CALLS as f64;
    Work {
        amount: of_one(busy.amount, idle.amount),
        allocations: of_one(busy.allocations, idle.allocations),
    }
}

/// The role and the id of each process that a process has started, and of those that they have started.
fn processes_below(pid: u32) -> anyhow::Result<Vec<(String, u32)>> {
    let mut found = Vec::new();
    for thread in threads_of(pid)? {
        let children = fs::read_to_string(format!("/proc/{pid}/task/{thread}/children"));
        for child in children.unwrap_or_default().split_whitespace() {
            let child = child.parse()?;
            let line = command_line(child)?;
            let role = line.split('\0').skip_while(|word| *word != "--role").nth(1);
            found.push((role.unwrap_or("worker").to_owned(), child));
            found.extend(processes_below(child)?);
        }
    }
    Ok(found)
}

fn threads_of(pid: u32) -> anyhow::Result<Vec<String>> {
    let entries = fs::read_dir(format!("/proc/{pid}/task"))?;
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn command_line(pid: u32) -> std::io::Result<String> {
    fs::read_to_string(format!("/proc/{pid}/cmdline"))
}

/// Makes calls on one connection.
struct Client {
    connection: BufReader<TcpStream>,
    calls_made: u64,
}

impl Client {
    fn warm_up(cluster: &Cluster) -> anyhow::Result<Self> {
        let connection = BufReader::new(TcpStream::connect(cluster.engine_address()?)?);
        let mut client = Self { connection, calls_made: 0 };
        client.call(WARM_UP_CALLS)?;
        Ok(client)
    }

    fn call(&mut self, times: u64) -> anyhow::Result<()> {
        for key in self.calls_made..self.calls_made + times {
            let body = (key % OBJECTS).to_string();
            let request = format!(
                "POST /v1/functions/update/invoke HTTP/1.1\r\nhost: localhost\r\nidempotency-key: {key}\r\n\
                 halfmoon-deadline-ms: 600000\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            self.connection.get_mut().write_all(request.as_bytes())?;

            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                ensure!(self.connection.read_line(&mut head)? > 0, "the engine has hung up");
            }
            let is_done =
                head.starts_with("HTTP/1.1 200") && head.contains("content-length: 1\r\n");
            ensure!(is_done, "a call has failed: {head}");
            self.connection.read_exact(&mut [0])?;
        }
        self.calls_made += times;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_work_is_left_out() {
        let busy = (Work { amount: 40_600.0, allocations: 4060.0 }, Duration::from_secs(2));
        let idle = (Work { amount: 300.0, allocations: 30.0 }, Duration::from_secs(1));
        assert_eq!(for_one_call(busy, idle), Work { amount: 100.0, allocations: 10.0 });
    }

    #[test]
    fn a_profile_has_its_instructions_and_its_calls_of_allocators() {
        let profile =
            "fn=main\ncfn=malloc\ncalls=3 0\n0 90\ncfn=free\ncalls=2 0\n0 40\n\ntotals: 1327\n";
        assert_eq!(work_in(profile), Work { amount: 1327.0, allocations: 3.0 });
    }

    #[test]
    fn a_system_call_counts_once_and_only_in_its_time() {
        let trace = "7  9.5 read(0x3) = 0\n7  10.1 futex(0x1 <unfinished ...>\n8  10.2 write(0x4) = 0\n\
                     7  10.3 <... futex resumed>) = 0\n7  10.4 --- SIGCHLD {si_pid=9} ---\n";
        let times = Duration::from_secs(10)..Duration::from_secs(11);
        let work = system_calls_in(trace, &["7".to_owned()], times);
        assert_eq!(work, Work { amount: 1.0, allocations: 0.0 });
    }
}
