//! A host takes one resource after the other from a node. The other nodes go on, `status` names the node, and
//! it comes back by itself. Each call counts once.

use std::cell::OnceCell;
use std::fs::{self, File};
use std::io::{self, PipeReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use halfmoon_meta::nodes;
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Resource, Rlimit, prlimit};
use serde_json::Value;

use crate::disk::{NO_MOUNTS, fill, in_own_mounts};
use crate::manual_cluster::ManualCluster;
use crate::native::compile;
use crate::support::{Dev, Scratch, block_on, example, get, post, process, skip, text};
use crate::waiting::until;

const NODES: [(Role, u32); 7] = [
    (Role::Storage, 1),
    (Role::Storage, 2),
    (Role::Storage, 3),
    (Role::Sequencer, 11),
    (Role::Sequencer, 12),
    (Role::Engine, 21),
    (Role::Engine, 22),
];
/// The engine that always has all it needs.
const SOUND: u32 = 22;
const HTTP: [&str; 2] = ["--http", "127.0.0.1:0"];

#[derive(Clone, Copy, Debug)]
enum Shortage {
    Threads,
    Files,
    Memory,
    Room,
    Inodes,
    Execution,
    Reader,
}

/// A node with a disk of its own, and a pipe for its log.
struct Victim {
    child: Child,
    /// Its directory, as it sees that.
    directory: String,
    /// The reader of the log stalls while this is locked.
    reading: Arc<Mutex<()>>,
    pipe: io::PipeWriter,
    /// How many files it had open when they were first limited.
    files: OnceCell<u64>,
}

/// Gives a resource back when it is dropped.
struct Taken<'a>(Option<Box<dyn FnOnce() + 'a>>);

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(|give_back| give_back());
    }
}

fn taken<'a>(give_back: impl FnOnce() + 'a) -> Option<Taken<'a>> {
    Some(Taken(Some(Box::new(give_back))))
}

impl Drop for Victim {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait().map(drop)).ok();
    }
}

impl Victim {
    fn start(cluster: &ManualCluster, (role, node): (Role, u32)) -> Option<Self> {
        let directory = cluster.path(&format!("{}-{node}", role.name()));
        let mount = format!(
            "mkdir '{directory}'; mount -t tmpfs -o size=600m,nr_inodes=900 none '{directory}'"
        );
        let mut command = in_own_mounts(&mount)?;
        command.args(
            cluster
                .run(role.name(), &node.to_string(), &[&HTTP[..], &["--log", "debug"]].concat())
                .get_args(),
        );
        let ((reader, pipe), reading) = (io::pipe().unwrap(), Arc::<Mutex<()>>::default());
        let child = command.stdin(Stdio::null()).stderr(pipe.try_clone().unwrap()).spawn().unwrap();

        let (gate, log) = (Arc::clone(&reading), File::create(format!("{directory}.log")).unwrap());
        std::thread::spawn(move || read_log(reader, &gate, log));
        Some(Self { child, directory, reading, pipe, files: OnceCell::new() })
    }

    fn proc(&self, file: &str) -> PathBuf {
        format!("/proc/{}/{file}", self.child.id()).into()
    }

    fn on_disk(&self, name: &str) -> PathBuf {
        self.proc(&format!("root{}/{name}", self.directory))
    }

    fn limit(&self, resource: Resource, current: u64) -> Option<Taken<'_>> {
        let (pid, usual) = (Some(process(self.child.id())), rustix::process::getrlimit(resource));
        prlimit(pid, resource, Rlimit { current: Some(current), ..usual }).unwrap();
        taken(move || _ = prlimit(pid, resource, usual))
    }

    /// Returns `None` if this machine cannot do that.
    fn take(&self, shortage: Shortage) -> Option<Taken<'_>> {
        match shortage {
            Shortage::Threads if rustix::process::geteuid().is_root() => self.limit_tasks_of_root(),
            Shortage::Threads => self.limit(Resource::Nproc, 1),
            Shortage::Files => {
                let count = || fs::read_dir(self.proc("fd")).unwrap().count() as u64;
                self.limit(Resource::Nofile, *self.files.get_or_init(count))
            }
            Shortage::Memory => {
                let pages = fs::read_to_string(self.proc("statm")).unwrap();
                let pages: u64 = pages.split(' ').next()?.parse().ok()?;
                self.limit(Resource::As, pages * 4096 + (16 << 20))
            }
            Shortage::Room => {
                fill(&self.on_disk("ballast"));
                taken(|| fs::remove_file(self.on_disk("ballast")).unwrap())
            }
            Shortage::Inodes => {
                let folder = self.on_disk("many");
                fs::create_dir(&folder).unwrap();
                (0..).find(|number| File::create(folder.join(format!("{number}"))).is_err());
                taken(move || fs::remove_dir_all(folder).unwrap())
            }
            Shortage::Execution => {
                self.remount("noexec").then_some(())?;
                taken(|| assert!(self.remount("exec")))
            }
            Shortage::Reader => {
                let stalled: MutexGuard<'_, ()> = self.reading.lock().unwrap();
                let mut pipe = self.pipe.try_clone().unwrap();
                std::thread::spawn(move || pipe.write_all(&vec![b'\n'; 1 << 20]));
                // That gives the node something to say.
                let memory = self.take(Shortage::Memory);
                taken(move || drop((stalled, memory)))
            }
        }
    }

    /// The limit of a user's tasks does not hold for root, but that of a control group does.
    fn limit_tasks_of_root(&self) -> Option<Taken<'_>> {
        let has_tasks = |top: &&Path| {
            top.ends_with("pids") && top.is_dir()
                || fs::read_to_string(top.join("cgroup.subtree_control"))
                    .is_ok_and(|it| it.contains("pids"))
        };
        let top =
            ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"].map(Path::new).into_iter().find(has_tasks)?;
        let group = top.join(format!("halfmoon-test-{}", self.child.id()));
        fs::create_dir(&group).ok()?;
        fs::write(group.join("pids.max"), "1").unwrap();
        fs::write(group.join("cgroup.procs"), self.child.id().to_string()).unwrap();
        taken(move || {
            fs::write(top.join("cgroup.procs"), self.child.id().to_string()).ok();
            fs::remove_dir(group).ok();
        })
    }

    fn remount(&self, option: &str) -> bool {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &self.child.id().to_string(), "mount", "-o"]);
        command
            .args([&format!("remount,bind,{option}"), &self.directory])
            .status()
            .is_ok_and(|it| it.success())
    }
}

fn read_log(mut reader: PipeReader, gate: &Mutex<()>, mut log: File) {
    let mut bytes = [0; 4096];
    while let Ok(len @ 1..) = reader.read(&mut bytes) {
        drop(gate.lock());
        log.write_all(&bytes[..len]).unwrap();
    }
}

/// Makes one keyed call after the other. Each goes to both engines, until the sound one answers.
fn count_until(is_over: &AtomicBool, counted: &AtomicU64, engines: [SocketAddr; 2]) {
    while !is_over.load(Ordering::Relaxed) {
        let next = (counted.load(Ordering::Relaxed) + 1).to_string();
        let headers = [("idempotency-key", &*next), ("halfmoon-deadline-ms", "300")];
        let call = async |engine| {
            let sent = post(engine, "/v1/functions/count/invoke", &headers, "calls");
            let reply = tokio::time::timeout(Duration::from_secs(2), sent).await.ok()?.ok()?;
            (reply.status == 200).then(|| assert_eq!(text(&reply.body), next))
        };
        block_on(call(engines[0]));
        block_on(until("an answer of the sound engine", async || call(engines[1]).await.is_some()));
        counted.fetch_add(1, Ordering::Relaxed);
    }
}

fn take_each(victim: (Role, u32), name: &str, shortages: &[Shortage]) {
    let cluster = ManualCluster::new(&["--without-authentication"]);
    let Some(mut node) = Victim::start(&cluster, victim) else { return skip(name, NO_MOUNTS) };
    let start = |(role, node): &(Role, u32)| {
        let more: &[&str] = if *node == 12 { &["--standby"] } else { &HTTP };
        cluster.node((role.name(), &node.to_string()), more)
    };
    let _others = Vec::from_iter(NODES.iter().filter(|other| **other != victim).map(start));

    let store = halfmoon_meta::open_existing(&cluster.path("meta")).unwrap();
    let entry = |(role, node)| {
        let find = || nodes::find(&*store, role, NodeId(node)).unwrap();
        block_on(until("a published node", async || find().is_some()));
        find().unwrap()
    };
    let engines = [21, SOUND].map(|node| entry((Role::Engine, node)).gateway.unwrap());
    cluster.succeed(&["deploy", &example("unruly"), "--server", &engines[1].to_string()]);
    let problems = async || {
        let status: Value =
            serde_json::from_slice(&get(engines[1], "/v1/status").await.body).unwrap();
        status["problems"]
            .as_array()
            .into_iter()
            .flatten()
            .map(Value::to_string)
            .collect::<Vec<_>>()
    };

    let (is_over, counted) = (AtomicBool::new(false), AtomicU64::new(0));
    let until_calls_go_on = || {
        let wanted = counted.load(Ordering::Relaxed) + 5;
        block_on(until("further calls", async || counted.load(Ordering::Relaxed) >= wanted));
    };
    std::thread::scope(|scope| {
        let _end = taken(|| is_over.store(true, Ordering::Relaxed));
        scope.spawn(|| count_until(&is_over, &counted, engines));
        for shortage in shortages {
            until_calls_go_on();
            let Some(taken) = node.take(*shortage) else {
                skip(name, &format!("this machine cannot take {shortage:?} from a process"));
                continue;
            };
            let (address, word) = (entry(victim).address, shortage.word(victim.0));
            block_on(until(&format!("{name} to be named for {shortage:?}"), async || {
                if matches!(shortage, Shortage::Files) {
                    // A storage node raises its limit when it starts anew. A stranger asks for a descriptor.
                    std::mem::forget(node.take(Shortage::Files));
                    TcpStream::connect(address).ok();
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
                problems().await.iter().any(|it| it.contains(name) && it.contains(word))
            }));
            until_calls_go_on();

            drop(taken);
            block_on(until(&format!("{name} to be well after {shortage:?}"), async || {
                tokio::time::sleep(Duration::from_millis(200)).await;
                problems().await.is_empty()
            }));
        }
    });

    assert_eq!(node.child.try_wait().unwrap(), None, "{name} has ended");
    let reply = block_on(post(engines[0], "/v1/functions/count/invoke", &[], "calls")).unwrap();
    assert_eq!(text(&reply.body), (counted.into_inner() + 1).to_string());
    assert!(!fs::read_to_string(format!("{}.log", node.directory)).unwrap().contains("panicked"));
}

impl Shortage {
    /// All but the right to execute, which only engines need.
    const OF_ALL: [Self; 6] =
        [Self::Threads, Self::Files, Self::Memory, Self::Room, Self::Inodes, Self::Reader];

    /// A part of its sentence in the status, for a node of this role.
    const fn word(self, role: Role) -> &'static str {
        match self {
            Self::Threads => "limit of tasks",
            Self::Files => "limit of open files",
            Self::Memory => "no further memory",
            Self::Room if matches!(role, Role::Engine) => "No space left on device",
            Self::Room => "room on its disk",
            Self::Inodes => "inodes",
            Self::Execution => "noexec",
            Self::Reader => "log lines",
        }
    }
}

#[test]
fn of_an_engine() {
    take_each(
        (Role::Engine, 21),
        "engine 21",
        &[&Shortage::OF_ALL[..], &[Shortage::Execution]].concat(),
    );
}

#[test]
fn of_a_storage_node() {
    take_each((Role::Storage, 1), "storage node 1", &Shortage::OF_ALL);
}

#[test]
fn of_the_sequencer() {
    take_each((Role::Sequencer, 11), "sequencer 11", &Shortage::OF_ALL);
}

#[test]
fn an_engine_leaves_only_the_calls_of_a_program_that_starts_on_others() {
    let (scratch, cluster) = (Scratch::new(), ManualCluster::new(&["--without-authentication"]));
    let library = scratch.path("library");
    fs::write(&library, "").unwrap();
    let needs = format!("-DNEEDS=\"{}\"", library.display());
    let program = compile("cc", "tests/cluster/functions/mistakes.c", &["-w", &needs], &scratch);
    let start = |(role, node): (Role, u32)| {
        let shown = [HTTP, ["--sandbox-read", library.to_str().unwrap()]].concat();
        cluster.node((role.name(), &node.to_string()), if node == SOUND { &shown } else { &HTTP })
    };
    let nodes = NODES.map(start);
    nodes[5..].iter().for_each(|engine| engine.until_logged("engine ready"));
    if !nodes[5].log().contains("functions see only their own") {
        return skip("a program that starts on one engine", "functions see all files here");
    }

    let store = halfmoon_meta::open_existing(&cluster.path("meta")).unwrap();
    let gateway =
        |node| nodes::find(&*store, Role::Engine, NodeId(node)).unwrap().unwrap().gateway.unwrap();
    let [lacking, sound] = [21, SOUND].map(gateway);
    cluster.succeed(&["deploy", &program, "--server", &sound.to_string()]);
    cluster.succeed(&["deploy", &example("unruly"), "--server", &sound.to_string()]);
    block_on(async {
        // The function has one attempt.
        for _ in 0..3 {
            let reply = post(lacking, "/v1/functions/speak/invoke", &[], "").await.unwrap();
            assert_eq!(reply.status, 200, "{}", text(&reply.body));
        }
        let status = text(&get(sound, "/v1/status").await.body);
        for words in ["engine 21 cannot start the program of speak", "on engine 22", "starting {"] {
            assert!(status.contains(words), "{status}");
        }
        assert!(!status.contains("cannot start functions"), "{status}");

        let reply = post(lacking, "/v1/functions/count/invoke", &[], "calls").await.unwrap();
        assert_eq!((reply.status.as_u16(), &*text(&reply.body)), (200, "1"));
    });
}

/// Makes a control group with this much memory and no swap. Returns `None` if this machine cannot do that.
fn memory_group(mib: u64) -> Option<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").ok()?;
    let of_version_1 = own.lines().find_map(|line| line.split_once(":memory:"));
    let (parent, [limit, swap]) = match of_version_1 {
        Some((_, own)) => (format!("memory{own}"), ["memory.limit_in_bytes", "memory.swappiness"]),
        None => (String::new(), ["memory.max", "memory.swap.max"]),
    };
    let group = format!("/sys/fs/cgroup/{parent}/halfmoon-test-{}", std::process::id());
    let group = PathBuf::from(group);
    fs::create_dir(&group).ok()?;
    fs::write(group.join(swap), "0").ok();
    let is_limited = fs::write(group.join(limit), (mib << 20).to_string()).is_ok();
    if !is_limited {
        fs::remove_dir(&group).ok();
    }
    is_limited.then_some(group)
}

#[test]
fn calls_that_the_kernel_kills_for_memory_lose_no_attempt_and_the_status_names_that() {
    let Some(group) = memory_group(400) else {
        return skip("kills for memory", "this user cannot make a control group");
    };
    let is_removed = async || fs::remove_dir(&group).is_ok();
    let _group = taken(|| block_on(until("an empty control group", is_removed)));

    let (scratch, cluster) = (Scratch::new(), ManualCluster::new(&["--without-authentication"]));
    let flags = ["-w", "-s", "-DTAKES_MIB=120"];
    let program = compile("cc", "tests/cluster/functions/mistakes.c", &flags, &scratch);
    let start = |(role, node): &(Role, u32)| cluster.node((role.name(), &node.to_string()), &[]);
    let _others = Vec::from_iter(NODES[..4].iter().map(start));
    let enter = format!("echo $$ > '{}/cgroup.procs' && exec \"$0\" \"$@\"", group.display());
    let (run, mut shell) = (cluster.run("engine", "21", &HTTP), Command::new("sh"));
    shell.args(["-c", &enter]).arg(run.get_program()).args(run.get_args());
    let mut engine = shell.stdin(Stdio::null()).spawn().unwrap();
    let _engine = taken(|| drop(engine.kill().and_then(|()| engine.wait())));

    let store = halfmoon_meta::open_existing(&cluster.path("meta")).unwrap();
    let find = || nodes::find(&*store, Role::Engine, NodeId(21)).unwrap()?.gateway;
    block_on(until("a published engine", async || find().is_some()));
    let gateway = find().unwrap();
    cluster.succeed(&["deploy", &program, "--server", &gateway.to_string()]);

    // Each call has one attempt. The rounds go on until some calls have met.
    block_on(until("a kill in the status", async || {
        let calls =
            [(); 4].map(|()| tokio::spawn(post(gateway, "/v1/functions/take/invoke", &[], "")));
        for call in calls {
            let reply = call.await.unwrap().unwrap();
            assert_eq!(reply.status, 200, "{}", text(&reply.body));
        }
        text(&get(gateway, "/v1/status").await.body).contains("engine 21 lacks memory")
    }));
}

#[test]
fn blocking_calls_wait_for_threads_and_none_is_attempted_in_vain() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--engines", "1"]);
    dev.deploy(&compile(
        "cc",
        "tests/cluster/functions/mistakes.c",
        &["-w", "-DTHREADS_MAX=3"],
        &scratch,
    ));

    let calls =
        (0..24).map(|_| tokio::spawn(post(dev.engines[0], "/v1/functions/nap/invoke", &[], "")));
    block_on(async {
        for call in Vec::from_iter(calls) {
            let reply = call.await.unwrap().unwrap();
            assert_eq!(reply.status, 200, "{}", text(&reply.body));
        }
    });
    assert!(!dev.log().contains("a worker died"));
}
