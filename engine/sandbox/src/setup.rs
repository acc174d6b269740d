//! Makes a sandbox of the parts that this host allows.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::thread::CapabilitySet;

use crate::enter::{Restrictions, Stage};
use crate::rules::AllowedFiles;
use crate::view::{Step, ViewOptions};
use crate::{
    FileProtection, Mode, Options, Part, Sandbox, SandboxError, calls, filter, paths, rules, view,
    wait,
};

/// If root runs an engine, the engine's functions run as this user: `nobody`.
const NOBODY: u32 = 65534;
/// The directory with the settings and secrets of nodes. Functions never have access to it.
const SETTINGS_DIRECTORY: &str = "/etc/halfmoon";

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
            let why = sandbox.why_missing(&[Part::View, Part::Landlock]);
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
        let mut domain = None;
        if !is_off && !missing.contains_key(&Part::Landlock) {
            domain = rules::make_domain()?.map(Arc::new);
            if domain.is_none() {
                missing.insert(Part::Landlock, "this kernel has no Landlock".to_owned());
            }
        }

        let has = |part: Part| !is_off && !missing.contains_key(&part);
        let is_root = rustix::process::geteuid().is_root();
        let user = (is_root && has(Part::User)).then_some(NOBODY);
        let mut hidden = options.hidden.clone();
        hidden.push(SETTINGS_DIRECTORY.into());
        let hidden = paths::real_paths(&hidden);
        let read = paths_to_open(&options.read, &hidden);
        let write = paths_to_open(&options.write, &hidden);

        let files = if has(Part::View) {
            let own_ids =
                (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
            FileProtection::ByView(view::make_view(&ViewOptions {
                read: &read,
                write: &write,
                hidden: &hidden,
                temporary_mib: options.temporary_mib,
                has_own_processes: is_root && has(Part::OwnProcesses),
                new_user: user,
                mapped_ids: (!is_root).then_some(own_ids),
            })?)
        } else if domain.is_some() {
            FileProtection::ByRules(allowed_files(&read, &write, &hidden))
        } else {
            FileProtection::None
        };

        // Without a view, functions that run as the engine's user can name its files. Landlock does not stop
        // calls such as `chmod` on them, so the filter has to.
        let protects_paths = !matches!(files, FileProtection::ByView(_)) && user.is_none();
        let filter = has(Part::Filter).then(|| filter::program(protects_paths).into());
        let refuses_signals = domain.is_some() && rules::can_refuse_signals();
        Ok(Self { is_off, missing, files, user, domain, filter, refuses_signals })
    }

    /// Tries the sandbox with a process that runs no program. Returns the part that the host refuses, and
    /// why.
    pub(crate) fn refused_part(&self) -> io::Result<Option<(Part, String)>> {
        let view = match &self.files {
            FileProtection::ByView(view) => Some(view.clone()),
            FileProtection::ByRules(_) | FileProtection::None => None,
        };
        let restrictions =
            Restrictions { view, domain: self.domain.clone(), ..self.common_restrictions() };
        let (child, failure) = calls::start(&restrictions, None)?;
        wait(child)?;

        let Some(failure) = failure else { return Ok(None) };
        let part = match failure.stage {
            Stage::User => Part::User,
            Stage::Domain => Part::Landlock,
            Stage::Filter | Stage::Program => Part::Filter,
            Stage::Namespaces | Stage::Root => Part::View,
            Stage::Step(_) => match self.step(failure.stage) {
                Some(Step::OwnProcesses) => Part::OwnProcesses,
                _ => Part::View,
            },
        };
        Ok(Some((part, self.describe(failure))))
    }
}

/// The files that Landlock lets functions use: the host's files that programs need, and the files that the
/// settings name.
fn allowed_files(read: &[PathBuf], write: &[PathBuf], hidden: &[PathBuf]) -> AllowedFiles {
    let mut host_paths: Vec<PathBuf> = paths::PROGRAMS.iter().map(PathBuf::from).collect();
    host_paths.extend(paths::lookup_paths());
    host_paths.push("/proc".into());
    let host_paths = paths::real_paths(&host_paths);

    // A Landlock rule allows a directory with all that is in it. So if a directory contains something hidden,
    // its other entries are allowed one by one.
    let open_parts = |paths: &[PathBuf]| -> Vec<PathBuf> {
        paths.iter().flat_map(|path| paths::open_parts(path, hidden)).collect()
    };
    let read = [open_parts(&host_paths), open_parts(read)].concat();
    let mut write = open_parts(write);
    write.extend(paths::DEVICES.iter().map(PathBuf::from));
    AllowedFiles { read, write }
}

/// Returns those `paths` that functions can be given, because they exist and are not hidden. Logs a warning
/// for each other path.
fn paths_to_open(paths: &[PathBuf], hidden: &[PathBuf]) -> Vec<PathBuf> {
    let is_hidden = |real: &Path| hidden.iter().any(|hidden| real.starts_with(hidden));
    let mut opened = Vec::new();
    for path in paths {
        match fs::canonicalize(path) {
            Err(error) => {
                tracing::warn!(%error, "{} is not opened for functions", path.display());
            }
            Ok(real) if is_hidden(&real) => {
                tracing::warn!("{} is the engine's, and stays closed to functions", path.display());
            }
            Ok(_) => opened.push(path.clone()),
        }
    }
    // A path that lies in another one has to be mounted after it.
    opened.sort_unstable();
    opened
}

/// Whether this process has the capabilities to become another user. In a container, root may lack them.
fn can_change_users() -> bool {
    let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::CHOWN;
    rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}
