//! What a path leads to at one moment.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// The most links on the way of one path. Linux has the same limit.
const LINKS_MAX: usize = 40;

/// Tells a file from all others, also from one that takes its name later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Identity {
    pub(crate) device: u64,
    pub(crate) inode: u64,
}

/// The file or directory that a path leads to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Target {
    /// The path as it was named.
    pub(crate) named: PathBuf,
    /// The path without links.
    pub(crate) real: PathBuf,
    pub(crate) identity: Identity,
    pub(crate) is_directory: bool,
}

/// The links that a path leads through.
#[derive(Clone, Default, Debug)]
pub(crate) struct Way {
    pub(crate) links: Vec<Link>,
    /// The path without links. There need not be a file.
    pub(crate) end: PathBuf,
}

/// A symbolic link.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Link {
    pub(crate) path: PathBuf,
    pub(crate) text: PathBuf,
}

impl Identity {
    pub(crate) fn of(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

impl Target {
    /// What a path leads to now.
    pub(crate) fn find(path: &Path) -> io::Result<Self> {
        Self::of(&open(path)?, path)
    }

    /// A file that was opened by the path `named`. The file may have been moved since.
    pub(crate) fn of(file: &File, named: &Path) -> io::Result<Self> {
        // The kernel says where the open file is. So `real` and `identity` belong to the same file, even if
        // a link changes meanwhile.
        let real = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
            .or_else(|_no_proc| fs::canonicalize(named))?;
        if real.as_os_str().as_encoded_bytes().ends_with(b" (deleted)") {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Self::new(named.to_owned(), real, &file.metadata()?))
    }

    /// An entry of a directory whose path has no links. `None` if the entry is gone.
    pub(crate) fn entry(path: PathBuf) -> Option<Self> {
        let metadata = fs::symlink_metadata(&path).ok()?;
        Some(Self::new(path.clone(), path, &metadata))
    }

    fn new(named: PathBuf, real: PathBuf, metadata: &Metadata) -> Self {
        Self { named, real, identity: Identity::of(metadata), is_directory: metadata.is_dir() }
    }
}

/// Opens a file or directory only to refer to it. This needs no permission to read it.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?.into())
}

impl Way {
    /// The way of a path on the host.
    pub(crate) fn on_host(path: &Path) -> Self {
        let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        Self::follow(&absolute, &|path| fs::read_link(path).ok())
    }

    /// The way of an absolute path. `read_link` returns the text of a link, and `None` for anything else.
    pub(crate) fn follow(path: &Path, read_link: &dyn Fn(&Path) -> Option<PathBuf>) -> Self {
        let mut way = Self::default();
        way.go_on(path, read_link);
        way
    }

    fn go_on(&mut self, path: &Path, read_link: &dyn Fn(&Path) -> Option<PathBuf>) {
        for component in path.components() {
            match component {
                Component::RootDir => self.end = "/".into(),
                Component::ParentDir => _ = self.end.pop(),
                Component::CurDir | Component::Prefix(_) => {}
                Component::Normal(name) => {
                    self.end.push(name);
                    if self.links.len() < LINKS_MAX
                        && let Some(text) = read_link(&self.end)
                    {
                        self.links.push(Link { path: self.end.clone(), text: text.clone() });
                        self.end.pop();
                        self.go_on(&text, read_link);
                    }
                }
            }
        }
    }

    /// The paths at which a change makes the way lead to something else.
    pub(crate) fn stations(&self) -> impl Iterator<Item = &Path> {
        self.links.iter().map(|link| link.path.as_path()).chain([self.end.as_path()])
    }
}
