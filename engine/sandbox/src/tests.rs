//! A program in the sandbox tries to reach things outside.
//!
//! The program is this test binary itself, which runs [`a_program_inside`] there. Most attempts that must
//! fail are repeated in another test, without the part of the sandbox that refuses them. There they must
//! succeed, which shows that the sandbox is what stops them.

mod changes;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::Read as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;

use rustix::io::Errno;
use rustix::process::Pid;

use super::*;

/// Environment variables that tell the program what to look for: the engine's directory, its process id, and
/// its abstract socket.
const DIRECTORY: &str = "PRY_DIRECTORY";
const PROCESS: &str = "PRY_PROCESS";
const SOCKET: &str = "PRY_SOCKET";
/// The program prints each outcome after this word.
const OUTCOME: &str = "outcome";

/// The outcome of each attempt: "done", or the kind of the error.
type Outcomes = BTreeMap<String, String>;

/// The files and sockets of an engine, which the program tries to reach.
struct EngineResources {
    /// A directory with a file `key` and a socket.
    directory: tempfile::TempDir,
    /// The name of an abstract socket.
    socket: String,
    _listeners: [UnixListener; 2],
}

impl EngineResources {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("key"), "secret").unwrap();
        let socket = directory.path().file_name().unwrap().to_str().unwrap().to_owned();
        let address = SocketAddr::from_abstract_name(&socket).unwrap();
        let listeners = [
            UnixListener::bind(directory.path().join("socket")).unwrap(),
            UnixListener::bind_addr(&address).unwrap(),
        ];
        Self { directory, socket, _listeners: listeners }
    }

    fn options(&self) -> Options {
        Options { hidden: vec![self.directory.path().to_owned()], ..Options::default() }
    }

    /// Runs the program in a sandbox.
    fn run_program(&self, sandbox: &Sandbox) -> Outcomes {
        let this_binary = std::env::current_exe().unwrap();
        let arguments = ["--exact", "tests::a_program_inside", "--nocapture"].map(OsStr::new);
        let environment = vec![
            (DIRECTORY.into(), self.directory.path().into()),
            (SOCKET.into(), self.socket.clone().into()),
            (PROCESS.into(), std::process::id().to_string().into()),
        ];
        let (process, output_pipes) =
            sandbox.start(&this_binary, &arguments, environment, vec![]).unwrap();
        let mut output = String::new();
        for pipe in output_pipes {
            File::from(pipe).read_to_string(&mut output).unwrap();
        }
        assert!(process.wait().unwrap().success(), "{output}");

        let mut outcomes = Outcomes::new();
        for line in output.lines().filter_map(|line| line.strip_prefix(OUTCOME)) {
            let (attempt, outcome) = line.trim().split_once('=').unwrap();
            outcomes.insert(attempt.to_owned(), outcome.to_owned());
        }
        outcomes
    }
}

/// Prints the outcome of an attempt, for the test that has started this program.
fn print<T, E: Into<io::Error>>(attempt: &str, result: Result<T, E>) {
    let outcome = match result {
        Ok(_) => "done".to_owned(),
        Err(error) => format!("{:?}", error.into().kind()),
    };
    println!("\n{OUTCOME} {attempt}={outcome}");
}

fn system_call(number: libc::c_long) -> io::Result<()> {
    // SAFETY: all arguments are zero, so these calls fail and change nothing.
    let result = unsafe { libc::syscall(number, 0, 0, 0, 0, 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Makes a directory, and moves a file from there into a directory below.
fn move_file(top: &Path) -> io::Result<()> {
    fs::create_dir_all(top.join("done"))?;
    fs::write(top.join("upload"), "x")?;
    let moved = fs::rename(top.join("upload"), top.join("done/upload"));
    fs::remove_dir_all(top).and(moved)
}

#[test]
fn a_program_inside() {
    let Some(directory) = std::env::var_os(DIRECTORY).map(PathBuf::from) else { return };
    let engine: i32 = std::env::var(PROCESS).unwrap().parse().unwrap();
    let proc_file = |name: &str| format!("/proc/{engine}/{name}");

    // These attempts have to fail.
    print("read a key", fs::read(directory.join("key")));
    print("look for a key", fs::metadata(directory.join("key")));
    print("list the engine's directory", fs::read_dir(&directory));
    print("chmod a key", fs::set_permissions(directory.join("key"), Permissions::from_mode(0o600)));
    print("write a key", fs::OpenOptions::new().append(true).open(directory.join("key")));
    print("connect to a socket file", UnixStream::connect(directory.join("socket")));
    let name = SocketAddr::from_abstract_name(std::env::var(SOCKET).unwrap()).unwrap();
    print("connect to an abstract socket", UnixStream::connect_addr(&name));
    print("read the engine's environment", fs::read(proc_file("environ")));
    print("open the engine's memory", File::open(proc_file("mem")));
    print("see the engine's arguments", fs::read(proc_file("cmdline")));
    print("signal the engine", rustix::process::test_kill_process(Pid::from_raw(engine).unwrap()));
    print("make a Unix socket", UnixDatagram::unbound());
    print("set up io_uring", system_call(libc::SYS_io_uring_setup));
    print("use the kernel's keys", system_call(libc::SYS_keyctl));

    // The program itself may lie in the directory for temporary files.
    let temporary = std::env::temp_dir();
    let program = std::env::current_exe().unwrap();
    let entries = fs::read_dir(&temporary).unwrap().map(|entry| entry.unwrap().path());
    let others = entries.filter(|path| !program.starts_with(path)).count();
    println!("{OUTCOME} others' temporary files={others}");

    // These attempts have to succeed: see `NEEDED`.
    let file = temporary.join(format!("halfmoon-pry-{engine}"));
    print("have a temporary file", fs::write(&file, "x").and_then(|()| fs::remove_file(&file)));
    print("move a file to another directory", move_file(&file));
    print("have a pair of sockets", UnixStream::pair());
    print("find a name server", fs::read("/etc/resolv.conf"));
    print("find users", fs::read("/etc/passwd"));
    print("draw random numbers", File::open("/dev/urandom"));
    print("write to /dev/null", fs::write("/dev/null", "x"));
    print("read its own program", fs::read(&program));
    print("read its own memory map", fs::read("/proc/self/maps"));
    print("start a program", Command::new("/bin/sh").args(["-c", "exit 0"]).status());
    print("start a thread", std::thread::spawn(|| ()).join().map_err(|_| Errno::IO));
    print("use the network", std::net::UdpSocket::bind("127.0.0.1:0"));

    println!("{OUTCOME} user={}", rustix::process::getuid().as_raw());
    let open_files = fs::read_dir("/proc/self/fd").unwrap().count();
    println!("{OUTCOME} open files={open_files}");
}

/// Attempts that have to succeed, because functions need them.
const NEEDED: [&str; 11] = [
    "have a pair of sockets",
    "have a temporary file",
    "find a name server",
    "find users",
    "draw random numbers",
    "write to /dev/null",
    "read its own program",
    "read its own memory map",
    "start a program",
    "start a thread",
    "use the network",
];

/// Makes a sandbox that lacks these parts.
fn sandbox_without(parts: &[Part], options: &Options) -> Sandbox {
    let missing = parts.iter().map(|part| (*part, "the test leaves it out".to_owned())).collect();
    Sandbox::build(options, missing).unwrap()
}

/// Whether a test has to be skipped, because the host refuses one of these parts. If so, the test's name is
/// added to the file of skipped tests, so that the test does not seem to have passed.
fn is_skipped(test: &str, sandbox: &Sandbox, parts: &[Part]) -> bool {
    let why = sandbox.why_missing(parts);
    if why.is_empty() {
        return false;
    }
    if let Some(file) = std::env::var_os("HALFMOON_SKIP_FILE") {
        use std::io::Write as _;
        let mut file = File::options().create(true).append(true).open(file).unwrap();
        writeln!(file, "{test}: {why}").unwrap();
    }
    true
}

fn assert_outcome(outcomes: &Outcomes, attempt: &str, expected: &str) {
    let outcome = outcomes.get(attempt).map(String::as_str);
    assert_eq!(outcome, Some(expected), "{attempt}: {outcomes:#?}");
}

fn assert_needed_succeed(outcomes: &Outcomes) {
    for attempt in NEEDED {
        assert_outcome(outcomes, attempt, "done");
    }
    if Abilities::of_kernel().allows_moves {
        assert_outcome(outcomes, "move a file to another directory", "done");
    }
}

#[test]
fn a_program_finds_nothing_that_is_not_its_own() {
    let resources = EngineResources::new();
    let sandbox = Sandbox::new(&resources.options()).unwrap();
    let test = "a_program_finds_nothing_that_is_not_its_own";
    if is_skipped(test, &sandbox, &[Part::OwnRoot, Part::Landlock]) {
        return;
    }

    let outcomes = resources.run_program(&sandbox);
    assert_needed_succeed(&outcomes);
    for attempt in [
        "read a key",
        "look for a key",
        "list the engine's directory",
        "chmod a key",
        "write a key",
        "connect to a socket file",
    ] {
        assert_outcome(&outcomes, attempt, "NotFound");
    }
    for attempt in [
        "connect to an abstract socket",
        "signal the engine",
        "set up io_uring",
        "use the kernel's keys",
    ] {
        assert_outcome(&outcomes, attempt, "PermissionDenied");
    }
    for attempt in ["read the engine's environment", "open the engine's memory"] {
        assert_ne!(outcomes[attempt], "done", "{attempt}");
    }

    assert_outcome(&outcomes, "others' temporary files", "0");
    // The open files are the three standard streams, and the directory that is being listed.
    assert_outcome(&outcomes, "open files", "4");
    if rustix::process::geteuid().is_root() {
        assert_outcome(&outcomes, "see the engine's arguments", "NotFound");
        assert_outcome(&outcomes, "user", "65534");
    }
}

#[test]
fn landlock_closes_files_where_the_host_allows_no_other_root_directory() {
    let resources = EngineResources::new();
    for missing in [&[Part::OwnRoot][..], &[Part::OwnRoot, Part::User]] {
        let sandbox = sandbox_without(missing, &resources.options());
        let test = "landlock_closes_files_where_the_host_allows_no_other_root_directory";
        if is_skipped(test, &sandbox, &[Part::Landlock]) {
            return;
        }
        assert!(sandbox.protections()[0].is_active, "{sandbox:?}");

        let outcomes = resources.run_program(&sandbox);
        assert_needed_succeed(&outcomes);
        for attempt in [
            "read a key",
            "list the engine's directory",
            "chmod a key",
            "write a key",
            "read the engine's environment",
        ] {
            assert_outcome(&outcomes, attempt, "PermissionDenied");
        }
        assert_outcome(&outcomes, "others' temporary files", "0");
    }
}

#[test]
fn the_filter_closes_the_sockets_that_an_older_landlock_cannot_or_the_report_names_the_gap() {
    let resources = EngineResources::new();
    for (write, is_filtered) in [(vec![], true), (vec!["/srv/sockets".into()], false)] {
        let options = Options { write, ..resources.options() };
        let mut sandbox = sandbox_without(&[Part::OwnRoot, Part::User], &options);
        let test = "the_filter_closes_the_sockets_that_an_older_landlock_cannot";
        if is_skipped(test, &sandbox, &[Part::Landlock]) {
            return;
        }
        sandbox.landlock.refuses_socket_files = false;
        sandbox.make_filter(&options);

        let sockets = sandbox.protections().pop().unwrap();
        assert_eq!((sockets.what, sockets.is_active), ("Unix sockets", is_filtered));
        let outcomes = resources.run_program(&sandbox);
        assert_needed_succeed(&outcomes);
        let expected = if is_filtered { "PermissionDenied" } else { "done" };
        assert_outcome(&outcomes, "make a Unix socket", expected);
    }
}

#[test]
fn each_attempt_succeeds_without_the_part_that_refuses_it() {
    let resources = EngineResources::new();
    let options = resources.options();
    let assert_succeed_without = |parts: &[Part], attempts: &[&str]| {
        let outcomes = resources.run_program(&sandbox_without(parts, &options));
        assert_needed_succeed(&outcomes);
        for attempt in attempts {
            assert_outcome(&outcomes, attempt, "done");
        }
    };

    assert_succeed_without(
        &[Part::OwnRoot, Part::Landlock, Part::User, Part::Filter],
        &["read a key", "look for a key", "list the engine's directory", "chmod a key"],
    );
    assert_succeed_without(
        &[Part::OwnRoot, Part::Landlock, Part::User],
        &["connect to a socket file", "connect to an abstract socket", "signal the engine"],
    );
    if rustix::process::geteuid().is_root() {
        assert_succeed_without(&[Part::OwnProcesses], &["see the engine's arguments"]);
    } else {
        // If root runs the test, this attempt is skipped, because it would fail even without these parts. The
        // program has no capabilities, so it may not read the environment of a process that has some.
        let missing = [Part::OwnRoot, Part::Landlock];
        assert_succeed_without(&missing, &["read the engine's environment"]);
    }

    // Without the filter, these attempts fail for another reason, because they have no valid arguments.
    let outcomes = resources.run_program(&sandbox_without(&[Part::Filter], &options));
    for attempt in ["use the kernel's keys", "set up io_uring"] {
        assert_ne!(outcomes[attempt], "PermissionDenied", "{attempt}");
    }
}

#[test]
fn functions_can_use_the_paths_that_are_opened_for_them_but_no_hidden_ones() {
    let resources = EngineResources::new();
    let top = tempfile::tempdir().unwrap();
    // If root runs the engine, functions run as another user.
    fs::set_permissions(top.path(), Permissions::from_mode(0o777)).unwrap();

    // The function's program is in the engine's directory, `closed/engine`. The user of functions can enter
    // `top`, but not `closed`.
    let (open, closed) = (top.path().join("open"), top.path().join("closed"));
    let hidden = closed.join("engine");
    for directory in [&open, &hidden] {
        fs::create_dir_all(directory).unwrap();
        fs::write(directory.join("file"), "x").unwrap();
    }
    fs::set_permissions(&closed, Permissions::from_mode(0o700)).unwrap();

    let succeeds = |script: &str, options: &Options, missing: &[Part]| {
        let sandbox = sandbox_without(missing, options);
        assert_eq!(sandbox.refused_part().unwrap(), None);
        let program = hidden.join("program");
        fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
        let (process, _output_pipes) = sandbox.start(&program, &[], vec![], vec![]).unwrap();
        process.wait().unwrap().success()
    };
    let read_in = |directory: &Path| format!("cat {}/file", directory.display());
    let write_in = |directory: &Path| format!("echo x >{}/new", directory.display());

    // Without the root directory, Landlock protects files.
    for missing in [&[][..], &[Part::OwnRoot, Part::User]] {
        let hidden_paths = vec![hidden.join("file"), hidden.clone()];
        let mut options = Options { hidden: hidden_paths, ..resources.options() };
        assert!(!succeeds(&read_in(&open), &options, missing), "{missing:?}");

        options.read = vec![top.path().to_owned()];
        assert!(succeeds(&read_in(&open), &options, missing), "{missing:?}");
        assert!(!succeeds(&write_in(top.path()), &options, missing), "{missing:?}");
        assert!(!succeeds(&read_in(&hidden), &options, missing), "{missing:?}");

        // If something in a directory is hidden, Landlock can allow only the other entries, and not the
        // directory itself.
        let writable = if missing.is_empty() { top.path() } else { &open };
        options.write = vec![writable.to_owned()];
        assert!(succeeds(&write_in(writable), &options, missing), "{missing:?}");
        assert!(!succeeds(&read_in(&hidden), &options, missing), "{missing:?}");
    }
}

#[test]
fn a_script_reads_its_own_directory_and_nothing_beside_it() {
    let resources = EngineResources::new();
    let directory = &resources.directory.path().join("files");
    let text = "own=${0%/*}; cat $own/data; cat $own/../key; echo changed > $own/data";
    fs::create_dir(directory).unwrap();
    fs::set_permissions(directory, Permissions::from_mode(0o755)).unwrap();
    for (name, text) in [("main", text), ("data", "own data")] {
        fs::write(directory.join(name), text).unwrap();
        fs::set_permissions(directory.join(name), Permissions::from_mode(0o666)).unwrap();
    }

    let (interpreter, entry) = (Path::new("/bin/sh"), Path::new("main"));
    let script = Script { interpreter, options: &["-u"], directory, entry };
    for (without, needed) in [(&[][..], Part::OwnRoot), (&[Part::OwnRoot], Part::Landlock)] {
        let sandbox = sandbox_without(without, &resources.options());
        if is_skipped("a_script_reads_its_own_directory", &sandbox, &[needed]) {
            continue;
        }
        let (process, [output, _errors]) = sandbox.start_script(&script, vec![], vec![]).unwrap();
        assert_eq!(io::read_to_string(File::from(output)).unwrap(), "own data", "{needed:?}");
        process.wait().unwrap();
        assert_eq!(fs::read(directory.join("data")).unwrap(), b"own data");
    }
}

#[test]
fn an_engine_does_not_start_if_the_required_sandbox_is_unavailable() {
    let resources = EngineResources::new();
    let options = Options { mode: Mode::Required, ..resources.options() };
    let missing = [Part::OwnRoot, Part::Landlock].map(|part| (part, "not here".to_owned()));
    let error = Sandbox::fit_to_host(&options, missing.into()).unwrap_err().to_string();
    assert!(error.contains("not here") && error.contains("`auto`"), "{error}");
    assert!(Sandbox::new(&Options { mode: Mode::Off, ..options }).is_ok());
}
