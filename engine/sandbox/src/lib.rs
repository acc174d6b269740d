//! Runs the programs of functions in a sandbox, so that they only reach their own files and processes.
//!
//! ```text
//! Sandbox::new ─▶ tries what the host allows ─▶ start(program)
//!                                                 │
//!               in the child, before it runs the program: limits, root directory, user, Landlock, filter
//! ```
//! - `setup.rs` makes a sandbox of the parts that the host allows. `report.rs` says what it protects.
//! - `view.rs` plans the *view*, the root directory that a function sees. The view has the function's
//!   program, the host's programs and libraries, and an empty `/tmp`.
//! - `rules.rs` keeps functions away from other processes with Landlock, a security module of Linux. If the
//!   host does not allow a view, Landlock also keeps them away from files.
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
mod rules;
mod setup;
mod temporary;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;

use libc::sock_filter;
use rustix::process::{Pid, Resource, Signal, WaitOptions};

use crate::enter::{Restrictions, Stage};
use crate::program::{OutputPipes, Program};
use crate::rules::AllowedFiles;
use crate::temporary::TemporaryDirectory;
use crate::view::FileSystemView;

/// The most descriptors that the functions of a worker may have open. The limit is high, because thousands of
/// async functions may each have a connection to another service.
const OPEN_FILES_MAX: u64 = 16 * 1024;
/// The most processes and threads of all functions of an engine together. This limit applies only if root
/// runs the engine.
const PROCESSES_MAX: u64 = 32_768;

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
    /// The Landlock domain that functions enter.
    domain: Option<Arc<OwnedFd>>,
    filter: Option<Arc<[sock_filter]>>,
    /// Whether Landlock keeps functions from sending signals to other processes.
    refuses_signals: bool,
}

/// The parts of a sandbox that a host may refuse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Part {
    /// Functions have a root directory of their own.
    View,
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
    ByView(FileSystemView),
    /// Landlock refuses access to all files but these.
    ByRules(AllowedFiles),
    /// Functions can use all files of the user that runs them.
    None,
}

/// A program that was started in a sandbox. It has to be killed or waited for.
#[derive(Debug)]
pub struct Process {
    pid: Pid,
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

    /// The restrictions that are the same for every program: limits, user and filter. The caller adds the
    /// restrictions on files and on other processes.
    fn common_restrictions(&self) -> Restrictions {
        let mut limits = vec![(Resource::Core, 0), (Resource::Nofile, OPEN_FILES_MAX)];
        if self.user.is_some() {
            limits.push((Resource::Nproc, PROCESSES_MAX));
        }
        Restrictions {
            limits,
            user: self.user,
            starts_as_root: !self.is_off && rustix::process::geteuid().is_root(),
            filter: self.filter.clone(),
            ..Restrictions::default()
        }
    }

    /// Runs `program` with these arguments, and with nothing but this environment and these descriptors.
    /// Also returns the pipes from which its output and its errors can be read.
    pub fn start(
        &self,
        program: &Path,
        arguments: &[&OsStr],
        mut environment: Vec<(OsString, OsString)>,
        inherited: Vec<Arc<OwnedFd>>,
    ) -> io::Result<(Process, OutputPipes)> {
        let mut restrictions = self.common_restrictions();
        restrictions.domain = self.domain.clone();
        if let Some(user) = self.user {
            make_runnable(program, user)?;
        }

        let mut program_file = None;
        let temporary = match &self.files {
            FileProtection::None => None,
            FileProtection::ByView(view) => {
                restrictions.view = Some(view.with_program(program)?);
                None
            }
            FileProtection::ByRules(files) => {
                let temporary = TemporaryDirectory::new(self.user)?;
                restrictions.domain = files.make_domain(program, temporary.path())?.map(Arc::new);
                environment.push(("TMPDIR".into(), temporary.path().into()));
                if self.user.is_some() {
                    program_file = Some(File::open(program)?);
                }
                Some(temporary)
            }
        };

        let path = match &program_file {
            // The user that the function becomes may have no access to the program's directory. But it can
            // run a file that is open.
            Some(file) => format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
            None => program.as_os_str().to_owned(),
        };
        let arguments = [&[program.as_os_str()], arguments].concat();
        let (program, output_pipes) = Program::new(&path, &arguments, environment, inherited)?;
        let (pid, failure) = calls::start(&restrictions, Some(&program))?;
        let process = Process { pid, _temporary: temporary };
        let Some(failure) = failure else { return Ok((process, output_pipes)) };

        process.wait()?;
        if failure.stage == Stage::Program {
            // The error is returned as it is, because its kind tells the caller whether to try again.
            return Err(failure.errno.into());
        }
        Err(io::Error::other(self.describe(failure)))
    }
}

/// Lets a user run a program that root has stored.
fn make_runnable(program: &Path, user: u32) -> io::Result<()> {
    /// The owner may read and run the program.
    const FOR_OWNER: u32 = 0o500;
    /// All other users may do so, too.
    const FOR_OTHERS: u32 = 0o005;

    let metadata = fs::metadata(program)?;
    let permissions = metadata.mode() & 0o777;
    let is_own = metadata.uid() == user && permissions == FOR_OWNER;
    if is_own || permissions & FOR_OTHERS == FOR_OTHERS {
        return Ok(());
    }
    std::os::unix::fs::chown(program, Some(user), Some(user))?;
    fs::set_permissions(program, Permissions::from_mode(FOR_OWNER))
}
