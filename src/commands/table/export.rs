//! `halfmoon table export`: writes the objects of a table as JSON Lines.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, IsTerminal as _, Write};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_api::objects::{PAGE_MAX, ScanQuery};
use halfmoon_cluster::output::{note, print};
use serde::Serialize;

use super::progress::{Progress, objects};
use crate::cli::objects::TableExport;
use crate::client::Session;

/// The most links that lead to a file, as in Linux.
const LINKS_MAX: usize = 40;

#[derive(Default, Serialize)]
struct Exported {
    objects: u64,
    /// The position in the log that the export shows, if it is of one moment.
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot: Option<u64>,
}

pub(super) fn run(options: &TableExport) -> anyhow::Result<()> {
    let file = options.file.as_deref().filter(|file| !is_standard_output(file));
    let exported = match file {
        Some(file) => to_file(options, file)?,
        None => match export(options, io::stdout().lock(), !io::stdout().is_terminal()) {
            // The reader has all that it wants, as `head` has.
            Err(error) if is_broken_pipe(&error) => return Ok(()),
            exported => exported?,
        },
    };

    let summary = match exported.snapshot {
        _ if options.target.json => serde_json::to_string(&exported)?,
        Some(_) => format!("exported {}, as of one moment", objects(exported.objects)),
        None => format!("exported {}", objects(exported.objects)),
    };
    if file.is_some() {
        print(&summary)
    } else {
        note(&summary)
    }
    Ok(())
}

/// Whether a path is `-`, or leads to standard output as `/dev/stdout` does.
fn is_standard_output(path: &Path) -> bool {
    let both = rustix::fs::stat(path).and_then(|it| Ok((it, rustix::fs::fstat(io::stdout())?)));
    path == Path::new("-")
        || both.is_ok_and(|(it, out)| (it.st_dev, it.st_ino) == (out.st_dev, out.st_ino))
}

/// The path at the end of all links. It may not exist yet.
fn behind_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = std::path::absolute(path)?;
    for _ in 0..LINKS_MAX {
        if !path.is_symlink() {
            return Ok(path);
        }
        path = path.with_file_name(fs::read_link(&path)?);
    }
    Err(rustix::io::Errno::LOOP.into())
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}

/// Exports into another file first. So a part of an export never looks like a whole one, or replaces one.
fn to_file(options: &TableExport, path: &Path) -> anyhow::Result<Exported> {
    let cannot_write = || format!("cannot write {}", path.display());
    let earlier = fs::metadata(path).ok();
    // A rename would replace a device or a pipe.
    if earlier.as_ref().is_some_and(|earlier| !earlier.is_file()) {
        return export(options, File::create(path).with_context(cannot_write)?, true);
    }

    let path = behind_links(path).with_context(cannot_write)?;
    let directory = path.parent().with_context(cannot_write)?;
    let part = tempfile::Builder::new().prefix("export-").suffix(".part").tempfile_in(directory);
    let part = part.with_context(cannot_write)?;
    let exported = export(options, part.as_file(), true)?;

    // Those who could read the earlier export can read this one. Not every user may give a file away.
    if let Some(earlier) = earlier
        && fchown(part.as_file(), None, Some(earlier.gid())).is_ok()
    {
        fchown(part.as_file(), Some(earlier.uid()), None).ok();
        part.as_file().set_permissions(earlier.permissions()).with_context(cannot_write)?;
    }
    part.as_file().sync_all().with_context(cannot_write)?;
    part.persist(&path).with_context(cannot_write)?;
    File::open(directory).and_then(|directory| directory.sync_all()).with_context(cannot_write)?;
    Ok(exported)
}

fn export(
    options: &TableExport,
    out: impl Write,
    shows_progress: bool,
) -> anyhow::Result<Exported> {
    let (mut session, mut out) = (Session::open(&options.target)?, BufWriter::new(out));
    let (mut exported, mut progress) = (Exported::default(), Progress::new("exported", None));
    let prefix = options.prefix.clone();
    let mut query = ScanQuery { prefix, after: None, limit: Some(PAGE_MAX), snapshot: Some(true) };

    loop {
        let page = session.send_until_answered(&Request::scan(&options.table, &query))?;
        for object in &page.objects {
            writeln!(out, "{}", serde_json::to_string(object)?)
                .context("cannot write the export")?;
        }
        exported.objects += page.objects.len() as u64;
        exported.snapshot = page.snapshot;
        if shows_progress {
            progress.show(exported.objects);
        }

        query.after = page.next;
        if query.after.is_none() {
            out.flush().context("cannot write the export")?;
            return Ok(exported);
        }
    }
}
