//! Takes the place of pkg-config in the build of `rdma-sys`, so that a build needs no headers, and links no
//! library. The program loads libibverbs while it runs.

#![forbid(unsafe_code)]

use std::path::PathBuf;

/// A search for a library.
#[derive(Default)]
pub struct Config;

/// What a search has found.
#[derive(Default)]
pub struct Library {
    pub version: String,
    pub include_paths: Vec<PathBuf>,
}

impl Config {
    pub fn new() -> Self {
        Self
    }

    pub fn atleast_version(self, _: &str) -> Self {
        self
    }

    pub fn statik(self, _: bool) -> Self {
        self
    }

    /// Finds only the libraries of `rdma-sys`. Any other crate needs the real pkg-config.
    pub fn probe(self, name: &str) -> Result<Library, String> {
        match name {
            "libibverbs" | "librdmacm" => Ok(Library::default()),
            _ => Err(format!("transport/rdma/pkg-config cannot look for {name}")),
        }
    }
}
