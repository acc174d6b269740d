//! Prints figures, and writes the files of a report.

pub mod page;
pub(crate) mod plot;
pub(crate) mod stack;

use std::fmt::Debug;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use halfmoon_cluster::output::{note, print, show};
use halfmoon_cluster::{paths, private};
use halfmoon_meta::machine;
use page::{Provenance, page};
use serde_json::json;

use crate::benchmark::Results;
use crate::early_end;
use crate::rounds::write_log;

/// The name of the file that `bench compare` reads.
pub(crate) const JSON: &str = "report.json";

/// The output of a benchmark.
#[derive(Debug, clap::Args)]
pub(crate) struct Report {
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,

    /// Write a report into this directory: a page with plots, the figures as CSV and JSON, and all latencies
    /// as an HdrHistogram log.
    #[arg(long, value_name = "DIRECTORY", value_parser = paths::path())]
    pub(crate) output: Option<PathBuf>,
}

/// Prints a line of progress, or a warning, on standard error.
pub(crate) fn say(line: String) {
    note(&line);
}

/// Makes the directory of a report, and tries to write there. A mistake must show before the first call.
pub(crate) fn prepare(directory: &Path) -> anyhow::Result<()> {
    let trial = directory.join(format!(".trial-{}", std::process::id()));
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .and_then(|()| std::fs::write(&trial, "trial"))
        .and_then(|()| std::fs::remove_file(&trial))
        .with_context(|| format!("cannot write a report into {}", directory.display()))
}

/// The exit code of a command that has checked something.
pub(crate) const fn exit_code(has_passed: bool) -> ExitCode {
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Says for a report how figures were measured on a cluster on this machine. `load` describes the load.
pub(crate) fn local_provenance(load: String) -> Provenance {
    Provenance {
        version: format!("halfmoon {}", env!("CARGO_PKG_VERSION")),
        profile: env!("BUILD_PROFILE"),
        date: jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M UTC").to_string(),
        host: format!("{}, all roles on it", machine::describe()),
        transport: "of this machine".to_owned(),
        carried: None,
        cluster: Vec::new(),
        durability: "flush: two of three before an acknowledgement".to_owned(),
        load,
        warning: crate::steal::warning(),
    }
}

/// The options of a benchmark in one line: their `Debug` text without the names of types, such as
/// `clients: [1, 64], rounds: 5`.
pub(crate) fn options_text(options: &impl Debug) -> String {
    let text = format!("{options:?}");
    let mut words: Vec<&str> = Vec::new();
    for word in text.split(' ') {
        match word {
            // The word before the brace is the name of a type. If a field has this type, the word before that
            // is the name of the field.
            "{" => {
                words.pop();
                words.pop_if(|field| field.ends_with(':'));
            }
            "}" | "}," => {}
            word => words.push(word),
        }
    }
    words.join(" ")
}

/// Prints the results as tables or as one JSON object. Writes the report, too, if the user has named a
/// directory for it. Returns a failing exit code if any call of the benchmarks failed.
pub(crate) fn publish(
    title: &str,
    all: &[Results],
    provenance: &Provenance,
    report: &Report,
) -> anyhow::Result<ExitCode> {
    let warnings =
        Vec::from_iter(early_end::reason().into_iter().chain(provenance.warning.as_deref()));
    let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
    let provenance = &Provenance { warning, ..provenance.clone() };

    // The figures are printed even if the report cannot be written.
    let json = json!({ "benchmarks": all, "provenance": provenance }).to_string();
    let written = report.output.as_ref().map(|it| write_report(it, title, all, provenance, &json));

    if report.json {
        print(&json);
    } else {
        for results in all {
            if all.len() > 1 {
                print(&format!("\n{}", results.title));
            }
            print(results.table.text().trim_end());
            results.summary.iter().for_each(|line| show(line));
        }
        let Provenance { durability, host, transport, cluster, profile, .. } = provenance;
        cluster.iter().for_each(|table| print(&format!("\n{}", table.text().trim_end())));
        print(&format!(
            "durability: {durability}; {host}; transport {transport}; profile {profile}"
        ));
        if let (Some(output), Some(Ok(()))) = (&report.output, &written) {
            print(&format!("report: {}", output.join("report.html").display()));
        }
    }

    written.transpose()?;
    Ok(exit_code(all.iter().all(|results| results.failed == 0)))
}

/// Writes the files of a report: the page, the figures as JSON and CSV, and all latencies.
fn write_report(
    directory: &Path,
    title: &str,
    all: &[Results],
    provenance: &Provenance,
    json: &str,
) -> anyhow::Result<()> {
    private::by_default();
    prepare(directory)?;

    let intervals: Vec<_> =
        all.iter().flat_map(|results| results.latencies.iter().cloned()).collect();
    let mut latencies = Vec::new();
    write_log(&mut latencies, &intervals)?;

    let mut files = vec![
        ("report.html".to_owned(), page(title, all, provenance).into_bytes()),
        (JSON.to_owned(), json.as_bytes().to_vec()),
        ("latencies.hlog".to_owned(), latencies),
    ];
    for results in all {
        files.push((format!("{}.csv", results.name), results.table.csv().into_bytes()));
    }

    for (name, bytes) in files {
        let file = directory.join(name);
        std::fs::write(&file, bytes).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions;
    use crate::rounds::Repeats;

    #[test]
    fn options_are_described_without_the_names_of_types() {
        let repeats = Repeats { rounds: 5, seconds: 2 };
        let options = functions::Options {
            clients: vec![1, 64],
            objects: 9,
            tail_seconds: 0,
            tail_rate: 1,
            overload_seconds: 0,
            repeats,
        };
        let text = "clients: [1, 64], objects: 9, tail_seconds: 0, tail_rate: 1, overload_seconds: 0, \
                    rounds: 5, seconds: 2";
        assert_eq!(options_text(&options), text);
    }
}
