//! The spawner thread with real processes. Most workers are shell scripts.

use std::assert_matches;
use std::fs;
use std::io::{self, BufRead as _, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use halfmoon_channel::{ChannelConfig, Doorbell};
use halfmoon_sandbox::{Mode, Options};
use rustix::process::Pid;

use super::*;

/// Memory that a worker may take.
const MEMORY_MIB: u32 = 64;

struct Fixture {
    spawner: ThreadedSpawner,
    binaries: Binaries,
    /// Gets a message with each event.
    wakes: Receiver<()>,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        // The scripts and this test share pipes in the test's directory.
        Self::with(&Options { mode: Mode::Off, ..Options::default() })
    }

    fn with(options: &Options) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let binaries = Binaries::open(directory.path()).unwrap();
        let name = blake3::hash(directory.path().as_os_str().as_encoded_bytes());
        let name = u128::from_le_bytes(name.as_bytes()[..16].try_into().unwrap());
        let marker = WorkerMarker::create(directory.path(), name).unwrap();
        let sandbox = Arc::new(Sandbox::new(options).unwrap());
        let (wake, wakes) = channel();
        let wake = move || {
            wake.send(()).ok();
        };
        let spawner = ThreadedSpawner::start(
            binaries.clone(),
            sandbox,
            marker,
            Rations {
                memory_mib: MEMORY_MIB,
                may_poll: true,
                kills_file: directory.path().join("kills"),
            },
            wake,
        )
        .unwrap();
        Self { spawner, binaries, wakes, directory }
    }

    fn next_event(&self) -> Event {
        self.wakes.recv().unwrap();
        self.spawner.poll().unwrap()
    }

    fn spawn_script(&self, id: u64, script: &str) {
        let script = format!("#!/bin/sh\n{script}\n");
        let version = Version::of(script.as_bytes());
        self.binaries.store(version, script.as_bytes()).unwrap();
        self.spawn(id, version);
    }

    fn spawn(&self, id: u64, version: Version) {
        let doorbell = Doorbell::new().unwrap();
        let channel = EngineSide::create(&ChannelConfig::default(), &doorbell).unwrap();
        self.spawner.spawn(WorkerId(id), version, &channel, Label::default(), Duration::MAX);
    }

    /// Waits until a worker has started.
    fn started(&self) -> Pid {
        let Event::Started { pid, .. } = self.next_event() else {
            panic!("the worker did not start")
        };
        Pid::from_raw(i32::try_from(pid).unwrap()).unwrap()
    }

    /// Waits until a worker has ended. Returns how.
    fn exited(&self, id: u64) -> String {
        let event = self.next_event();
        let Event::Exited { id: exited, how } = event else { panic!("{event:?}") };
        assert_eq!(exited, WorkerId(id));
        how
    }

    /// Starts worker 1, which starts a descendant. `prefix` is put before the descendant's command, and may
    /// be empty. The worker ends after [`Fixture::let_parent_end`]. The descendant never ends by itself.
    fn spawn_parent(&self, prefix: &str) -> Descendant {
        let [output, end, never] =
            ["output", "end", "never"].map(|name| self.directory.path().join(name));
        let made = Command::new("mkfifo").args([&output, &end, &never]).status().unwrap();
        assert!(made.success());

        let descendant =
            format!("exec >'{}'; echo up; read line <'{}'", output.display(), never.display());
        let parent = format!("{prefix} sh -c \"{descendant}\" & read line <'{}'", end.display());
        self.spawn_script(1, &parent);

        let mut output = io::BufReader::new(fs::File::open(output).unwrap());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        assert_eq!(line, "up\n");
        Descendant { output }
    }

    fn let_parent_end(&self) {
        fs::write(self.directory.path().join("end"), "\n").unwrap();
    }
}

/// A process that a worker has started.
struct Descendant {
    /// The process holds the other end of this pipe open as long as it lives.
    output: io::BufReader<fs::File>,
}

impl Descendant {
    fn wait_for_end(mut self) {
        assert_eq!(self.output.read_to_end(&mut Vec::new()).unwrap(), 0);
    }
}

fn is_alive(pid: Pid) -> bool {
    rustix::process::test_kill_process(pid).is_ok()
}

#[test]
fn a_killed_worker_is_reaped_and_the_others_live_as_long_as_their_engine() {
    let fixture = Fixture::new();
    fixture.spawn_script(1, "exec sleep 1000");
    fixture.spawn_script(2, "exec sleep 1000");
    fixture.started();
    let other = fixture.started();

    fixture.spawner.kill(WorkerId(1));
    let how = fixture.exited(1);
    assert!(how.contains("signal: 9"), "{how}");
    assert!(is_alive(other));

    drop(fixture);
    assert!(!is_alive(other), "a worker must not outlive its engine");
}

#[test]
fn a_worker_that_ends_by_itself_is_noticed() {
    let fixture = Fixture::new();
    fixture.spawn_script(1, "exit 0");
    fixture.started();
    assert_eq!(fixture.exited(1), "exit status: 0");
}

#[test]
fn a_binary_that_is_not_here_or_is_no_program_does_not_start() {
    let fixture = Fixture::new();
    let version = Version::of(b"no program");
    fixture.spawn(1, version);
    assert_matches!(fixture.next_event(), Event::NoBinary(WorkerId(1)));

    fixture.binaries.store(version, b"no program").unwrap();
    fixture.spawn(1, version);
    assert_matches!(fixture.next_event(), Event::NotStarted { .. });
}

#[test]
fn the_descendants_of_a_worker_end_with_it_whether_it_is_killed_or_not() {
    for is_killed in [false, true] {
        // `setsid` takes the process out of the worker's process group.
        for prefix in ["", "setsid"] {
            let fixture = Fixture::new();
            let descendant = fixture.spawn_parent(prefix);
            fixture.started();
            if is_killed {
                fixture.spawner.kill(WorkerId(1));
            } else {
                fixture.let_parent_end();
            }
            fixture.exited(1);
            descendant.wait_for_end();
        }
    }
}

#[test]
fn the_descendants_of_workers_end_with_the_engine() {
    let fixture = Fixture::new();
    let descendant = fixture.spawn_parent("setsid");
    drop(fixture);
    descendant.wait_for_end();
}

#[test]
fn the_workers_of_a_killed_engine_end_when_it_is_started_again() {
    let directory = tempfile::tempdir().unwrap();
    let old_marker = WorkerMarker::create(directory.path(), 1).unwrap();
    let mut command = Command::new("cat");
    let mut worker = command
        .envs([old_marker.mark(WorkerId(1))])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    worker.stdin.as_ref().unwrap().write_all(b"up").unwrap();
    worker.stdout.as_mut().unwrap().read_exact(&mut [0; 2]).unwrap();

    WorkerMarker::create(directory.path(), 2).unwrap();
    // A success would mean that the process has ended with its input, and was not killed.
    assert!(!worker.wait_with_output().unwrap().status.success());
}

#[test]
fn a_worker_that_takes_too_much_memory_is_killed_alone_and_the_reason_is_reported() {
    let fixture = Fixture::new();
    fixture.spawn_script(1, "exec sleep 1000");
    let other = fixture.started();
    fixture.spawn_script(2, "x=0123456789abcdef; while :; do x=$x$x; done");
    fixture.started();
    let how = fixture.exited(2);
    assert!(how.contains("MiB of memory, but the limit is 64"), "{how}");
    assert!(is_alive(other));
}

#[test]
fn the_memory_of_descendants_counts_for_their_worker() {
    // Each of these processes takes half of the limit, and then waits until its output is read.
    let tool = "dd if=/dev/zero bs=32M count=1 iflag=fullblock | sleep 1000";
    for prefix in ["", "setsid", "setsid env -i"] {
        let fixture = Fixture::new();
        fixture
            .spawn_script(1, &format!("for n in 1 2 3; do {prefix} sh -c '{tool}' & done; wait"));
        fixture.started();
        let how = fixture.exited(1);
        assert!(how.contains("its processes used") && how.contains("limit is 64"), "{how}");
    }
}

#[test]
fn memory_that_forked_processes_share_counts_once() {
    let script = "x=$(head -c 8000000 /dev/zero | tr '\\0' x); \
                  for n in 1 2 3 4 5 6 7 8; do (sleep 1000; :) & done; echo up; wait";
    let mut command = Command::new("sh");
    let mut worker =
        command.args(["-c", script]).process_group(0).stdout(Stdio::piped()).spawn().unwrap();
    worker.stdout.as_mut().unwrap().read_exact(&mut [0; 2]).unwrap();

    let (id, pid) = (WorkerId(1), Pid::from_child(&worker));
    let directory = tempfile::tempdir().unwrap();
    let marker = WorkerMarker::create(directory.path(), 3).unwrap();
    let mut census = Census::new();
    // A process that was only forked counts from the second update on.
    (0..2).for_each(|_| census.update(&[(pid.as_raw_nonzero().get(), id)].into(), &marker));
    let excesses = [4, 48].map(|max_mib| census.weigh(id, pid, max_mib).1);

    crate::descendants::kill_group(pid);
    worker.wait().unwrap();
    assert_matches!(excesses, [Some(_), None]);
}

#[test]
fn a_descendant_without_group_and_mark_is_found_and_ends_with_its_worker() {
    let fixture = Fixture::new();
    let descendant = fixture.spawn_parent("setsid env -i");
    fixture.started();
    fixture.spawner.look_for_descendants(WorkerId(1), Duration::from_mins(10), Duration::ZERO);
    assert_matches!(fixture.next_event(), Event::HasDescendant(WorkerId(1)));

    fixture.let_parent_end();
    fixture.exited(1);
    descendant.wait_for_end();
}

#[test]
fn a_worker_is_reported_as_outdated_when_an_opened_file_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let [key, new_key] = ["key", "new"].map(|name| directory.path().join(name));
    fs::write(&key, "old").unwrap();
    let fixture = Fixture::with(&Options { read: vec![key.clone()], ..Options::default() });
    if !fixture.spawner.restricts_files() {
        if let Some(file) = std::env::var_os("HALFMOON_SKIP_FILE") {
            let mut file = fs::File::options().create(true).append(true).open(file).unwrap();
            writeln!(file, "a_worker_is_reported_as_outdated: this host allows no sandbox")
                .unwrap();
        }
        return;
    }
    fixture.spawn_script(1, "exec sleep 1000");
    fixture.started();

    fs::write(&new_key, "new").unwrap();
    fs::rename(new_key, key).unwrap();
    assert_matches!(fixture.next_event(), Event::Outdated(WorkerId(1)));
}

#[test]
fn a_worker_leads_a_process_group_of_its_own() {
    let fixture = Fixture::new();
    fixture.spawn_script(1, "exec sleep 1000");
    let worker = fixture.started();
    assert_eq!(rustix::process::getpgid(Some(worker)).unwrap(), worker);
}

#[test]
fn a_kill_is_for_memory_only_if_the_kernel_has_counted_one_since_the_start() {
    let fixture = Fixture::new();
    let set_kills = |count| {
        let text = format!("oom_kill_disable 0\noom_kill {count}\n");
        fs::write(fixture.directory.path().join("kills"), text).unwrap();
    };
    let kill = |id, kills| {
        fixture.spawn_script(id, "exec sleep 600");
        let pid = fixture.started();
        set_kills(kills);
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    };

    set_kills(3);
    kill(1, 3);
    assert!(fixture.exited(1).contains("SIGKILL"));
    kill(2, 4);
    assert_matches!(fixture.next_event(), Event::KilledForMemory { id: WorkerId(2), .. });
}
