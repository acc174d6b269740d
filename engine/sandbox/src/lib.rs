//! Runs the programs of functions in a sandbox, so that they only reach their own files and processes.
//!
//! ```text
//! Sandbox::new ─▶ tries what the host allows ─▶ start(program)
//!                                                 │
//!               in the child, before it runs the program: limits, root directory, user, Landlock, filter
//! ```
//! - `setup.rs` makes a sandbox of the parts that the host allows. `report.rs` says what it protects.
//! - `start.rs` starts a process. For each one, `snapshot.rs` finds out what the paths of the settings mean.
//! - `root.rs` plans the root directory that a function sees. It has the function's
//!   program, the host's programs and libraries, and an empty `/tmp`.
//! - `rules.rs` keeps functions away from other processes with Landlock, a security module of Linux. If the
//!   host does not allow such a root directory, Landlock also keeps them away from files.
//! - `filter.rs` refuses system calls that no function needs.
//! - `enter.rs` has the steps of the child. `calls.rs` has all unsafe code.
//!
//! The child shares the memory of its parent until it runs its program. A `fork` of the engine would take
//! longer than all other steps, and its copy-on-write would then slow the engine down.

mod calls;
mod enter;
mod filter;
mod paths;
mod program;
mod report;
mod root;
mod rules;
mod setup;
mod snapshot;
mod start;
mod target;
mod temporary;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::{Arc, Mutex};

use libc::sock_filter;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, WaitOptions};

use crate::root::RootOptions;
use crate::rules::Abilities;
use crate::snapshot::NamedPaths;
use crate::temporary::TemporaryDirectory;

pub use crate::snapshot::Snapshot;
pub use crate::start::Script;

/// Whether functions run in a sandbox.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mode {
    /// Functions run in a sandbox, as far as the host allows it.
    #[default]
    Auto,
    /// Functions run in a sandbox. An engine does not start if they could read its files.
    Required,
    /// Functions run without a sandbox.
    Off,
}

/// The settings of a sandbox.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Whether there is a sandbox.
    pub mode: Mode,
    /// Files and directories that functions may read, besides those that each program needs.
    pub read: Vec<PathBuf>,
    /// Files and directories that functions may also change.
    pub write: Vec<PathBuf>,
    /// Files and directories that functions cannot access, even inside those in `read` and `write`.
    pub hidden: Vec<PathBuf>,
    /// Size of `/tmp`, which is in memory, in MiB. 0 means half of the machine's memory.
    pub temporary_mib: u32,
}

/// Why there is no sandbox.
#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    /// The host does not allow what the setting requires.
    #[error(
        "functions could read the files of this engine ({0}), and the setting `sandbox` is `required`; with \
         `auto`, the engine starts all the same"
    )]
    Unprotected(String),
    /// The system did not let a process start.
    #[error("cannot try the sandbox of functions: {0}")]
    System(#[from] io::Error),
}

/// Something that a sandbox protects if the host allows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Protection {
    /// What is protected.
    pub what: &'static str,
    /// How it is protected, or why it is not.
    pub how: String,
    /// Whether it is protected.
    pub is_active: bool,
}

/// The sandbox of all functions of an engine.
pub struct Sandbox {
    is_off: bool,
    /// The parts that the sandbox does not have, and why.
    missing: BTreeMap<Part, String>,
    files: FileProtection,
    /// The user that functions become.
    user: Option<u32>,
    paths: Mutex<NamedPaths>,
    landlock: Abilities,
    filter: Option<Arc<[sock_filter]>>,
    /// Whether the filter refuses Unix sockets, because nothing else keeps functions from those of the host.
    filters_unix_sockets: bool,
}

/// The parts of a sandbox that a host may refuse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Part {
    /// Functions have a root directory of their own.
    OwnRoot,
    /// The functions' root directory has a `/proc` with their own processes only.
    OwnProcesses,
    /// Functions run as another user than the engine.
    User,
    Landlock,
    /// The seccomp filter.
    Filter,
}

/// How files outside the sandbox are protected.
enum FileProtection {
    /// Functions have a root directory without these files.
    ByRoot(RootOptions),
    /// Landlock refuses access to these files.
    ByRules,
    /// Functions can use all files of the user that runs them.
    None,
}

/// A program that was started in a sandbox. It has to be killed or waited for.
#[derive(Debug)]
pub struct Process {
    pid: Pid,
    snapshot: Snapshot,
    /// The directory of temporary files, if the process has no `/tmp` of its own. The directory is removed
    /// when the `Process` is dropped.
    _temporary: Option<TemporaryDirectory>,
}

impl Process {
    /// The process id.
    #[must_use]
    pub const fn pid(&self) -> Pid {
        self.pid
    }

    /// What the paths of the sandbox meant when the process started.
    #[must_use]
    pub const fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Whether the process has ended. It stays a zombie until [`Self::wait`], so its id is not reused.
    pub fn has_ended(&self) -> io::Result<bool> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        match rustix::process::waitid(WaitId::Pid(self.pid), options) {
            Ok(status) => Ok(status.is_some()),
            Err(rustix::io::Errno::INTR) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Kills the process, if it still runs. The caller still has to call [`Self::wait`].
    pub fn kill(&self) {
        // The process id is not reused before this process is waited for.
        rustix::process::kill_process(self.pid, Signal::KILL).ok();
    }

    /// Waits until the process has ended. After that, its process id may be reused.
    pub fn wait(&self) -> io::Result<ExitStatus> {
        wait(self.pid)
    }
}

fn wait(pid: Pid) -> io::Result<ExitStatus> {
    loop {
        match rustix::process::waitpid(Some(pid), WaitOptions::empty()) {
            Ok(Some((_, status))) => return Ok(ExitStatus::from_raw(status.as_raw())),
            Ok(None) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

impl Sandbox {
    /// Whether the sandbox keeps functions from reading the files of the engine's user.
    #[must_use]
    pub const fn restricts_files(&self) -> bool {
        !matches!(self.files, FileProtection::None)
    }

    /// Whether the sandbox has this part.
    fn has(&self, part: Part) -> bool {
        !self.is_off && !self.missing.contains_key(&part)
    }
}
