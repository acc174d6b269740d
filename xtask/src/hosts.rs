//! What `cargo xtask hosts` can do before anything is built. The run itself is in `tests/faults`.

pub mod base;

use std::path::PathBuf;
use std::process::Command;

use crate::run::{Tally, has, is_root, root, succeeds, target};

/// Programs that are needed, and the packages that have them on Debian.
const PROGRAMS: &[(&str, &str)] = &[
    ("systemd-nspawn", "systemd-container"),
    ("mmdebstrap", "mmdebstrap"),
    ("ansible-playbook", "ansible-core"),
    ("ssh", "openssh-client"),
    ("ip", "iproute2"),
    ("unshare", "util-linux"),
    ("dpkg-deb", "dpkg"),
    ("strip", "binutils"),
    ("prometheus", "prometheus"),
];

/// Checks the playbooks without hosts.
pub(crate) fn lint() -> anyhow::Result<Tally> {
    if !has("ansible-lint") {
        return Ok(Tally::skip("ansible-lint", "not here; install ansible-lint"));
    }
    let mut command = Command::new("ansible-lint");
    command.args(["--offline", "--nocolor", "--profile", "production"]);
    let ok = succeeds(command.current_dir(root().join("deploy")))?;
    Ok(Tally::of("ansible-lint", ok))
}

/// Where the base system and the packages are.
pub fn folder() -> PathBuf {
    target().join("hosts")
}

/// Why this machine cannot run `hosts`. `None` if it can.
pub fn missing_requirement() -> Option<String> {
    if !is_root() {
        return Some("containers and network namespaces need root".to_owned());
    }
    let (program, package) = PROGRAMS.iter().find(|(program, _)| !has(program))?;
    Some(format!("no {program} here; install {package}"))
}
