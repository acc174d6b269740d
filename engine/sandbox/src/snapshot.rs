//! Finds out what the paths of a sandbox mean now. Links are moved and files are replaced while an engine
//! runs, so this is done for each process that starts.
//!
//! - N1. A path that leads to nothing, or to something hidden, is not opened. All others are.
//! - N2. What was hidden stays hidden as long as it exists, wherever it is moved. The former version of a
//!   secret may still be valid.
//! - N3. Functions cannot open further files for themselves. A path that leads through a directory which they
//!   may change has to end in there, unless its links in there are those that the engine has found at its
//!   start.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::path::{Path, PathBuf};

use crate::target::{self, Identity, Link, Target, Way};
use crate::{Options, paths};

/// The directory with the settings and secrets of nodes. Functions never have access to it.
const SETTINGS_DIRECTORY: &str = "/etc/halfmoon";
/// The most files that stay hidden by N2. Each takes a descriptor. A secret rarely has more than a few
/// versions on disk.
const HIDDEN_MAX: usize = 64;

/// The files that the paths of a sandbox lead to at one moment. A process keeps the files that it was started
/// with. So if a later snapshot differs, the process is out of date.
#[derive(Clone, Default, Debug)]
pub struct Snapshot {
    /// The host's files that each program needs.
    pub(crate) host: Vec<Target>,
    pub(crate) read: Vec<Target>,
    pub(crate) write: Vec<Target>,
    pub(crate) hidden: Vec<Target>,
    /// The directories with the links that lead to these files.
    directories_of_links: BTreeSet<PathBuf>,
}

/// The paths that the settings of a sandbox name.
pub(crate) struct NamedPaths {
    read: Vec<PathBuf>,
    write: Vec<PathBuf>,
    hidden: Vec<PathBuf>,
    /// The links on the ways of `read` and `write` when the engine started.
    first_links: Vec<Link>,
    /// All that the hidden paths have led to, the latest last. Each file is open, so it is found after a
    /// move.
    ever_hidden: VecDeque<(Target, File)>,
    /// The paths that are not opened now, and why. The log says so once.
    closed: BTreeMap<PathBuf, String>,
}

impl PartialEq for Snapshot {
    fn eq(&self, other: &Self) -> bool {
        self.targets().eq(other.targets())
    }
}

impl Snapshot {
    fn targets(&self) -> impl Iterator<Item = &Target> {
        [&self.host, &self.read, &self.write, &self.hidden].into_iter().flatten()
    }

    /// The directories to watch: the usual changes of a snapshot are changes of their entries.
    #[must_use]
    pub fn directories(&self) -> BTreeSet<&Path> {
        let above_targets = self.targets().filter_map(|target| target.real.parent());
        above_targets.chain(self.directories_of_links.iter().map(PathBuf::as_path)).collect()
    }

    pub(crate) fn hidden_paths(&self) -> Vec<PathBuf> {
        self.hidden.iter().map(|target| target.real.clone()).collect()
    }

    /// The same files without those of `read` and `write` that have these identities.
    pub(crate) fn without(&self, left_out: &[Identity]) -> Self {
        let mut rest = self.clone();
        rest.read.retain(|target| !left_out.contains(&target.identity));
        rest.write.retain(|target| !left_out.contains(&target.identity));
        rest
    }

    /// Replaces each directory that contains something hidden by its other entries. A Landlock rule allows a
    /// directory with all that is in it.
    pub(crate) fn split_around_hidden(&mut self) {
        let hidden = self.hidden_paths();
        let split = |target: Target| {
            let mut parts = paths::open_parts(&target.real, &hidden);
            if parts == [target.real.as_path()] {
                return vec![target];
            }
            parts.sort_unstable();
            parts.into_iter().filter_map(Target::entry).collect()
        };
        for targets in [&mut self.host, &mut self.read, &mut self.write] {
            *targets = std::mem::take(targets).into_iter().flat_map(split).collect();
        }
    }

    fn watch_way(&mut self, way: &Way) {
        let directories = way.stations().filter_map(Path::parent);
        self.directories_of_links.extend(directories.map(Path::to_owned));
    }
}

impl NamedPaths {
    pub(crate) fn new(options: &Options) -> Self {
        let (mut read, mut write) = (options.read.clone(), options.write.clone());
        // A path that lies in another one has to be mounted after it.
        read.sort_unstable();
        write.sort_unstable();

        let first_links = read.iter().chain(&write).flat_map(|path| Way::on_host(path).links);
        Self {
            first_links: first_links.collect(),
            hidden: [&options.hidden[..], &[SETTINGS_DIRECTORY.into()]].concat(),
            read,
            write,
            ever_hidden: VecDeque::new(),
            closed: BTreeMap::new(),
        }
    }

    /// What these paths and the paths in `host` mean now.
    pub(crate) fn snapshot(&mut self, host: impl Iterator<Item = PathBuf>) -> Snapshot {
        let mut snapshot = Snapshot {
            host: host.filter_map(|path| Target::find(&path).ok()).collect(),
            hidden: self.find_hidden(),
            ..Snapshot::default()
        };
        self.hidden.iter().for_each(|path| snapshot.watch_way(&Way::on_host(path)));

        let writable = paths::real_paths_of_each(&self.write);
        let mut closed = BTreeMap::new();
        let [read, write] = [&self.read, &self.write].map(|paths| {
            let mut opened = Vec::new();
            for path in paths {
                let way = Way::on_host(path);
                snapshot.watch_way(&way);
                match self.check(path, &way, &snapshot.hidden, &writable) {
                    Ok(target) => opened.push(target),
                    Err(why) => _ = closed.insert(path.clone(), why),
                }
            }
            opened
        });

        self.note_closed(closed);
        Snapshot { read, write, ..snapshot }
    }

    /// All that is hidden, by N2.
    fn find_hidden(&mut self) -> Vec<Target> {
        for path in &self.hidden {
            let Ok(file) = target::open(path) else { continue };
            let Ok(found) = Target::of(&file, path) else { continue };
            self.ever_hidden.retain(|(known, _)| {
                (known.identity, &known.named) != (found.identity, &found.named)
            });
            self.ever_hidden.push_back((found, file));
        }

        self.ever_hidden.retain_mut(|(known, file)| {
            Target::of(file, &known.named).map(|moved| *known = moved).is_ok()
        });
        let surplus = self.ever_hidden.len().saturating_sub(HIDDEN_MAX.max(self.hidden.len()));
        self.ever_hidden.drain(..surplus);

        let mut hidden: Vec<_> = self.ever_hidden.iter().map(|(known, _)| known.clone()).collect();
        hidden.sort_by(|one, other| (&one.real, &one.named).cmp(&(&other.real, &other.named)));
        hidden
    }

    /// What a path opens for functions. The error says why it opens nothing, by N1 or N3.
    fn check(
        &self,
        path: &Path,
        way: &Way,
        hidden: &[Target],
        writable: &[PathBuf],
    ) -> Result<Target, String> {
        let target = Target::find(path).map_err(|error| error.to_string())?;
        if hidden.iter().any(|hidden| target.real.starts_with(&hidden.real)) {
            return Err("it leads to files of the engine".to_owned());
        }

        for directory in writable.iter().filter(|directory| !target.real.starts_with(directory)) {
            let is_inside = |path: &Path| path.starts_with(directory);
            let is_new = |link: &Link| is_inside(&link.path) && !self.first_links.contains(link);
            // The ends differ if a link has changed since the way was followed.
            let is_changing = way.end != target.real && way.stations().any(is_inside);
            if is_changing || way.links.iter().any(is_new) {
                let directory = directory.display();
                return Err(format!(
                    "a new link leads out of {directory}, which functions can change"
                ));
            }
        }
        Ok(target)
    }

    /// Logs the paths that have become closed or open.
    fn note_closed(&mut self, closed: BTreeMap<PathBuf, String>) {
        for (path, why) in &closed {
            if self.closed.get(path) != Some(why) {
                tracing::warn!("{} is not opened for functions: {why}", path.display());
            }
        }
        for path in self.closed.keys().filter(|path| !closed.contains_key(*path)) {
            tracing::info!("{} is opened for functions", path.display());
        }
        self.closed = closed;
    }
}
