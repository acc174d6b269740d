//! Plans the root directory that a function sees, and the steps that build it. To *show* a file
//! or directory of the host means to bind-mount it into the root directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::enter::Stage;
use crate::target::{Identity, Target, Way};
use crate::{Snapshot, paths};

/// The path of the old root directory while the new one is made.
pub(crate) const OLD_ROOT: &CStr = c"/.host";

/// A step from an empty root directory to the one that a function sees.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    MakeDirectory(CString),
    /// Makes an empty file. Another file is mounted over it later.
    MakeFile(CString),
    MakeLink {
        target: CString,
        path: CString,
    },
    /// Shows a file or a directory of the old root, with all that is mounted in it.
    Show {
        from: CString,
        path: CString,
        access: Access,
        /// For a path of the settings: the file that was checked. The step fails if `from` is another one.
        identity: Option<Identity>,
    },
    /// Mounts an empty tmpfs.
    MountMemory {
        path: CString,
        options: CString,
    },
    /// Mounts a `/proc` that has the function's own processes only.
    OwnProcesses,
}

/// What a function may do with files that it is shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    Read,
    /// Read and change.
    Write,
}

impl Step {
    /// The path that the step makes.
    pub(crate) fn path(&self) -> &CStr {
        match self {
            Self::MakeDirectory(path)
            | Self::MakeFile(path)
            | Self::MakeLink { path, .. }
            | Self::Show { path, .. }
            | Self::MountMemory { path, .. } => path,
            Self::OwnProcesses => c"/proc",
        }
    }

    /// The file that the step shows, if the settings name it.
    pub(crate) const fn identity(&self) -> Option<Identity> {
        if let Self::Show { identity, .. } = self { *identity } else { None }
    }
}

/// The root directory of one process.
pub(crate) struct SandboxRoot {
    /// Files that map the users and groups of a new user namespace, with their contents. `None` means that
    /// the process needs no such namespace.
    pub(crate) id_maps: Option<[(&'static CStr, CString); 3]>,
    /// The steps that are the same for all functions.
    pub(crate) steps: Vec<Step>,
    /// The steps that show the program of this process.
    pub(crate) program_steps: Vec<Step>,
    /// Directories that become read-only at the end, besides the root.
    pub(crate) read_only: Vec<CString>,
    /// The directory in which the process starts, if the root directory has this directory.
    pub(crate) start_directory: CString,
}

/// What the root directories of all functions have in common.
pub(crate) struct RootOptions {
    /// MiB that a function may have in temporary files. 0 means half of the machine's memory.
    pub(crate) temporary_mib: u32,
    /// Whether this host lets the root directory have a `/proc` with the function's own processes only.
    pub(crate) has_own_processes: bool,
    /// The user that functions become, if they become another one.
    pub(crate) new_user: Option<u32>,
    /// The user and group that run the engine, if that is not root. Any user but root needs a user namespace
    /// to mount files, and these ids are mapped into it.
    pub(crate) mapped_ids: Option<(u32, u32)>,
}

/// The most files and directories that a function may have in `/tmp`.
const TEMPORARY_FILES_MAX: u32 = 100_000;

/// Collects the steps of a root directory.
#[derive(Default)]
struct Plan {
    steps: Vec<Step>,
    /// The directories that the steps make.
    directories: BTreeSet<PathBuf>,
    shown: Vec<ShownPath>,
    read_only: Vec<CString>,
}

/// A file or directory that the root directory shows.
struct ShownPath {
    /// The real path on the host.
    outside: PathBuf,
    /// The path in the root directory.
    inside: PathBuf,
}

/// The root directory of all functions, without a program.
pub(crate) fn make_root(options: &RootOptions, snapshot: &Snapshot) -> io::Result<SandboxRoot> {
    let mut plan = Plan::default();
    for path in paths::PROGRAMS {
        plan.show_or_link(Path::new(path))?;
    }
    for target in &snapshot.host {
        plan.show_at(&target.named, target, Access::Read, None)?;
    }
    plan.show_devices()?;
    plan.show_processes(options.has_own_processes)?;
    plan.make_temporary_directories(options.temporary_mib)?;

    // A link in a writable directory can only be followed once that directory is shown.
    let (late, early): (Vec<_>, Vec<_>) = snapshot.read.iter().partition(|read| {
        let leads_out_of = |write: &Target| {
            read.named.starts_with(&write.named) && !read.real.starts_with(&write.real)
        };
        snapshot.write.iter().any(leads_out_of)
    });
    early.into_iter().try_for_each(|target| plan.show_opened(target, Access::Read))?;
    snapshot.write.iter().try_for_each(|target| plan.show_opened(target, Access::Write))?;
    late.into_iter().try_for_each(|target| plan.show_opened(target, Access::Read))?;
    plan.hide(&snapshot.hidden_paths(), options.new_user)?;

    let id_maps = options.mapped_ids.map(|(user, group)| {
        let keep_id = |id: u32| text(&format!("{id} {id} 1"));
        [
            (c"/proc/self/setgroups", text("deny")),
            (c"/proc/self/uid_map", keep_id(user)),
            (c"/proc/self/gid_map", keep_id(group)),
        ]
    });

    let start_directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    Ok(SandboxRoot {
        id_maps,
        steps: plan.steps,
        program_steps: Vec::new(),
        read_only: plan.read_only,
        start_directory: c_path(&start_directory)?,
    })
}

impl SandboxRoot {
    /// Adds the program that is run to the root directory: one file, or the directory of a script.
    pub(crate) fn with_program(self, program: &Path) -> io::Result<Self> {
        let mut plan = Plan::default();
        plan.show(program, Access::Read)?;
        Ok(Self { program_steps: plan.steps, ..self })
    }

    /// The step at which a process has failed. `None` if the process failed at another stage, or at one of
    /// the steps that mount its program.
    pub(crate) fn step(&self, stage: Stage) -> Option<&Step> {
        if let Stage::Step(index) = stage { self.steps.get(index) } else { None }
    }
}

impl Plan {
    /// Makes a directory, and those above it.
    fn make_directory(&mut self, path: &Path) -> io::Result<()> {
        let is_root = path.parent().is_none();
        if is_root || self.directories.contains(path) {
            return Ok(());
        }
        self.make_parent(path)?;
        self.steps.push(Step::MakeDirectory(c_path(path)?));
        self.directories.insert(path.to_owned());
        Ok(())
    }

    fn make_parent(&mut self, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), |parent| self.make_directory(parent))
    }

    fn make_link(&mut self, target: &Path, path: &Path) -> io::Result<()> {
        self.make_parent(path)?;
        self.steps.push(Step::MakeLink { target: c_path(target)?, path: c_path(path)? });
        Ok(())
    }

    /// Shows a directory. If the path is a link, the root directory gets the same link instead. A path that
    /// does not exist is skipped.
    fn show_or_link(&mut self, path: &Path) -> io::Result<()> {
        match fs::read_link(path) {
            Ok(target) => self.make_link(&target, path),
            Err(_) => self.show(path, Access::Read),
        }
    }

    /// Shows a file or directory under its path, if it exists.
    fn show(&mut self, path: &Path, access: Access) -> io::Result<()> {
        let Ok(target) = Target::find(path) else { return Ok(()) };
        self.show_at(path, &target, access, None)
    }

    /// Shows a path of the settings. If the path leads through a link in a directory that is shown already,
    /// the root directory has that link, too. Then the file is shown where the link leads.
    fn show_opened(&mut self, target: &Target, access: Access) -> io::Result<()> {
        let way = Way::follow(&target.named, &|path| {
            let shown = self.shown.iter().rev().find(|shown| path.starts_with(&shown.inside))?;
            fs::read_link(replace_prefix(path, &shown.inside, &shown.outside)).ok()
        });
        let path = if way.links.is_empty() { &target.named } else { &way.end };
        self.show_at(path, target, access, Some(target.identity))
    }

    fn show_at(
        &mut self,
        path: &Path,
        target: &Target,
        access: Access,
        identity: Option<Identity>,
    ) -> io::Result<()> {
        if target.is_directory {
            self.make_directory(path)?;
        } else {
            self.make_parent(path)?;
            self.steps.push(Step::MakeFile(c_path(path)?));
        }

        let from = path_in_old_root(&target.real)?;
        self.steps.push(Step::Show { from, path: c_path(path)?, access, identity });
        self.shown.push(ShownPath { outside: target.real.clone(), inside: path.to_owned() });
        Ok(())
    }

    /// Shows the devices that programs need.
    fn show_devices(&mut self) -> io::Result<()> {
        for device in paths::DEVICES {
            self.show(Path::new(device), Access::Write)?;
        }
        for (path, target) in [
            ("/dev/fd", "/proc/self/fd"),
            ("/dev/stdin", "/proc/self/fd/0"),
            ("/dev/stdout", "/proc/self/fd/1"),
            ("/dev/stderr", "/proc/self/fd/2"),
            ("/dev/shm", "/tmp"),
        ] {
            self.make_link(Path::new(target), Path::new(path))?;
        }
        Ok(())
    }

    /// Makes `/proc`. It shows only the function's own processes if the host allows that. Otherwise it shows
    /// all processes.
    fn show_processes(&mut self, own_only: bool) -> io::Result<()> {
        self.make_directory(Path::new("/proc"))?;
        if own_only {
            self.steps.push(Step::OwnProcesses);
            return Ok(());
        }

        // `/proc` is read-only, because functions that run as the engine's user could otherwise change the
        // engine's settings there.
        for (path, access) in [("/proc", Access::Read), ("/proc/self", Access::Write)] {
            let from = path_in_old_root(Path::new(path))?;
            self.steps.push(Step::Show { from, path: text(path), access, identity: None });
        }
        Ok(())
    }

    /// Makes `/tmp` with a size of `mib`, an empty `/run`, and the usual links to them in `/var`.
    fn make_temporary_directories(&mut self, mib: u32) -> io::Result<()> {
        self.make_directory(Path::new("/tmp"))?;
        let size = if mib == 0 { "50%".to_owned() } else { format!("{mib}m") };
        let options = text(&format!("mode=1777,size={size},nr_inodes={TEMPORARY_FILES_MAX}"));
        self.steps.push(Step::MountMemory { path: text("/tmp"), options });
        self.make_directory(Path::new("/run"))?;
        self.make_link(Path::new("/tmp"), Path::new("/var/tmp"))?;
        self.make_link(Path::new("/run"), Path::new("/var/run"))
    }

    /// Mounts something empty over each path, wherever the root directory shows it. `new_user` is the user
    /// that functions become.
    fn hide(&mut self, paths: &[PathBuf], new_user: Option<u32>) -> io::Result<()> {
        // The paths in the root directory, and whether each is a directory.
        let mut hidden_inside: BTreeMap<PathBuf, bool> = BTreeMap::new();
        for real in paths::real_paths(paths) {
            for ShownPath { outside, inside } in &self.shown {
                if real.starts_with(outside) {
                    let top = top_closed_directory(&real, outside, new_user).unwrap_or(&real);
                    hidden_inside.insert(replace_prefix(top, outside, inside), top.is_dir());
                }
            }
        }

        let mut last_hidden: Option<&Path> = None;
        for (path, is_directory) in &hidden_inside {
            // The paths are sorted. So those that lie in a hidden directory come directly after it.
            if last_hidden.is_some_and(|last| path.starts_with(last)) {
                continue;
            }
            last_hidden = Some(path);

            let path = c_path(path)?;
            if *is_directory {
                let options = text("mode=0755,size=1m");
                self.steps.push(Step::MountMemory { path: path.clone(), options });
                self.read_only.push(path);
            } else {
                let from = path_in_old_root(Path::new("/dev/null"))?;
                self.steps.push(Step::Show { from, path, access: Access::Read, identity: None });
            }
        }
        Ok(())
    }
}

/// Finds the topmost directory above `hidden`, and within `shown`, that the user of functions cannot enter.
///
/// A function's program lies in a hidden directory, and the function has to get through the directories above
/// it. If one of these is closed to the function's user, it has to be hidden as a whole. The function could
/// see nothing in it anyway.
fn top_closed_directory<'a>(
    hidden: &'a Path,
    shown: &Path,
    new_user: Option<u32>,
) -> Option<&'a Path> {
    let user = new_user?;
    let within_shown = hidden.ancestors().take_while(|above| above.starts_with(shown));
    within_shown.filter(|above| is_closed(above, user)).last()
}

/// Whether a user without groups cannot get through a directory.
fn is_closed(directory: &Path, user: u32) -> bool {
    /// All users may get through the directory.
    const FOR_OTHERS: u32 = 0o001;
    fs::metadata(directory).is_ok_and(|metadata| {
        metadata.is_dir() && metadata.uid() != user && metadata.mode() & FOR_OTHERS == 0
    })
}

/// Replaces the prefix of a path.
fn replace_prefix(path: &Path, old_prefix: &Path, new_prefix: &Path) -> PathBuf {
    match path.strip_prefix(old_prefix) {
        Ok(rest) if !rest.as_os_str().is_empty() => new_prefix.join(rest),
        Ok(_) | Err(_) => new_prefix.to_owned(),
    }
}

/// Converts a path to a C string.
fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

/// The path under which a file of the host is found while the new root directory is built.
fn path_in_old_root(real: &Path) -> io::Result<CString> {
    let mut path = OLD_ROOT.to_bytes().to_vec();
    path.extend(real.as_os_str().as_bytes());
    Ok(CString::new(path)?)
}

fn text(text: &str) -> CString {
    CString::new(text).expect("the text has no zero")
}
