//! `halfmoon new`: makes a project with a function, a test and a README.

mod c;
mod sdk;

use std::fs;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};

use crate::cli::New;
use crate::commands::print;

/// The program. As an example of the SDK, it is built and tested with it.
const MAIN: &str = include_str!("../../ffi/sdk/examples/start.rs");
/// The same in Python, and its test. They are linted and tested with the Python SDK.
const PYTHON_APP: &str = include_str!("../../ffi/python/template/app.py");
const PYTHON_TEST: &str = include_str!("../../ffi/python/template/test_app.py");
/// Cargo gives no binary one of these names, and `halfmoon` is that of the SDK.
const TAKEN_NAMES: [&str; 5] = ["build", "deps", "examples", "incremental", "halfmoon"];

pub(crate) fn run(options: &New) -> anyhow::Result<ExitCode> {
    let directory = &options.directory;
    let name = directory.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_name = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter));
    ensure!(
        is_name,
        "{name:?} is no name for a program: begin with a letter, and use letters, digits, - and _"
    );
    ensure!(!TAKEN_NAMES.contains(&name), "a program cannot have the name {name}");

    let files = match options {
        New { python: true, .. } => in_python(name),
        New { c: true, .. } => c::project(name, &c::C)?,
        New { cpp: true, .. } => c::project(name, &c::CPP)?,
        _ => in_rust(name, options)?,
    };
    let is_empty = fs::read_dir(directory).map_or(true, |mut entries| entries.next().is_none());
    ensure!(is_empty, "{} has files already", directory.display());
    for (file, text) in files {
        let file = directory.join(file);
        fs::create_dir_all(file.parent().unwrap_or(directory))
            .with_context(|| format!("cannot make {}", directory.display()))?;
        fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
    }

    print(&format!("made {}; its README.md says how to go on", directory.display()));
    Ok(ExitCode::SUCCESS)
}

/// The files of a project, each with its path.
type Files = Vec<(String, String)>;

fn files<const N: usize>(files: [(&str, String); N]) -> Files {
    files.map(|(path, text)| (path.to_owned(), text)).into()
}

fn in_rust(name: &str, options: &New) -> anyhow::Result<Files> {
    let workspace = sdk::workspace_of(&options.directory);
    let sdk = sdk::source(options.sdk.as_deref(), &options.directory, workspace.as_deref())?;
    let alone = workspace.is_none().then(own_workspace).unwrap_or_default();
    let own = files([
        ("Cargo.toml", manifest(name, &sdk.dependency) + &alone),
        ("README.md", readme(name) + &sdk.copy.as_deref().map(about_copy).unwrap_or_default()),
        (".gitignore", "/target\n".to_owned()),
        ("src/main.rs", MAIN.to_owned()),
    ]);
    Ok([own, sdk.files].concat())
}

fn in_python(name: &str) -> Files {
    let project = format!(
        r#"[project]
name = "{name}"
version = "0.1.0"
requires-python = ">=3.11"

[tool.halfmoon]
app = "app"
"#
    );
    let readme = format!(
        r#"# {name}

Functions for Halfmoon. They are in `app.py`, and their dependencies in `requirements.txt`.

```sh
pip install pytest; pytest         # run them in memory
halfmoon dev .                     # start a cluster on this machine, and deploy each saved change
halfmoon invoke count '{{"page": "home"}}'    # in another terminal
```

For another cluster, run `halfmoon deploy .`.

`help(halfmoon.Ctx)` describes what a function can do.
"#
    );
    files([
        ("pyproject.toml", project),
        ("requirements.txt", "# One package on each line, such as numpy==2.3.0\n".to_owned()),
        ("README.md", readme),
        (".gitignore", "__pycache__/\n/.venv\n/.env\n".to_owned()),
        ("app.py", PYTHON_APP.to_owned()),
        ("test_app.py", PYTHON_TEST.to_owned()),
    ])
}

fn manifest(name: &str, sdk: &str) -> String {
    format!(
        r#"[package]
name = "{name}"
version = "0.1.0"
edition = "2024"

[dependencies]
halfmoon = {{ {sdk} }}
serde = {{ version = "1", features = ["derive"] }}

[dev-dependencies]
halfmoon = {{ {sdk}, features = ["testing"] }}
"#
    )
}

fn own_workspace() -> String {
    format!(
        r#"
# Remove this table to make the project a member of the workspace around it.
[workspace]
exclude = ["{}"]
"#,
        sdk::COPY
    )
}

fn about_copy(folder: &str) -> String {
    format!(
        "
`{folder}` is a copy of the SDK. Commit it, so that others can build the project. To upgrade, replace
it with the folder that a later `halfmoon new` makes.
"
    )
}

fn readme(name: &str) -> String {
    format!(
        r#"# {name}

Functions for Halfmoon. They are in `src/main.rs`.

```sh
cargo test                         # run them in memory
halfmoon dev .                     # start a cluster on this machine, and deploy each saved change
halfmoon invoke count '{{"page": "home"}}'    # in another terminal
```

For another cluster, run `cargo build --release` and `halfmoon deploy target/release/{name}`.

`cargo doc -p halfmoon --open` describes what a function can do.
"#
    )
}
