//! The user's Python: it packs bundles for `halfmoon deploy`, and runs them in `halfmoon dev`.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

/// Runs the SDK's module for bundles, or says why there is none. Any version of Python parses this.
const PACK: &str = r#"
import sys
sys.path[:] = [path for path in sys.path if path]
try:
    from halfmoon.bundle import main
except (ImportError, SyntaxError) as error:
    sys.exit("%s cannot import the SDK (%s); install halfmoon with pip, in Python 3.11 or later"
        % (sys.executable, error))
main()
"#;

/// Whether a path that is deployed is a file or a project in Python.
pub(crate) fn is_source(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("py"))
        || is_project(path)
}

/// A native project may have a `pyproject.toml` for its tools. One in Python names its app there.
fn is_project(path: &Path) -> bool {
    let file = path.join("pyproject.toml");
    let is_native = ["CMakeLists.txt", "Cargo.toml"].iter().any(|name| path.join(name).exists());
    let lacks_app = || {
        let settings = std::fs::read_to_string(&file).ok()?;
        let settings: toml::Table = settings.trim_start_matches('\u{feff}').parse().ok()?;
        Some(settings.get("tool").and_then(|tools| tools.get("halfmoon")).is_none())
    };
    file.exists() && !(is_native && lacks_app() == Some(true))
}

/// The interpreter of the virtual environment in which this command is installed, or else that of `PATH`.
fn active() -> PathBuf {
    let own = std::env::current_exe().ok();
    let environment = own.as_deref().and_then(|own| own.ancestors().nth(2));
    match environment.filter(|environment| environment.join("pyvenv.cfg").exists()) {
        Some(environment) => environment.join("bin/python"),
        None => "python3".into(),
    }
}

/// The installed interpreter behind this one, or behind the active one. That may be a script of pyenv or a
/// copy in a virtual environment. `None` if there is no Python.
pub(crate) fn runtime_of(python: Option<&Path>) -> Option<PathBuf> {
    let script = "import sys; sys.stdout.write('%s/bin/python3.%d' % (sys.base_prefix, sys.version_info[1]))";
    let python = python.map_or_else(active, Path::to_owned);
    let output = Command::new(python).args(["-I", "-c", script]).output().ok()?;
    let path = PathBuf::from(OsString::from_vec(output.stdout));
    // The setting separates paths by commas.
    (path.is_absolute() && path.exists() && !path.to_str()?.contains(',')).then_some(path)
}

/// Packs a file or a project with its dependencies. Python prints why that fails.
pub(crate) fn pack(source: &Path, python: Option<&Path>) -> anyhow::Result<Vec<u8>> {
    run_packer(source, &python.map_or_else(active, Path::to_owned), &[])
}

/// Packs with the active interpreter, and adds the paths that decide the bundle to `inputs`.
pub(crate) fn pack_and_name_inputs(
    source: &Path,
    inputs: &mut BTreeSet<PathBuf>,
) -> anyhow::Result<Vec<u8>> {
    let list = tempfile::NamedTempFile::new().context("cannot make a temporary file")?;
    let bundle = run_packer(source, &active(), &["--inputs".as_ref(), list.path().as_ref()]);
    let list = std::fs::read(&list).context("cannot read a temporary file")?;
    let paths = list.split(|byte| *byte == 0).filter(|path| !path.is_empty());
    inputs.extend(paths.map(|path| PathBuf::from(OsStr::from_bytes(path))));
    bundle
}

fn run_packer(source: &Path, python: &Path, options: &[&OsStr]) -> anyhow::Result<Vec<u8>> {
    let mut command = Command::new(python);
    command
        .args(["-c", PACK])
        .args(options)
        .arg("--")
        .arg(source)
        .arg("-")
        .stderr(Stdio::inherit());
    let output = command.output().with_context(|| format!("cannot run {}", python.display()))?;
    ensure!(output.status.success(), "{} is not deployed", source.display());
    Ok(output.stdout)
}
