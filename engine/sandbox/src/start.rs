//! Starts a process in a sandbox, with the files that the paths of the sandbox lead to at that moment.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use rustix::process::Resource;

use crate::enter::{Failure, Restrictions, Stage};
use crate::program::{OutputPipes, Program};
use crate::root::{self, Step};
use crate::temporary::TemporaryDirectory;
use crate::{FileProtection, Part, Process, Sandbox, Snapshot, calls, paths, rules, wait};

/// The limit for core dumps, with which Linux makes none. It ignores a limit of 0 if it pipes cores to a
/// program, such as `systemd-coredump`.
const CORE_BYTES_MAX: u64 = 1;
/// The most descriptors that the functions of a worker may have open. The limit is high, because thousands of
/// async functions may each have a connection to another service.
const OPEN_FILES_MAX: u64 = 16 * 1024;
/// The most processes and threads of all functions of an engine together. This limit applies only if root
/// runs the engine.
const PROCESSES_MAX: u64 = 32_768;
/// The most steps of root directories that may fail in one start. A step fails if its file changes in the
/// millisecond after the snapshot, or cannot be mounted.
const FAILED_STEPS_MAX: usize = 64;

/// Why a process could not enter the sandbox.
pub(crate) struct Refusal {
    pub(crate) failure: Failure,
    /// The step of the root directory that has failed. `None` for another stage, or a step that mounts the
    /// program.
    pub(crate) step: Option<Step>,
}

/// A program that an interpreter of the host runs. The sandbox must show the interpreter already.
#[derive(Clone, Copy, Debug)]
pub struct Script<'a> {
    /// The interpreter.
    pub interpreter: &'a Path,
    /// The arguments before the entry.
    pub options: &'a [&'a str],
    /// The files of the program. All users must be able to read them.
    pub directory: &'a Path,
    /// The file in `directory` that the interpreter runs.
    pub entry: &'a Path,
}

/// What to do about a path of the settings that cannot be mounted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfNotShown {
    Refuse,
    LeaveOut,
}

impl Sandbox {
    /// What the paths of the sandbox mean now.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let mut named = self.paths.lock().unwrap_or_else(PoisonError::into_inner);
        let programs = paths::PROGRAMS.iter().map(PathBuf::from);
        match self.files {
            FileProtection::None => Snapshot::default(),
            FileProtection::ByRoot(_) => named.snapshot(paths::lookup_paths()),
            FileProtection::ByRules => {
                let host = programs.chain(paths::lookup_paths()).chain(["/proc".into()]);
                let mut snapshot = named.snapshot(host);
                snapshot.split_around_hidden();
                snapshot
            }
        }
    }

    /// Runs `program` with these arguments, and with nothing but this environment and these descriptors.
    /// Also returns the pipes from which its output and its errors can be read.
    pub fn start(
        &self,
        program: &Path,
        arguments: &[&OsStr],
        environment: Vec<(OsString, OsString)>,
        inherited: Vec<Arc<OwnedFd>>,
    ) -> io::Result<(Process, OutputPipes)> {
        if let Some(user) = self.user {
            make_runnable(program, user)?;
        }

        let (path, _open) = self.reachable(program)?;
        let arguments = [&[program.as_os_str()], arguments].concat();
        self.start_with(program, &path, &arguments, environment, inherited)
    }

    /// Runs a script as [`Self::start`] runs a program.
    pub fn start_script(
        &self,
        script: &Script<'_>,
        environment: Vec<(OsString, OsString)>,
        mut inherited: Vec<Arc<OwnedFd>>,
    ) -> io::Result<(Process, OutputPipes)> {
        let (directory, open) = self.reachable(script.directory)?;
        inherited.extend(open.map(Arc::new));

        let entry = directory.join(script.entry);
        let mut arguments = vec![script.interpreter.as_os_str()];
        arguments.extend(script.options.iter().map(OsStr::new).chain([entry.as_os_str()]));
        self.start_with(script.directory, script.interpreter, &arguments, environment, inherited)
    }

    /// The path by which a function reaches its program. Without a root directory of its own, the user that
    /// it becomes may have no access to the directories above. But it can use a file that is open, which is
    /// returned, too.
    fn reachable(&self, program: &Path) -> io::Result<(PathBuf, Option<OwnedFd>)> {
        if matches!(self.files, FileProtection::ByRoot(_)) || self.user.is_none() {
            return Ok((program.to_owned(), None));
        }
        let file = File::open(program)?;
        Ok((format!("/proc/self/fd/{}", file.as_raw_fd()).into(), Some(file.into())))
    }

    /// Runs `executable` in a sandbox that also has `program`, a file or a directory.
    fn start_with(
        &self,
        program: &Path,
        executable: &Path,
        arguments: &[&OsStr],
        mut environment: Vec<(OsString, OsString)>,
        inherited: Vec<Arc<OwnedFd>>,
    ) -> io::Result<(Process, OutputPipes)> {
        let has_rules = matches!(self.files, FileProtection::ByRules);
        let temporary = has_rules.then(|| TemporaryDirectory::new(self.user)).transpose()?;
        environment.extend(temporary.iter().map(|own| ("TMPDIR".into(), own.path().into())));
        let (prepared, output_pipes) =
            Program::new(executable.as_os_str(), arguments, environment, inherited)?;

        let restrict = |snapshot: &Snapshot| {
            let mut restrictions = self.restrictions(snapshot)?;
            restrictions.root =
                restrictions.root.map(|root| root.with_program(program)).transpose()?;
            if let Some(temporary) = &temporary {
                restrictions.domain = rules::make_domain_for(snapshot, program, temporary.path())?;
            }
            Ok(restrictions)
        };
        match self.start_child(Some(&prepared), IfNotShown::LeaveOut, restrict)? {
            Ok(process) => Ok((Process { _temporary: temporary, ..process }, output_pipes)),
            // The error is returned as it is, because its kind tells the caller whether to try again.
            Err(Refusal { failure: Failure { stage: Stage::Program, errno }, .. }) => {
                Err(errno.into())
            }
            Err(refusal) => Err(io::Error::other(refusal.to_string())),
        }
    }

    /// Tries the sandbox with a process that runs no program.
    pub(crate) fn try_out(&self) -> io::Result<Result<(), Refusal>> {
        match self.start_child(None, IfNotShown::Refuse, |snapshot| self.restrictions(snapshot))? {
            Ok(process) => process.wait().map(|_| Ok(())),
            Err(refusal) => Ok(Err(refusal)),
        }
    }

    /// Starts a process with the restrictions that `restrict` makes of a snapshot. If a step of the root
    /// directory fails, its file may just have changed. So this tries again, until the same step fails twice.
    fn start_child(
        &self,
        program: Option<&Program>,
        if_not_shown: IfNotShown,
        restrict: impl Fn(&Snapshot) -> io::Result<Restrictions>,
    ) -> io::Result<Result<Process, Refusal>> {
        let (mut failed_steps, mut left_out) = (Vec::new(), Vec::new());
        loop {
            let snapshot = self.snapshot();
            let restrictions = restrict(&snapshot.without(&left_out))?;
            let (pid, failure) = calls::start(&restrictions, program)?;
            let Some(failure) = failure else {
                return Ok(Ok(Process { pid, snapshot, _temporary: None }));
            };
            wait(pid)?;

            let step = restrictions.root.and_then(|root| root.step(failure.stage).cloned());
            let refusal = Refusal { failure, step: step.clone() };
            let Some(step) = step.filter(|_| failed_steps.len() < FAILED_STEPS_MAX) else {
                return Ok(Err(refusal));
            };

            if failed_steps.contains(&step) {
                match step.identity().filter(|_| if_not_shown == IfNotShown::LeaveOut) {
                    Some(identity) => left_out.push(identity),
                    None => return Ok(Err(refusal)),
                }
                tracing::warn!("{refusal}; a worker starts without it");
            }
            failed_steps.push(step);
        }
    }

    /// The restrictions that are the same for every program.
    fn restrictions(&self, snapshot: &Snapshot) -> io::Result<Restrictions> {
        let mut limits = vec![(Resource::Core, CORE_BYTES_MAX), (Resource::Nofile, OPEN_FILES_MAX)];
        if self.user.is_some() {
            limits.push((Resource::Nproc, PROCESSES_MAX));
        }

        let root = match &self.files {
            FileProtection::ByRoot(options) => Some(root::make_root(options, snapshot)?),
            FileProtection::ByRules | FileProtection::None => None,
        };
        Ok(Restrictions {
            limits,
            user: self.user,
            starts_as_root: !self.is_off && rustix::process::geteuid().is_root(),
            domain: if self.has(Part::Landlock) { rules::make_domain()? } else { None },
            allows_moves: root.is_some() && self.landlock.allows_moves,
            root,
            filter: self.filter.clone(),
        })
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
