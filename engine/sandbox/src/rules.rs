//! Restrictions by Landlock, a security module of Linux. A process puts them on itself, and needs no
//! privileges for that.
//!
//! A process in a Landlock domain cannot read the memory, the environment and the open files of processes
//! outside the domain, even if the same user runs them. From Linux 6.12 on, it cannot send them signals
//! either, or connect to their abstract sockets. Where functions have no root directory of their own, rules
//! also refuse access to files.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use landlock::{
    ABI, Access as _, AccessFs, BitFlags, CompatLevel, Compatible as _, PathBeneath, PathFd,
    Ruleset, RulesetAttr as _, RulesetCreated, RulesetCreatedAttr as _, RulesetError, Scope,
};

/// The version of Landlock that this code was written for. An older kernel knows fewer rules.
const VERSION: ABI = ABI::V10;

/// The files that a function may use.
#[derive(Clone, Debug, Default)]
pub(crate) struct AllowedFiles {
    pub(crate) read: Vec<PathBuf>,
    pub(crate) write: Vec<PathBuf>,
}

/// Makes a domain without rules for files. `None` if this kernel has no Landlock.
pub(crate) fn make_domain() -> io::Result<Option<OwnedFd>> {
    // A domain has to refuse something. This one refuses to make devices, which no function does.
    let refused = AccessFs::MakeChar | AccessFs::MakeBlock;
    Ok(make_domain_without(refused).map_err(io::Error::other)?.into())
}

/// Makes a domain that refuses these kinds of access to files, unless a rule allows them.
fn make_domain_without(access: BitFlags<AccessFs>) -> Result<RulesetCreated, RulesetError> {
    Ruleset::default().handle_access(access)?.scope(Scope::from_all(VERSION))?.create()
}

/// Whether this kernel can refuse signals to processes outside a domain.
pub(crate) fn can_refuse_signals() -> bool {
    let ruleset = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    ruleset.scope(Scope::Signal).and_then(Ruleset::create).is_ok()
}

impl AllowedFiles {
    /// Makes a domain in which a function can only use these files, its program and its temporary directory.
    pub(crate) fn make_domain(
        &self,
        program: &Path,
        temporary: &Path,
    ) -> io::Result<Option<OwnedFd>> {
        let all = AccessFs::from_all(VERSION);
        let read = AccessFs::from_read(VERSION);
        let mut rules: Vec<(&Path, BitFlags<AccessFs>)> = vec![(program, read), (temporary, all)];
        rules.extend(self.read.iter().map(|path| (path.as_path(), read)));
        rules.extend(self.write.iter().map(|path| (path.as_path(), all)));

        let mut domain = make_domain_without(all).map_err(io::Error::other)?;
        for (path, access) in rules {
            // A file that was removed meanwhile needs no rule.
            let Ok(file) = PathFd::new(path) else { continue };
            domain = domain.add_rule(PathBeneath::new(file, access)).map_err(io::Error::other)?;
        }
        Ok(domain.into())
    }
}
