//! Lists the sources of the SDKs for Rust and C. The command carries them for `halfmoon new`.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The crates that users depend on, and those that these need.
const CRATES: [&str; 10] = [
    "ffi/c",
    "ffi/sdk",
    "ffi/postgres",
    "engine/api",
    "ffi/channel",
    "ffi/crash",
    "transport/api",
    "transport/postgres",
    "transport/tls",
    "transport/wire",
];
/// No build of a library reads these folders.
const LEFT_OUT: [&str; 6] = ["benches", "examples", "target", "template", "testdata", "tests"];
const EXTENSIONS: [&str; 7] = ["h", "hpp", "json", "rs", "sql", "toml", "txt"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut files = Vec::from(["Cargo.toml", "LICENSE-APACHE", "LICENSE-MIT"].map(PathBuf::from));
    for folder in CRATES {
        println!("cargo::rerun-if-changed={folder}/src");
        add_files(Path::new(folder), &mut files)?;
    }
    files.sort();

    let mut list = String::new();
    for file in files {
        writeln!(
            list,
            r#"({file:?}, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/", {file:?}))),"#
        )?;
    }
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("sdk_files.rs"), format!("&[{list}]"))?)
}

fn add_files(folder: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() && !LEFT_OUT.iter().any(|name| path.ends_with(name)) {
            add_files(&path, files)?;
        } else if path.is_file()
            && EXTENSIONS.iter().any(|end| path.extension() == Some(end.as_ref()))
        {
            files.push(path);
        }
    }
    Ok(())
}
