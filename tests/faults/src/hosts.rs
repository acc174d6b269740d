//! `cargo xtask hosts`: makes a cluster on bare systemd hosts with the playbooks, as an operator would.
//!
//! The hosts are containers of systemd-nspawn on one bridge. Everything runs in namespaces of its own, which
//! disappear with the run, however it ends.

mod benchmarks;
mod day_two;
mod disasters;
mod guard;
mod inventories;
mod later;
mod machines;
mod operator;
mod planned;
mod playbook;
mod run;
mod zones;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;
use xtask::hosts::{base, folder, missing_requirement};

use crate::build;
use crate::deb::Packages;
use crate::rdma::{self, Image};
use crate::run::{Tally, cargo, has, must_run, succeeds, target};
use guard::Guard;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    step: Option<Step>,
    #[command(flatten)]
    options: Options,
}

#[derive(clap::Args)]
struct Options {
    /// Also reboot the hosts, upgrade the cluster, replace certificates and a host, bring everything back
    /// from a backup, and more, most of it under load
    #[arg(long)]
    all: bool,
    /// Make a cluster of one emulated host with Soft-RoCE instead, whose nodes have to use RDMA. This takes
    /// some minutes
    #[arg(long, conflicts_with = "all")]
    rdma: bool,
    /// Wipe etcd under load instead, then destroy two of the three hosts, and recover from both
    #[arg(long, conflicts_with_all = ["all", "rdma", "zones"])]
    disasters: bool,
    /// Run the playbooks while nodes are down instead, on hosts with two networks and a mount for their data
    #[arg(long, conflicts_with_all = ["all", "rdma", "zones", "disasters"])]
    planned: bool,
    /// Compare variants of the settings with `bench.yml` instead, behind the documented firewall. This needs
    /// nftables. The reports stay in `target/hosts/reports`
    #[arg(long, conflicts_with_all = ["all", "rdma", "zones", "disasters", "planned"])]
    bench: bool,
    /// Begin with the inventory `cloud`: hosts have public addresses, and a round trip of this many ms
    /// between them. This needs nftables
    #[arg(long, value_name = "MS", conflicts_with = "rdma")]
    zones: Option<u16>,
    /// The release of Debian on the hosts, such as trixie [default: that of this machine]
    #[arg(long)]
    release: Option<String>,
    /// Install this program instead of an optimized build of the workspace
    #[arg(long)]
    program: Option<PathBuf>,
    /// Keep the hosts at the end, also after a failure, until this command is interrupted
    #[arg(long)]
    keep: bool,
}

#[derive(clap::Subcommand)]
enum Step {
    /// The run itself. `hosts` starts it in namespaces of its own
    #[command(hide = true)]
    Inside(Box<run::Arguments>),
}

/// Runs everything, or the given step.
pub(crate) fn command(arguments: &Arguments) -> anyhow::Result<Tally> {
    match &arguments.step {
        Some(Step::Inside(arguments)) => run::run(arguments).map(|ok| Tally::of("hosts", ok)),
        None => {
            let tally = in_namespaces(&arguments.options)?;
            tally.print_details();
            Ok(tally)
        }
    }
}

/// Prepares everything that needs this machine's network. Then starts the run in its own namespaces, which
/// have no access to that network.
fn in_namespaces(options: &Options) -> anyhow::Result<Tally> {
    if let Some(why) = missing_requirement() {
        return Ok(Tally::skip("hosts", why));
    }
    if (options.bench || options.zones.is_some()) && !has("nft") {
        return Ok(Tally::skip("hosts", "no nft here; install nftables"));
    }
    let folder = folder();
    let base = match base::prepare(&folder, options.release.as_deref())? {
        Ok(base) => base,
        Err(why) => return Ok(Tally::skip("hosts", why)),
    };

    let image = match options.rdma.then(rdma::image).transpose()? {
        Some(Err(why)) => return Ok(Tally::skip("hosts", why)),
        Some(Ok(image)) => Some(image),
        None => None,
    };
    let build = if options.rdma { rdma::program } else { build::program };
    let program = options.program.clone().map_or_else(build, Ok)?;

    let name = format!("halfmoon-hosts-{}", std::process::id());
    let run_folder = folder.join(&name);
    let _guard = Guard::start(&name, &run_folder)?;
    let packages = Releases::pack(&program, &run_folder, options.all)?;

    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    command.arg(std::env::current_exe()?).args(["hosts", "inside", "--name", &name]);
    command.arg("--folder").arg(&run_folder).arg("--base").arg(&base.folder);
    command.arg("--program").arg(run_folder.join("first/halfmoon/usr/bin/halfmoon"));
    command.arg("--package").arg(packages.first).arg("--functions").arg(functions()?);
    if let Some(Image { kernel, initramfs }) = image {
        command.arg("--kernel").arg(kernel).arg("--initramfs").arg(initramfs);
    }
    command.args(options.disasters.then_some("--disasters"));
    command.args(options.planned.then_some("--planned"));
    command.args(options.bench.then_some("--bench"));
    command.args(options.keep.then_some("--keep"));
    command.args(options.zones.map(|ms| format!("--zones={ms}")));
    if let Some(next) = packages.next {
        command.arg("--next").arg(next);
    }
    if let Some(incompatible) = packages.incompatible {
        command.arg("--incompatible").arg(incompatible);
    }

    // The run ends when its standard input is closed. So it does not outlive this process.
    let mut child = command.stdin(Stdio::piped()).spawn().context("cannot run unshare")?;
    let alive = child.stdin.take();
    if options.keep {
        let process = child.id();
        println!(
            "to enter the hosts' network: nsenter --all --target $(pgrep -P {process}) COMMAND"
        );
    }
    let status = child.wait()?;
    drop(alive);
    Ok(Tally::of("hosts", status.success()))
}

/// Builds the functions that are deployed. Returns their folder.
fn functions() -> anyhow::Result<PathBuf> {
    let mut command = cargo();
    command.args(["build", "--quiet", "--workspace"]);
    command.args(["--example", run::PRYING, "--example", run::COUNTING]);
    anyhow::ensure!(succeeds(&mut command)?, "the functions do not build");
    Ok(target().join("debug/examples"))
}

/// Packages that all contain the same program, but pretend to be different releases.
struct Releases {
    first: PathBuf,
    /// The release to upgrade to. Only `--all` needs it.
    next: Option<PathBuf>,
    /// A release whose nodes cannot talk with the nodes of the other releases.
    incompatible: Option<PathBuf>,
}

impl Releases {
    fn pack(program: &Path, folder: &Path, all: bool) -> anyhow::Result<Self> {
        let pack = |name: &str| {
            let version = format!("{}+{name}", env!("CARGO_PKG_VERSION"));
            Packages::new(&folder.join(name), version)?.pack_program(program)
        };
        let first = pack("first")?;
        if !all {
            return Ok(Self { first, next: None, incompatible: None });
        }
        let next = pack("second")?;
        let incompatible = make_incompatible(&next, folder)?;
        Ok(Self { first, next: Some(next), incompatible: Some(incompatible) })
    }
}

/// Packs a package again. The new package claims a lane version that its nodes do not speak.
fn make_incompatible(package: &Path, folder: &Path) -> anyhow::Result<PathBuf> {
    const SCRIPT: &str = r#"set -e
rm -rf "$0"
mkdir "$0"
dpkg-deb --raw-extract "$1" "$0/tree"
sed -i -e 's/^Provides: .*/Provides: halfmoon-lanes-0/' -e 's/+second$/+third/' "$0/tree/DEBIAN/control"
dpkg-deb --root-owner-group -Zgzip --build "$0/tree" "$2"
rm -r "$0/tree"
"#;
    let target = folder.join("third");
    let name = package.file_name().context("no name")?.to_string_lossy();
    let incompatible = target.join(name.replace("second", "third"));
    must_run(Command::new("sh").args(["-c", SCRIPT]).args([&target, package, &incompatible]))?;
    Ok(incompatible)
}
