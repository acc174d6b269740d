//! The system that all hosts start from: bare Debian with SSH, as a provider would install it.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use crate::run::{announce, must_run, root};

/// The packages that a provider's image has.
const PACKAGES: &str = "systemd,systemd-sysv,dbus,libpam-systemd,openssh-server,sudo,python3,python3-apt,\
                        ca-certificates,iproute2,procps";
/// The packages that playbooks install with apt. They are put into apt's cache, because the hosts reach no
/// mirror.
const CACHED: &str = "etcd-server etcd-client libibverbs1 ibverbs-providers";
/// The user with which Ansible logs in. It may become root.
pub const USER: &str = "debian";
/// Completes the new system in the folder `$1`.
const SCRIPT: &str = r#"#!/bin/sh
exec chroot "$1" sh -se <<'END'
export DEBIAN_FRONTEND=noninteractive
useradd --create-home --shell /bin/bash USER
echo "USER ALL=(ALL) NOPASSWD: ALL" > /etc/sudoers.d/user
systemctl enable ssh
systemctl mask systemd-networkd-wait-online systemd-udevd systemd-timesyncd
systemctl mask apt-daily.timer apt-daily-upgrade.timer
apt-get clean
apt-get install -qy --no-install-recommends --download-only CACHED
END
"#;

/// The system in a folder. No other run changes it until this is dropped.
pub struct Base {
    /// The root of the system.
    pub folder: PathBuf,
    /// The lock keeps other runs from rebuilding the system.
    _lock: File,
}

/// Returns the base system, and makes it if it is not there. The inner `Err` says why this machine cannot
/// make one. Without a `release` of Debian, the system has that of this machine.
pub fn prepare(folder: &Path, release: Option<&str>) -> anyhow::Result<Result<Base, String>> {
    let folder = &folder.join(release.unwrap_or_default());
    fs::create_dir_all(folder)?;
    let base = folder.join("base");
    let script = SCRIPT.replace("USER", USER).replace("CACHED", CACHED);
    // If the recipe changes, the system is rebuilt.
    let recipe = format!("{PACKAGES}\n{script}");
    let recipe_file = folder.join("base-made-from");
    let is_made = || fs::read_to_string(&recipe_file).is_ok_and(|text| text == recipe);

    // Another run may be building the system, or its hosts may be using it. Using it takes a shared lock, and
    // building it takes an exclusive one.
    let lock = File::create(folder.join("lock"))?;
    lock.lock_shared()?;
    if is_made() {
        return Ok(Ok(Base { folder: base, _lock: lock }));
    }

    lock.lock()?;
    if is_made() {
        lock.lock_shared()?;
        return Ok(Ok(Base { folder: base, _lock: lock }));
    }

    let Some((mirror, own_release)) = mirror_and_release()? else {
        return Ok(Err("apt has no source of a Debian release; run `apt-get update`".to_owned()));
    };

    let (key, finish) = (folder.join("key"), folder.join("finish"));
    for old in [&base, &key] {
        must_run(Command::new("rm").arg("-rf").arg(old))?;
    }
    fs::write(&finish, script)?;
    fs::set_permissions(&finish, fs::Permissions::from_mode(0o755))?;

    let mut make = Command::new("mmdebstrap");
    make.args(["--quiet", "--mode=root", "--variant=minbase", &format!("--include={PACKAGES}")]);
    // The system need not survive a loss of power, so its files are not flushed one by one.
    make.args(["--dpkgopt=force-unsafe-io", "--skip=cleanup/apt"]);
    make.arg(format!("--customize-hook={}", finish.display()));
    make.arg(release.unwrap_or(&own_release)).arg(&base).arg(mirror);
    announce(&make);
    if let Err(error) = must_run(&mut make) {
        return Ok(Err(format!("no base system can be made: {error:#}")));
    }

    must_run(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&key))?;
    let keys = base.join("home").join(USER).join(".ssh/authorized_keys");
    must_run(
        Command::new("install").args(["-D", "-m", "644"]).arg(folder.join("key.pub")).arg(keys),
    )?;
    fs::write(&recipe_file, &recipe)?;
    lock.lock_shared()?;
    Ok(Ok(Base { folder: base, _lock: lock }))
}

/// Finds the Debian release that this machine runs. Returns the URL of a mirror, and the name of the release.
/// `None`: apt has no source for that release.
fn mirror_and_release() -> anyhow::Result<Option<(String, String)>> {
    let system = fs::read_to_string("/etc/os-release").context("cannot read /etc/os-release")?;
    let Some(release) = system.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="))
    else {
        return Ok(None);
    };

    let mut targets = Command::new("apt-get");
    targets.args(["indextargets", "--format", "$(RELEASE) $(COMPONENT) $(REPO_URI)"]);
    let output = targets.current_dir(root()).output().context("cannot run apt-get")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();

    let wanted = format!("{release} main ");
    let mirror = text.lines().find_map(|line| line.strip_prefix(&wanted));
    Ok(mirror.map(|mirror| (mirror.to_owned(), release.to_owned())))
}
