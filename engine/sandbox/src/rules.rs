//! Restrictions by Landlock, a security module of Linux. A process puts them on itself, and needs no
//! privileges for that.
//!
//! A process in a Landlock domain cannot read the memory, the environment and the open files of processes
//! outside the domain, even if the same user runs them. From Linux 6.12 on, it cannot send them signals
//! either, or connect to their abstract sockets. Where functions have no root directory of their own, rules
//! also refuse access to files.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use landlock::{
    ABI, Access as _, AccessFs, BitFlags, CompatLevel, Compatible as _, PathBeneath, Ruleset,
    RulesetAttr as _, RulesetCreated, RulesetCreatedAttr as _, RulesetError, Scope,
};

use crate::target::{self, Identity, Target};
use crate::{Snapshot, paths};

/// The version of Landlock that this code was written for. An older kernel knows fewer rules.
const VERSION: ABI = ABI::V10;

/// What the Landlock of a kernel can do, besides refusing to open files.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Abilities {
    /// A rule can allow moving and linking files into other directories (Linux 5.19). Without such a rule,
    /// each domain refuses that.
    pub(crate) allows_moves: bool,
    /// A domain can refuse signals to other processes, and connections to their abstract sockets (Linux
    /// 6.12).
    pub(crate) has_scopes: bool,
    /// A domain can refuse connections to socket files (Linux 7.1).
    pub(crate) refuses_socket_files: bool,
}

impl Abilities {
    pub(crate) fn of_kernel() -> Self {
        let strict = || Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
        let handles = |access| strict().handle_access(access).and_then(Ruleset::create).is_ok();
        Self {
            allows_moves: handles(AccessFs::Refer),
            has_scopes: strict().scope(Scope::Signal).and_then(Ruleset::create).is_ok(),
            refuses_socket_files: handles(AccessFs::ResolveUnix),
        }
    }
}

/// Makes a domain without rules for files. `None` if this kernel has no Landlock.
pub(crate) fn make_domain() -> io::Result<Option<OwnedFd>> {
    // A domain has to refuse something. This one refuses to make devices, which no function does. It names
    // moves, so that a rule can allow them.
    let refused = AccessFs::MakeChar | AccessFs::MakeBlock | AccessFs::Refer;
    Ok(make_domain_without(refused).map_err(io::Error::other)?.into())
}

/// Makes a domain that refuses these kinds of access to files, unless a rule allows them.
fn make_domain_without(access: BitFlags<AccessFs>) -> Result<RulesetCreated, RulesetError> {
    Ruleset::default().handle_access(access)?.scope(Scope::from_all(VERSION))?.create()
}

/// Makes a domain in which a function can only use the files of a snapshot, its program and its temporary
/// directory.
pub(crate) fn make_domain_for(
    snapshot: &Snapshot,
    program: &Path,
    temporary: &Path,
) -> io::Result<Option<OwnedFd>> {
    let (all, read) = (AccessFs::from_all(VERSION), AccessFs::from_read(VERSION));
    let program = [Target::find(program)?];
    let own = paths::DEVICES.iter().map(Path::new).chain([temporary]);
    let own: Vec<_> = own.filter_map(|path| Target::find(path).ok()).collect();
    let readable = snapshot.host.iter().chain(&snapshot.read).chain(&program);
    let writable = snapshot.write.iter().chain(&own);

    let mut domain = make_domain_without(all).map_err(io::Error::other)?;
    for (target, access) in readable.map(|it| (it, read)).chain(writable.map(|it| (it, all))) {
        // A file that was removed meanwhile needs no rule. One that has taken its place was not checked.
        let Ok(file) = target::open(&target.real) else { continue };
        if file.metadata().is_ok_and(|metadata| Identity::of(&metadata) == target.identity) {
            domain = domain.add_rule(PathBeneath::new(file, access)).map_err(io::Error::other)?;
        }
    }
    Ok(domain.into())
}
