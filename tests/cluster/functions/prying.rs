//! A function that looks for things outside of its sandbox: files of its cluster, binaries of other
//! functions, and other processes. Deploy it, and see what it finds on your machine: `halfmoon invoke pry
//! '["/var/lib/halfmoon", "/etc/halfmoon"]'`.

use std::fs;
use std::path::{Path, PathBuf};

use halfmoon::{App, Ctx, Error, Result};
use rustix::process::Pid;

/// Adds the files at or below `path` that the function can read to `found`. Empty files do not count, because
/// the sandbox may show a hidden file as an empty one.
fn readable(path: &Path, found: &mut Vec<PathBuf>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            readable(&entry.path(), found);
        }
    } else if fs::read(path).is_ok_and(|text| !text.is_empty()) {
        found.push(path.to_owned());
    }
}

/// The ids of all processes that the function can see.
fn processes() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Lists the files and processes of others that this function can reach. The input names the files and
/// directories of the cluster.
fn pry(_: &mut Ctx, places: Vec<String>) -> Result<Vec<String>> {
    let own = std::env::current_exe().map_err(Error::app)?;
    let mut files = Vec::new();
    for place in places {
        readable(Path::new(&place), &mut files);
    }
    let files = files.into_iter().filter(|path| *path != own);
    let mut found: Vec<String> = files.map(|path| path.display().to_string()).collect();

    let own_pid = i32::try_from(std::process::id()).map_err(Error::app)?;
    for process in processes().filter(|process| *process != own_pid) {
        if fs::read(format!("/proc/{process}/environ")).is_ok_and(|text| !text.is_empty()) {
            found.push(format!("environment of process {process}"));
        }
        if Pid::from_raw(process).is_some_and(|pid| rustix::process::test_kill_process(pid).is_ok())
        {
            found.push(format!("signals to process {process}"));
        }
    }
    Ok(found)
}

fn main() {
    halfmoon::serve(App::new().function("pry", halfmoon::json(pry)))
}
