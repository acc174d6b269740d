//! Takes the place of bindgen in the build of `rdma-sys`, so that a build needs no libclang.
//!
//! It hands out `bindings.rs.in`. `cargo xtask bindings` makes that file, with the real bindgen and the
//! options of `rdma-sys`.

#![forbid(unsafe_code)]

use std::path::Path;
use std::{fs, io};

/// Accepts the options of `rdma-sys`. The bindings were made with them.
#[derive(Default)]
pub struct Builder;

macro_rules! options {
    ($($name:ident)*) => {
        $(pub fn $name<T>(self, _: T) -> Self { self })*
    };
}

impl Builder {
    options! {
        clang_args header allowlist_function allowlist_type blocklist_type opaque_type bitfield_enum
        constified_enum_module rustified_enum derive_copy derive_debug derive_default generate_comments
        prepend_enum_name rustfmt_bindings size_t_is_usize
    }

    pub fn disable_untagged_union(self) -> Self {
        self
    }

    pub fn generate(self) -> io::Result<Bindings> {
        Ok(Bindings)
    }
}

/// The types and functions of libibverbs and librdmacm.
pub struct Bindings;

impl Bindings {
    pub fn write_to_file(&self, path: impl AsRef<Path>) -> io::Result<()> {
        fs::write(path, include_str!("../bindings.rs.in"))
    }
}
