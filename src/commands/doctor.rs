//! `halfmoon doctor`: checks whether a host is set up for RDMA, io_uring, durable writes and the sandbox of
//! functions.
//!
//! Most checks get their findings from the kernel's files, which [`files`] reads. The other checks try out
//! io_uring, the disk and the sandbox.

mod disk;
mod files;
mod guest;
mod host;
mod rdma;
mod sandbox;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use halfmoon_cluster::Layout;
use serde::Serialize;
use serde_json::json;

use self::files::Files;
use crate::cli::Doctor;
use crate::commands::print;

/// The grade of a finding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Grade {
    /// Everything is as it should be.
    Ok,
    /// Everything works, but something could be better, or is worth knowing.
    Note,
    /// Something does not work, or is much slower than it could be.
    Problem,
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct Finding {
    /// The name of the check.
    check: &'static str,
    grade: Grade,
    /// What the check has found, in words.
    found: String,
    /// What to change, with the command or the setting.
    change: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, found: impl Into<String>) -> Self {
        Self { check, grade: Grade::Ok, found: found.into(), change: None }
    }

    /// Makes a note. An empty `change` means that there is nothing to change.
    fn note(check: &'static str, found: impl Into<String>, change: impl Into<String>) -> Self {
        let change = Some(change.into()).filter(|change: &String| !change.is_empty());
        Self { check, grade: Grade::Note, found: found.into(), change }
    }

    fn problem(check: &'static str, found: impl Into<String>, change: impl Into<String>) -> Self {
        Self { check, grade: Grade::Problem, found: found.into(), change: Some(change.into()) }
    }

    /// Makes a problem a note, unless it concerns something that nodes use.
    fn if_used(self, is_used: bool) -> Self {
        match self.grade {
            Grade::Problem if !is_used => Self { grade: Grade::Note, ..self },
            Grade::Ok | Grade::Note | Grade::Problem => self,
        }
    }

    fn lines(&self) -> Vec<String> {
        let grade = match self.grade {
            Grade::Ok => "ok",
            Grade::Note => "note",
            Grade::Problem => "PROBLEM",
        };
        let change = self.change.iter().map(|change| format!("{:>25}change: {change}", ""));
        let first = format!("{grade:<8}{:<17}{}", self.check, self.found);
        std::iter::once(first).chain(change).collect()
    }
}

pub(crate) fn run(options: &Doctor, has_certificates: bool) -> anyhow::Result<ExitCode> {
    let files = Files::new(Path::new("/"));
    options.rdma.choose();
    let mut devices = rdma::devices(&files);
    rdma::add_infiniband_addresses(&mut devices, &halfmoon_rdma::routes());
    let (listen, transport) =
        (options.listen, rdma::in_effect(options.transport, has_certificates));
    let mut findings = rdma::findings(&devices, &rdma::library(), listen, transport);
    findings.extend(rdma::congestion(&files, &devices));
    findings.extend(rdma::numa(&files, &devices));
    findings.extend(host::findings(&files, rdma::is_expected(&devices, transport)));
    findings.extend(guest::findings(&files));
    findings.push(host::io_uring());
    let directory = existing_directory(Layout::new(options.data_dir.clone())?.root());
    findings.extend(disk::findings(&files, &directory));
    findings.extend(sandbox::findings());

    let problems = findings.iter().filter(|found| found.grade == Grade::Problem).count();
    if options.json {
        print(&json!({ "problems": problems, "findings": findings }).to_string());
    } else {
        findings.iter().flat_map(Finding::lines).for_each(|line| print(&line));
        print(&summary(problems));
    }

    Ok(if problems == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn summary(problems: usize) -> String {
    let count = match problems {
        0 => "no problems".to_owned(),
        1 => "1 problem".to_owned(),
        _ => format!("{problems} problems"),
    };
    format!("{count}; docs/operating/rdma.md explains each line")
}

/// Returns the directory, or the nearest one above it that exists.
fn existing_directory(directory: &Path) -> PathBuf {
    let existing = directory.ancestors().find(|ancestor| ancestor.is_dir());
    existing.map_or_else(|| PathBuf::from("."), Path::to_path_buf)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_is_a_line_and_what_to_change_is_another() {
        let found = Finding::problem("memlock", "8 MiB", "ulimit -l unlimited");
        let change = "                         change: ulimit -l unlimited";
        assert_eq!(found.lines(), ["PROBLEM memlock          8 MiB", change]);
        assert_eq!(Finding::note("clock", "hpet", "").lines(), ["note    clock            hpet"]);
    }

    #[test]
    fn a_missing_directory_is_replaced_by_the_nearest_one_above_it() {
        let here = tempfile::tempdir().unwrap();
        assert_eq!(existing_directory(&here.path().join("a/b")), here.path());
    }
}
