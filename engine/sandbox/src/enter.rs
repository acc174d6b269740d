//! The steps by which a new process enters its sandbox, before it runs its program.
//!
//! Until then, the process shares the engine's memory, where other threads hold locks. So this code only
//! makes system calls, and everything that it needs was prepared before.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use libc::sock_filter;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::process::{Gid, Resource, Rlimit, Uid};
use rustix::thread::UnshareFlags;

use crate::calls;
use crate::root::{Access, OLD_ROOT, SandboxRoot, Step};
use crate::target::Identity;

/// Where the new root directory is mounted at first.
const NEW_ROOT: &CStr = c"/tmp";
/// Where `pivot_root` puts the old root directory, as a path from before that call.
const OLD_ROOT_IN_NEW: &CStr = c"/tmp/.host";

/// All restrictions that a process puts on itself.
pub(crate) struct Restrictions {
    pub(crate) limits: Vec<(Resource, u64)>,
    /// The root directory that the process gets.
    pub(crate) root: Option<SandboxRoot>,
    /// The user that the process becomes. Only root can change its user.
    pub(crate) user: Option<u32>,
    /// Whether the process starts as root. If it does not become another user, it drops its capabilities.
    pub(crate) starts_as_root: bool,
    /// The Landlock domain that the process enters.
    pub(crate) domain: Option<OwnedFd>,
    /// Whether the process adds a rule to its domain that allows moves everywhere in its root directory. Only
    /// the process can name that directory.
    pub(crate) allows_moves: bool,
    /// The seccomp filter.
    pub(crate) filter: Option<Arc<[sock_filter]>>,
}

/// Why a process does not run its program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Failure {
    pub(crate) stage: Stage,
    pub(crate) errno: Errno,
}

/// The stages that a new process goes through. The last one is the start of its program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    Namespaces,
    /// The change of the root directory.
    Root,
    /// The [`Step`] with this index, among those that build the root directory.
    Step(usize),
    User,
    Domain,
    Filter,
    Program,
}

impl Stage {
    /// Returns a function that turns an error number into a failure at this stage.
    pub(crate) fn failure(self) -> impl Fn(Errno) -> Failure {
        move |errno| Failure { stage: self, errno }
    }
}

impl Restrictions {
    /// Restricts this process. This cannot be undone.
    pub(crate) fn apply(&self) -> Result<(), Failure> {
        // Linux before 5.11 refuses this call. All descriptors of the engine are closed on exec anyway.
        calls::close_on_exec().ok();

        for (resource, max) in &self.limits {
            let limit = Rlimit { current: Some(*max), maximum: Some(*max) };
            // The limit may be lower already, and then it cannot be raised.
            rustix::process::setrlimit(*resource, limit).ok();
        }

        if let Some(root) = &self.root {
            root.enter()?;
        }

        if let Some(user) = self.user {
            become_user(user).map_err(Stage::User.failure())?;
        } else if self.starts_as_root {
            calls::drop_capabilities();
        }
        rustix::thread::clear_ambient_capability_set().ok();

        // Without this flag, the kernel accepts neither a domain nor a filter.
        rustix::thread::set_no_new_privs(true).map_err(Stage::Filter.failure())?;
        if let Some(domain) = &self.domain {
            if self.allows_moves {
                allow_moves(domain).map_err(Stage::Domain.failure())?;
            }
            calls::enter_domain(domain.as_fd()).map_err(Stage::Domain.failure())?;
        }
        if let Some(filter) = &self.filter {
            calls::install_filter(filter).map_err(Stage::Filter.failure())?;
        }
        Ok(())
    }
}

fn allow_moves(domain: &OwnedFd) -> Result<(), Errno> {
    let root = rustix::fs::open(c"/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    calls::allow_moves(domain.as_fd(), root.as_fd())
}

/// Changes the user and group of this process to `user`, and drops its supplementary groups.
fn become_user(user: u32) -> Result<(), Errno> {
    let (uid, gid) = (Uid::from_raw(user), Gid::from_raw(user));
    rustix::thread::set_thread_groups(&[])?;
    rustix::thread::set_thread_res_gid(gid, gid, gid)?;
    rustix::thread::set_thread_res_uid(uid, uid, uid)
}

impl SandboxRoot {
    /// Gives this process a mount namespace of its own, with the files of this root directory and no others.
    fn enter(&self) -> Result<(), Failure> {
        let mut namespaces = UnshareFlags::NEWNS | UnshareFlags::NEWIPC;
        namespaces.set(UnshareFlags::NEWUSER, self.id_maps.is_some());
        calls::unshare(namespaces).map_err(Stage::Namespaces.failure())?;
        for (file, text) in self.id_maps.iter().flatten() {
            write(file, text).map_err(Stage::Namespaces.failure())?;
        }

        let mask = rustix::process::umask(Mode::empty());
        begin_root().map_err(Stage::Root.failure())?;
        for (index, step) in (0..).zip(self.steps.iter().chain(&self.program_steps)) {
            step.carry_out().map_err(Stage::Step(index).failure())?;
        }
        self.finish_root().map_err(Stage::Root.failure())?;
        rustix::process::umask(mask);

        // Functions may open files by paths that are relative to where the engine was started.
        rustix::process::chdir(&*self.start_directory).ok();
        Ok(())
    }

    /// Unmounts the old root directory, and makes the new one read-only.
    fn finish_root(&self) -> Result<(), Errno> {
        rustix::mount::unmount(OLD_ROOT, UnmountFlags::DETACH)?;
        rustix::fs::rmdir(OLD_ROOT)?;
        self.read_only.iter().try_for_each(|path| calls::make_read_only(path))?;
        calls::make_read_only(c"/")
    }
}

/// Makes an empty root directory, with the old one in it.
fn begin_root() -> Result<(), Errno> {
    // Nothing that is mounted from here on is seen outside.
    let only_inward = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    rustix::mount::mount_change(c"/", only_inward)?;
    mount_memory(NEW_ROOT, c"mode=0755,size=1m")?;
    rustix::fs::mkdir(OLD_ROOT_IN_NEW, Mode::RWXU)?;
    rustix::process::pivot_root(NEW_ROOT, OLD_ROOT_IN_NEW)?;
    rustix::process::chdir(c"/")
}

/// Mounts an empty tmpfs.
fn mount_memory(path: &CStr, options: &CStr) -> Result<(), Errno> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount(c"tmpfs", path, c"tmpfs", flags, Some(options))
}

fn write(file: &CStr, text: &CString) -> Result<(), Errno> {
    let file = rustix::fs::open(file, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(file, text.as_bytes()).map(drop)
}

impl Step {
    fn carry_out(&self) -> Result<(), Errno> {
        match self {
            // The first three kinds of steps fail if the path already exists in a directory that is mounted
            // read-only. That is not an error.
            Self::MakeDirectory(path) => {
                rustix::fs::mkdir(&**path, Mode::from_raw_mode(0o755)).ok();
                Ok(())
            }
            Self::MakeFile(path) => {
                let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
                rustix::fs::open(&**path, flags, Mode::from_raw_mode(0o644)).ok();
                Ok(())
            }
            Self::MakeLink { target, path } => {
                rustix::fs::symlink(&**target, &**path).ok();
                Ok(())
            }
            Self::Show { from, path, access, identity } => {
                rustix::mount::mount_bind_recursive(&**from, &**path)?;
                if let Some(identity) = identity {
                    let shown = rustix::fs::stat(&**path)?;
                    if *identity != (Identity { device: shown.st_dev, inode: shown.st_ino }) {
                        return Err(Errno::STALE);
                    }
                }
                match access {
                    Access::Read => calls::make_all_read_only(path),
                    Access::Write => Ok(()),
                }
            }
            Self::MountMemory { path, options } => mount_memory(path, options),
            Self::OwnProcesses => {
                let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
                let options = Some(c"hidepid=ptraceable");
                rustix::mount::mount(c"proc", c"/proc", c"proc", flags, options)
            }
        }
    }
}
