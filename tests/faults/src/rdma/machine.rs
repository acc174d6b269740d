//! The emulated machine.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::image::Image;
use super::output_of;
use crate::chaos::find_faketime;

/// Memory of the machine, in MiB.
const MEMORY_MIB: u32 = 3072;

/// Size of the machine's disk. The file takes only as much room as the machine has written.
const DISK_SIZE: &str = "4G";

/// The emulated processor. With Soft-RoCE, the kernel does the work of an adapter. The transport relies on
/// adapters that write whole words of eight bytes, as all hardware adapters do. So the features `erms` and
/// `fsrm` are turned off: with them, the kernel would copy memory by single bytes.
const PROCESSOR: &str = "max,-erms,-fsrm";

/// The beginning of the kernel's command line. Arguments for the machine's first program, `init.sh`, follow.
const KERNEL_ARGUMENTS: &str = "console=ttyS0 quiet panic=-1 mitigations=off nokaslr tsc=reliable";

/// The machine's first program prints this, and then the script's exit status.
const STATUS_LABEL: &str = "halfmoon-status=";

/// How fast the clocks of a machine go.
#[derive(Clone, Copy)]
pub(super) enum Clock {
    Real,
    /// At a third of the real speed. Emulated processors are so slow that the heartbeats of an idle cluster
    /// would use them up, and time limits that are made for real ones would end its work.
    Slow,
}

/// An emulated machine. It can run any number of scripts, one after the other, and boots for each.
pub(super) struct Machine {
    /// The prefix of the lines that the machine prints.
    name: &'static str,
    image: Image,
    /// The folder that is `/mnt` in the machine.
    share: PathBuf,
    disk: PathBuf,
}

/// The result of a run.
pub(super) struct Outcome {
    /// The script's exit status; `None` if the machine ended before the script.
    pub(super) status: Option<i32>,
    /// What the machine has printed.
    pub(super) lines: Vec<String>,
}

/// A process that is killed when this object is dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have ended by itself.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Machine {
    pub(super) fn new(image: Image, folder: &Path) -> anyhow::Result<Self> {
        Self::named("", image, folder)
    }

    /// One of several machines, which all have the same folder as `/mnt`.
    pub(super) fn named(name: &'static str, image: Image, folder: &Path) -> anyhow::Result<Self> {
        let share = folder.join("share");
        fs::create_dir_all(&share)?;
        let disk = folder.join(format!("disk{}.ext4", name.trim()));
        make_disk(&disk, &[])?;
        Ok(Self { name, image, share, disk })
    }

    /// The folder that is `/mnt` in the machine.
    pub(super) fn share(&self) -> &Path {
        &self.share
    }

    /// Runs a script in the machine, and prints its output. `options` are further options of qemu.
    /// `time_max` is real time.
    pub(super) fn run(
        &self,
        script: &Path,
        options: &[&str],
        clock: Clock,
        time_max: Duration,
    ) -> anyhow::Result<Outcome> {
        let name = script.file_name().context("the script has no name")?;
        copy_unless_same(script, &self.share.join(name))?;

        let mut command = self.command(&name.to_string_lossy());
        if let Clock::Slow = clock {
            let library = find_faketime().context("libfaketime is missing")?;
            // This is its build for programs with threads.
            command.env("LD_PRELOAD", library.with_file_name("libfaketimeMT.so.1"));
            command.env("FAKETIME", "+0 x0.33").env("NO_FAKE_STAT", "1");
        }
        command.args(options).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = KillOnDrop(command.spawn().context("cannot run qemu")?);
        let output = child.0.stdout.take().context("qemu has no output")?;

        let (sender, lines) = channel();
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
                if sender.send(String::from_utf8_lossy(&line).trim_end().to_owned()).is_err() {
                    return;
                }
            }
        });

        let mut outcome = Outcome { status: None, lines: Vec::new() };
        let end = Instant::now() + time_max;
        loop {
            match lines.recv_timeout(end.saturating_duration_since(Instant::now())) {
                Ok(line) => {
                    if let Some((_, status)) = line.split_once(STATUS_LABEL) {
                        outcome.status = status.parse().ok();
                    } else {
                        println!("{}{line}", self.name);
                        outcome.lines.push(line);
                    }
                }
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    let seconds = time_max.as_secs();
                    println!("{}the machine was stopped after {seconds} s", self.name);
                    break;
                }
            }
        }

        drop((child, lines));
        anyhow::ensure!(reader.join().is_ok(), "the reader of the machine's output panicked");
        Ok(outcome)
    }

    fn command(&self, script: &str) -> Command {
        let mut command =
            emulator(&self.image, &self.disk, &format!("halfmoon.script=/mnt/{script}"));
        let files = |id: &str, path: &Path, options: &str| {
            format!(
                "local,id={id},path={},security_model=none,multidevs=remap{options}",
                path.display()
            )
        };
        command.args(["-fsdev", &files("host", Path::new("/"), ",readonly=on")]);
        command.args(["-device", "virtio-9p-pci,fsdev=host,mount_tag=host"]);
        command.args(["-fsdev", &files("share", &self.share, "")]);
        command.args(["-device", "virtio-9p-pci,fsdev=share,mount_tag=share"]);
        command
    }
}

/// Returns the command that starts a machine with its own system. The system is a copy of the folder `system`
/// on the new disk `disk`. The machine's network card is connected to this machine's interface `tap`, and has
/// a Soft-RoCE device.
pub(crate) fn command_with_own_system(
    image: &Image,
    system: &Path,
    disk: &Path,
    address: Ipv4Addr,
    tap: &str,
) -> anyhow::Result<Command> {
    make_disk(disk, &["-d".as_ref(), system.as_os_str()])?;
    let mut command = emulator(image, disk, &format!("halfmoon.address={address}"));
    command.args(["-netdev", &format!("tap,id=net,ifname={tap},script=no,downscript=no")]);
    command.args(["-device", "virtio-net-pci,netdev=net"]);
    Ok(command)
}

/// Makes a disk with a file system. `options` are further options of `mkfs.ext4`.
fn make_disk(disk: &Path, options: &[&OsStr]) -> anyhow::Result<()> {
    fs::remove_file(disk).ok();
    let mut make = Command::new("mkfs.ext4");
    make.args(["-q", "-F"]).args(options).arg(disk).arg(DISK_SIZE);
    output_of(&mut make)?.map(drop).map_err(anyhow::Error::msg)
}

/// Returns the command that starts a machine with a disk. `words` are for the machine's first program, which
/// finds them on the kernel's command line.
fn emulator(image: &Image, disk: &Path, words: &str) -> Command {
    let mut command = Command::new("qemu-system-x86_64");
    command.args(["-M", "q35", "-accel", "tcg,thread=multi", "-smp", "2", "-cpu", PROCESSOR]);
    command.args(["-m", &MEMORY_MIB.to_string()]);
    command.args(["-display", "none", "-no-reboot", "-nodefaults", "-monitor", "none"]);
    command.args(["-serial", "stdio", "-device", "virtio-rng-pci"]);
    command.arg("-kernel").arg(&image.kernel).arg("-initrd").arg(&image.initramfs);
    command.args(["-append", &format!("{KERNEL_ARGUMENTS} {words}")]);
    let disk = disk.display();
    command.args(["-drive", &format!("file={disk},if=virtio,format=raw,cache=unsafe")]);
    command
}

/// A file that is copied onto itself would be empty, and an empty script passes.
fn copy_unless_same(from: &Path, to: &Path) -> std::io::Result<()> {
    let identity = |path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
    if identity(to).ok() != Some(identity(from)?) {
        fs::copy(from, to)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_is_shared_already_keeps_its_text() {
        let share = tempfile::tempdir().unwrap();
        let [script, link, copy] = ["script", "link", "copy"].map(|name| share.path().join(name));
        fs::write(&script, "exit 1").unwrap();
        std::os::unix::fs::symlink(&script, &link).unwrap();
        for to in [&script, &copy] {
            copy_unless_same(&link, to).unwrap();
            assert_eq!(fs::read_to_string(to).unwrap(), "exit 1");
        }
    }
}
