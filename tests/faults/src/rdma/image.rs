//! The kernel of the emulated machine, and its initramfs.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use super::output_of;

/// The files from which the machine starts.
#[derive(Clone, clap::Args)]
pub(crate) struct Image {
    /// The kernel of an emulated machine
    #[arg(long, required = false)]
    pub(crate) kernel: PathBuf,
    /// The file system that the kernel starts from
    #[arg(long, required = false)]
    pub(crate) initramfs: PathBuf,
}

/// The Debian package that depends on the current kernel. The kernel for clouds, which is smaller, has no
/// Soft-RoCE.
const PACKAGE: &str = "linux-image-amd64";

/// The modules that the kernel needs. `crc32_generic` is in this list because Soft-RoCE loads `crc32` when a
/// device is made, although it is not among its dependencies. The kernel does this with `/sbin/modprobe`.
const MODULES: &[&str] = &[
    "virtio_pci",
    "virtio_rng",
    "virtio_blk",
    "virtio_net",
    "9pnet_virtio",
    "9p",
    "overlay",
    "ext4",
    "veth",
    "sch_prio",
    "sch_netem",
    "cls_u32",
    "crc32_generic",
    "crc32c_generic",
    "ib_uverbs",
    "rdma_rxe",
];

/// The commands for which busybox is used.
const APPLETS: &[&str] = &[
    "sh",
    "mount",
    "modprobe",
    "ip",
    "mkdir",
    "cat",
    "echo",
    "chroot",
    "poweroff",
    "ln",
    "sleep",
    "switch_root",
];

/// The first program that the machine runs.
const INIT: &str = include_str!("init.sh");

/// Returns the kernel and its file system, and makes them if necessary. If that fails, returns the reason.
pub(super) fn prepare(folder: &Path) -> anyhow::Result<Result<Image, String>> {
    fs::create_dir_all(folder)?;
    let kernel = folder.join("vmlinuz");
    let initramfs = folder.join("initramfs.cpio");
    let tree = folder.join("kernel");
    if !kernel.exists() {
        if let Err(why) = unpack_kernel(folder, &tree)? {
            return Ok(Err(why));
        }
        let from = only_entry(&tree.join("boot"), "vmlinuz-")?;
        // The kernel is copied last. So if this run is interrupted, the next one finds no kernel and starts
        // over.
        fs::copy(from, &kernel)?;
    }
    let image = Image { kernel, initramfs };
    Ok(pack(&tree, folder, &image.initramfs)?.map(|()| image))
}

/// Downloads and unpacks the package of the kernel. Nothing is installed.
fn unpack_kernel(folder: &Path, tree: &Path) -> anyhow::Result<Result<(), String>> {
    let depends = match output_of(Command::new("apt-cache").args(["depends", PACKAGE]))? {
        Ok(depends) => depends,
        Err(why) => return Ok(Err(why)),
    };
    let name = depends.lines().find_map(|line| line.trim().strip_prefix("Depends: "));
    let Some(name) = name else { return Ok(Err(format!("apt knows no {PACKAGE}"))) };

    let mut download = Command::new("timeout");
    download.args(["300", "apt-get", "download", "-qq", name]).current_dir(folder);
    if let Err(why) = output_of(&mut download)? {
        return Ok(Err(format!("the kernel cannot be downloaded ({why})")));
    }

    let package = only_entry(folder, name)?;
    let unpacked = output_of(Command::new("dpkg-deb").arg("-x").arg(&package).arg(tree))?;
    fs::remove_file(package)?;
    Ok(unpacked.map(drop))
}

/// Returns the entry of a folder whose name begins with `prefix`. There is only one.
fn only_entry(folder: &Path, prefix: &str) -> anyhow::Result<PathBuf> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            return Ok(entry.path());
        }
    }
    anyhow::bail!("{} has no {prefix}", folder.display())
}

/// Packs busybox, the modules and the first program into the file `into`.
fn pack(tree: &Path, folder: &Path, into: &Path) -> anyhow::Result<Result<(), String>> {
    let root = folder.join("initramfs");
    if root.exists() {
        fs::remove_dir_all(&root)?;
    }
    for dir in ["bin", "sbin", "proc", "sys", "dev", "run", "lower", "upper", "newroot"] {
        fs::create_dir_all(root.join(dir))?;
    }

    fs::copy("/bin/busybox", root.join("bin/busybox"))?;
    for applet in APPLETS {
        symlink("busybox", root.join("bin").join(applet))?;
    }
    symlink("../bin/busybox", root.join("sbin/modprobe"))?;

    fs::write(root.join("init"), INIT)?;
    output_of(Command::new("chmod").arg("755").arg(root.join("init")))?.ok();

    if let Err(why) = copy_modules(tree, &root)? {
        return Ok(Err(why));
    }

    let mut cpio = Command::new("sh");
    cpio.args(["-c", "find . -print0 | cpio --null --create --format=newc --quiet > \"$0\""]);
    Ok(output_of(cpio.arg(into).current_dir(&root))?.map(drop))
}

/// Copies the modules and all modules that they depend on.
fn copy_modules(tree: &Path, root: &Path) -> anyhow::Result<Result<(), String>> {
    let modules = only_entry(&tree.join("lib/modules"), "")?;
    let version = modules.file_name().context("a version")?.to_string_lossy().into_owned();
    let depmod = |base: &Path| output_of(Command::new("depmod").arg("-b").arg(base).arg(&version));
    if let Err(why) = depmod(tree)? {
        return Ok(Err(why));
    }

    let mut needed = BTreeSet::new();
    for module in MODULES {
        let mut show = Command::new("modprobe");
        show.arg("-d").arg(tree).args(["-S", &version, "--show-depends", module]);
        // A module that is built into the kernel has no file.
        let commands = output_of(&mut show)?.unwrap_or_default();
        let files = commands.lines().filter_map(|line| line.strip_prefix("insmod "));
        needed.extend(files.map(|file| file.trim().to_owned()));
    }

    let tree = tree.canonicalize()?;
    for file in &needed {
        let from = Path::new(file).canonicalize()?;
        let path = from.strip_prefix(&tree).context("a module outside its tree")?;
        // If `lib` is a link to `usr/lib`, the path begins with `usr`.
        let to = root.join(path.strip_prefix("usr").unwrap_or(path));
        fs::create_dir_all(to.parent().context("a folder")?)?;
        fs::copy(&from, &to)?;
    }

    for list in ["modules.order", "modules.builtin"] {
        let to = root.join("lib/modules").join(&version).join(list);
        fs::copy(modules.join(list), to)?;
    }
    Ok(depmod(root)?.map(drop))
}
