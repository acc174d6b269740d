//! The hosts: containers with systemd and SSH, and the network between them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use xtask::hosts::base::USER;

use super::zones::Zones;
use crate::process::ProcessTree;
use crate::rdma::{Image, command_with_own_system};
use crate::run::must_run;

/// The folder in which `ip` keeps the names of network namespaces. It is a file system that only this run
/// sees.
pub(super) const NETNS_FOLDER: &str = "/run/netns";
/// Where control groups are.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// How long a host may take to boot. An emulated one is slow.
const BOOT_MAX: Duration = Duration::from_mins(5);
/// The system calls of Landlock.
const LANDLOCK_SYSCALLS: &str = "landlock_create_ruleset landlock_add_rule landlock_restrict_self";
/// The pause between two attempts to reach a host.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// Moves the process to the control groups of its host, and then runs the container in it.
///
/// `$0` is [`CGROUP_ROOT`], and `$1` the name of the host's group. The other arguments are the command of the
/// container. In version 1 of control groups, each hierarchy has a folder of its own in [`CGROUP_ROOT`].
const ENTER_CGROUPS: &str = r#"for group in "$0"/*/"$1" "$0/$1"; do
    [ -d "$group" ] && echo $$ > "$group/cgroup.procs"
done
shift
exec "$@"
"#;

/// Runs the command of a container again whenever the container asks for a reboot.
const REBOOTS: &str = r#"while "$@"; [ $? = 133 ]; do :; done"#;

/// All hosts. Host N has the name `hostN` and the address 10.0.0.N, as in the example inventory.
pub(super) struct Machines {
    /// Where the hosts' files are.
    folder: PathBuf,
    base: PathBuf,
    /// The name of the hosts' control groups.
    name: String,
    /// The process of each host. A host ends when its process is dropped.
    running: BTreeMap<u8, ProcessTree>,
    /// `None` if the hosts are in one room.
    pub(super) zones: Option<Zones>,
}

impl Machines {
    /// Makes the bridge that joins the hosts. This process plays the operator's machine, at 10.0.0.254.
    pub(super) fn new(
        folder: &Path,
        base: &Path,
        name: &str,
        round_trip_ms: Option<u16>,
    ) -> anyhow::Result<Self> {
        fs::create_dir_all(NETNS_FOLDER)?;
        must_run(Command::new("mount").args(["-t", "tmpfs", "none", NETNS_FOLDER]))?;
        ip("link set lo up")?;
        ip("link add bridge type bridge")?;
        ip("address add 10.0.0.254/24 dev bridge")?;
        ip("link set bridge up")?;
        let zones = round_trip_ms.map(|ms| Zones::new(folder, ms)).transpose()?;

        let (folder, base, name) = (folder.to_owned(), base.to_owned(), name.to_owned());
        let machines = Self { folder, base, name, running: BTreeMap::new(), zones };
        fs::create_dir_all(machines.shared())?;
        Ok(machines)
    }

    /// A folder that all hosts have as `/srv`, as if it were on a file server.
    pub(super) fn shared(&self) -> PathBuf {
        self.folder.join("shared")
    }

    /// Boots hosts, and waits until they can be reached.
    pub(super) fn boot(&mut self, numbers: &[u8]) -> anyhow::Result<()> {
        for number in numbers {
            self.connect(*number)?;
            let host = self.start(*number)?;
            self.running.insert(*number, host);
        }
        numbers.iter().try_for_each(|number| self.wait_for(*number))
    }

    /// Boots an emulated host with Soft-RoCE, and waits until it can be reached.
    pub(super) fn emulate(&mut self, number: u8, image: &Image) -> anyhow::Result<()> {
        let tap = format!("t{number}");
        ip(&format!("tuntap add dev {tap} mode tap"))?;
        ip(&format!("link set {tap} master bridge up"))?;
        let system = self.make_system(number)?;
        let disk = self.folder.join(name(number)).join("disk");
        let mut command = command_with_own_system(image, &system, &disk, address(number), &tap)?;
        let host = self.run(number, &mut command)?;
        self.running.insert(number, host);
        self.wait_for(number)
    }

    /// Cuts a host's power for good.
    pub(super) fn lose(&mut self, number: u8) {
        self.running.remove(&number);
    }

    /// Makes a host's network. The host's MAC address is always the same, because other hosts cache it.
    fn connect(&self, number: u8) -> anyhow::Result<()> {
        let (name, own) = (name(number), address(number));
        ip(&format!("netns add {name}"))?;
        ip(&format!(
            "link add v{number} type veth peer name eth0 netns {name} address 02:00:00:00:00:{number:02x}"
        ))?;
        ip(&format!("link set v{number} master bridge up"))?;
        ip(&format!("-n {name} address add {own}/24 dev eth0"))?;
        ip(&format!("-n {name} link set lo up"))?;
        ip(&format!("-n {name} link set eth0 up"))?;
        if self.zones.is_some() { Zones::add(number) } else { Ok(()) }
    }

    /// Mounts the file system of a host: an overlay on the base system, which keeps the host's changes in a
    /// separate folder. Returns the mount point.
    fn make_system(&self, number: u8) -> anyhow::Result<PathBuf> {
        let name = name(number);
        let folder = self.folder.join(&name);
        let [upper, work, system] = ["upper", "work", "system"].map(|part| folder.join(part));
        for directory in [&upper.join("etc"), &upper.join("var/lib/apt/periodic"), &work, &system] {
            fs::create_dir_all(directory)?;
        }
        fs::write(upper.join("etc/hostname"), &name)?;
        fs::write(upper.join("etc/hosts"), format!("127.0.0.1 localhost\n127.0.1.1 {name}\n"))?;
        // This file makes apt's lists look freshly updated. So they are not updated from the mirror, which
        // the host cannot reach.
        fs::write(upper.join("var/lib/apt/periodic/update-success-stamp"), "")?;

        let layers = format!(
            "lowerdir={},upperdir={},workdir={}",
            self.base.display(),
            upper.display(),
            work.display()
        );
        must_run(
            Command::new("mount").args(["-t", "overlay", "overlay", "-o", &layers]).arg(&system),
        )?;
        Ok(system)
    }

    /// Starts the container of a host.
    fn start(&self, number: u8) -> anyhow::Result<ProcessTree> {
        let name = name(number);
        let system = self.make_system(number)?;
        let group = format!("{}/{name}", self.name);
        make_groups(&self.name, &group)?;

        let mut command = Command::new("sh");
        command.args(["-c", REBOOTS, "sh", "sh"]);
        // The container gets its network from its process, so that its `/sys` shows the same network.
        command.args([
            "-c",
            ENTER_CGROUPS,
            CGROUP_ROOT,
            &group,
            "nsenter",
            &format!("--net={NETNS_FOLDER}/{name}"),
        ]);
        command.args(["systemd-nspawn", "--quiet", "--boot"]);
        command.args(["--register=no", "--keep-unit", "--console=pipe", "--resolv-conf=off"]);
        command.args(["--link-journal=no", &format!("--machine={name}")]);

        // A real host has Landlock, which confines functions. Containers have to be allowed to use it.
        command.arg(format!("--system-call-filter={LANDLOCK_SYSCALLS}"));
        command.arg(format!("--bind={}:/srv", self.shared().display()));
        command.arg("--directory").arg(system);
        // Without this, the systemd of Debian 13 does not start under version 1 of control groups.
        command
            .args(["systemd.unified_cgroup_hierarchy=0", "SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1"]);
        self.run(number, &mut command)
    }

    /// Runs the process that is a host. Its output is the host's console.
    fn run(&self, number: u8, command: &mut Command) -> anyhow::Result<ProcessTree> {
        let log = File::create(self.folder.join(name(number)).join("console"))?;
        ProcessTree::start(command.stdout(log.try_clone()?).stderr(log))
    }

    /// Waits until a host's SSH server sends its greeting.
    fn wait_for(&self, number: u8) -> anyhow::Result<()> {
        let began = Instant::now();
        let server = SocketAddr::from((address(number), 22));
        let greets = || {
            let stream = TcpStream::connect_timeout(&server, POLL_EVERY).ok()?;
            stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
            let mut line = String::new();
            BufReader::new(stream).read_line(&mut line).ok()?;
            line.starts_with("SSH-").then_some(())
        };

        while greets().is_none() {
            let console = self.folder.join(name(number)).join("console");
            anyhow::ensure!(
                began.elapsed() < BOOT_MAX,
                "{} does not boot: {}",
                name(number),
                fs::read_to_string(console).unwrap_or_default()
            );
            std::thread::sleep(POLL_EVERY);
        }
        Ok(())
    }

    /// Runs a command on a host as root. Returns its output.
    pub(super) fn run_on(&self, number: u8, command: &str) -> anyhow::Result<String> {
        let key = self.base.with_file_name("key");
        let mut ssh = Command::new("ssh");
        ssh.args(SSH_OPTIONS).arg("-i").arg(key).arg(format!("{USER}@{}", address(number)));
        let output = ssh.args(["sudo", command]).stdin(Stdio::null()).output()?;
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        let context = || format!("{command} on {}: {error}", name(number));
        anyhow::ensure!(output.status.success(), context());
        String::from_utf8(output.stdout).with_context(context)
    }
}

/// The options of all SSH connections. The user's own configuration is not read.
pub(super) const SSH_OPTIONS: [&str; 10] = [
    "-F",
    "/dev/null",
    "-o",
    "StrictHostKeyChecking=no",
    "-o",
    "UserKnownHostsFile=/dev/null",
    "-o",
    "LogLevel=ERROR",
    "-o",
    "BatchMode=yes",
];

pub(super) fn name(number: u8) -> String {
    format!("host{number}")
}

pub(super) fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, number)
}

pub(super) fn ip(arguments: &str) -> anyhow::Result<()> {
    must_run(Command::new("ip").args(arguments.split(' ')))
        .with_context(|| format!("ip {arguments}"))
}

/// Makes a control group, with its parent, in every hierarchy that this machine has.
fn make_groups(parent: &str, group: &str) -> anyhow::Result<()> {
    let mut hierarchies = vec![PathBuf::from(CGROUP_ROOT)];
    if !Path::new(CGROUP_ROOT).join("cgroup.controllers").exists() {
        let entries = fs::read_dir(CGROUP_ROOT)?.collect::<Result<Vec<_>, _>>()?;
        hierarchies = entries.iter().map(fs::DirEntry::path).collect();
    }

    // Some names are links to the same hierarchy.
    for hierarchy in hierarchies.iter().filter(|hierarchy| !hierarchy.is_symlink()) {
        if !hierarchy.join("cgroup.procs").exists() {
            continue;
        }
        for group in [hierarchy.join(parent), hierarchy.join(group)] {
            fs::create_dir_all(&group)?;
            let is_version_2 = hierarchy.join("cgroup.controllers").exists();
            if !is_version_2 {
                copy_cpuset(&group)?;
            }
        }
    }
    Ok(())
}

/// Gives a control group the processors and the memory of its parent. A group of version 1 has none at first.
fn copy_cpuset(group: &Path) -> anyhow::Result<()> {
    let parent = group.parent().context("a group without a parent")?;
    for name in ["cpuset.cpus", "cpuset.mems"] {
        if parent.join(name).exists() {
            fs::write(group.join(name), fs::read(parent.join(name))?)?;
        }
    }
    Ok(())
}
