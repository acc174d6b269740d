//! Makes a sandbox of the parts that this host allows.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Mutex;

use rustix::thread::CapabilitySet;

use crate::enter::Stage;
use crate::filter::{self, Extras};
use crate::root::{RootOptions, Step};
use crate::rules::{self, Abilities};
use crate::snapshot::NamedPaths;
use crate::{FileProtection, Mode, Options, Part, Sandbox, SandboxError};

/// If root runs an engine, the engine's functions run as this user: `nobody`.
const NOBODY: u32 = 65534;

impl Sandbox {
    /// Finds out what this host allows, by trying it.
    pub fn new(options: &Options) -> Result<Self, SandboxError> {
        let mut missing = BTreeMap::new();
        if options.mode == Mode::Off {
            return Ok(Self::build(options, missing)?);
        }
        if rustix::process::geteuid().is_root() && !can_change_users() {
            let why = "root may not become another user here (CAP_SETUID, CAP_SETGID, CAP_CHOWN)";
            missing.insert(Part::User, why.to_owned());
        }
        Self::fit_to_host(options, missing)
    }

    /// Makes a sandbox without the missing parts. Leaves out further parts until the host refuses none.
    pub(crate) fn fit_to_host(
        options: &Options,
        mut missing: BTreeMap<Part, String>,
    ) -> Result<Self, SandboxError> {
        let sandbox = loop {
            let sandbox = Self::build(options, missing.clone())?;
            let Some((part, why)) = sandbox.refused_part()? else { break sandbox };
            let was_missing = missing.insert(part, why.clone()).is_some();
            if was_missing {
                return Err(io::Error::other(why).into());
            }
        };

        if options.mode == Mode::Required && !sandbox.restricts_files() {
            let why = sandbox.why_missing(&[Part::OwnRoot, Part::Landlock]);
            return Err(SandboxError::Unprotected(why));
        }
        Ok(sandbox)
    }

    /// Makes a sandbox with all parts but those in `missing`, which also says why they are missing.
    pub(crate) fn build(
        options: &Options,
        mut missing: BTreeMap<Part, String>,
    ) -> io::Result<Self> {
        let is_off = options.mode == Mode::Off;
        if !is_off && !missing.contains_key(&Part::Landlock) && rules::make_domain()?.is_none() {
            let why = "this kernel has no Landlock, or a container refuses its system calls";
            missing.insert(Part::Landlock, why.to_owned());
        }

        let has = |part: Part| !is_off && !missing.contains_key(&part);
        let is_root = rustix::process::geteuid().is_root();
        let user = (is_root && has(Part::User)).then_some(NOBODY);
        let files = if has(Part::OwnRoot) {
            let own_ids =
                (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
            FileProtection::ByRoot(RootOptions {
                temporary_mib: options.temporary_mib,
                has_own_processes: is_root && has(Part::OwnProcesses),
                new_user: user,
                mapped_ids: (!is_root).then_some(own_ids),
            })
        } else if has(Part::Landlock) {
            FileProtection::ByRules
        } else {
            FileProtection::None
        };

        let landlock =
            if has(Part::Landlock) { Abilities::of_kernel() } else { Abilities::default() };
        let paths = Mutex::new(NamedPaths::new(options));
        let filter = None;
        let mut sandbox = Self {
            is_off,
            missing,
            files,
            user,
            paths,
            landlock,
            filter,
            filters_unix_sockets: false,
        };
        sandbox.make_filter(options);
        Ok(sandbox)
    }

    /// Makes the filter, if the sandbox has one. It also refuses what the other parts cannot.
    pub(crate) fn make_filter(&mut self, options: &Options) {
        if !self.has(Part::Filter) {
            return;
        }

        // Without a root directory of their own, functions that run as the engine's user can name its files.
        // Landlock does not stop calls such as `chmod` on them, so the filter has to.
        let changes_by_path =
            !matches!(self.files, FileProtection::ByRoot(_)) && self.user.is_none();
        // A filter cannot see the path of a socket, so it refuses all or none.
        let opens_sockets =
            !options.write.is_empty() || options.read.iter().any(|path| is_for_sockets(path));
        self.filters_unix_sockets = matches!(self.files, FileProtection::ByRules)
            && !self.landlock.refuses_socket_files
            && !opens_sockets;

        let extras = Extras { changes_by_path, unix_sockets: self.filters_unix_sockets };
        self.filter = Some(filter::program(extras).into());
    }

    /// Tries the sandbox. Returns the part that the host refuses, and why.
    pub(crate) fn refused_part(&self) -> io::Result<Option<(Part, String)>> {
        let Err(refusal) = self.try_out()? else { return Ok(None) };
        let part = match refusal.failure.stage {
            Stage::User => Part::User,
            Stage::Domain => Part::Landlock,
            Stage::Filter | Stage::Program => Part::Filter,
            Stage::Step(_) if refusal.step == Some(Step::OwnProcesses) => Part::OwnProcesses,
            Stage::Namespaces | Stage::Root | Stage::Step(_) => Part::OwnRoot,
        };
        Ok(Some((part, refusal.to_string())))
    }
}

/// Whether a path that functions may read is a socket, or lies where services have their sockets.
fn is_for_sockets(path: &Path) -> bool {
    let is_socket = fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    is_socket || path.starts_with("/run") || path.starts_with("/var/run")
}

/// Whether this process has the capabilities to become another user. In a container, root may lack them.
fn can_change_users() -> bool {
    let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::CHOWN;
    rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}
