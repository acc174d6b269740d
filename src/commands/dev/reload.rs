//! Deploys a program, and deploys it again whenever its files change.

use std::convert::Infallible;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use halfmoon_api::Request;
use halfmoon_api::functions::DeployQuery;
use halfmoon_cluster::output::complain;

use super::watch::{Before, Inputs};
use super::{cargo, cmake};
use crate::cli::Target;
use crate::client::Session;
use crate::commands::{deploy, print, python};

/// What is deployed.
pub(super) struct Program {
    path: PathBuf,
    kind: Kind,
    /// The variables of its workers, each as `NAME=VALUE`.
    env: Vec<String>,
}

enum Kind {
    /// A file or a project in Python.
    Python,
    /// A directory with `Cargo.toml`.
    Rust,
    /// A directory with `CMakeLists.txt`.
    CMake,
    /// An executable or a bundle, which somebody else builds.
    Built,
}

impl Program {
    /// `state` is the data directory of the cluster.
    pub(super) fn find(path: &Path, env: &[String], state: &Path) -> anyhow::Result<Self> {
        let file = path.metadata().with_context(|| format!("cannot read {}", path.display()))?;
        let kind = if python::is_source(path) {
            // Engines unpack bundles there. Each bundle would have all earlier ones, and cause the next.
            ensure!(
                !is_packed_with(path, state)?,
                "the data directory {} is in the project, and would be packed with it; choose one \
                 outside, or a hidden one such as .halfmoon",
                state.display()
            );
            Kind::Python
        } else if path.join("Cargo.toml").exists() {
            Kind::Rust
        } else if path.join(cmake::LISTS).exists() {
            Kind::CMake
        } else {
            let ends = ["c", "cc", "cpp", "rs", "toml", "txt"];
            let is_part = ends.iter().any(|end| path.extension() == Some(end.as_ref()));
            ensure!(
                file.is_file() && !is_part,
                "{} is no program; name a file of Python, a directory with pyproject.toml, Cargo.toml or \
                 CMakeLists.txt, or an executable",
                path.display()
            );
            Kind::Built
        };
        Ok(Self { path: path.to_owned(), kind, env: env.to_vec() })
    }

    /// Goes on until the process ends. If a version cannot be deployed, the earlier one stays.
    pub(super) fn keep_deployed(&self, target: &Target) -> Infallible {
        let (mut inputs, mut deployed) = (Inputs::from([self.path.clone()]), None);
        loop {
            let (before, mut found) = (Before::build(&inputs), Inputs::new());
            let built = self.build(&mut found);
            found.insert(self.path.clone());
            // A build that fails may not have come to all of its files.
            if built.is_ok() {
                inputs.clear();
            }
            inputs.append(&mut found);
            let after = before.end(&inputs);

            let outcome = built.and_then(|binary| {
                if deployed.as_ref() != Some(&binary) {
                    self.deploy(target, binary.clone())?;
                }
                Ok(binary)
            });
            deployed = outcome.inspect_err(complain).ok();
            after.wait_for_change();
        }
    }

    fn build(&self, inputs: &mut Inputs) -> anyhow::Result<Vec<u8>> {
        match self.kind {
            Kind::Python => python::pack_and_name_inputs(&self.path, inputs),
            Kind::Rust => cargo::build(&self.path, inputs),
            Kind::CMake => cmake::build(&self.path, inputs),
            Kind::Built => std::fs::read(&self.path)
                .with_context(|| format!("cannot read {}", self.path.display())),
        }
    }

    /// Makes the cluster's program what the files and the options say now.
    fn deploy(&self, target: &Target, binary: Vec<u8>) -> anyhow::Result<()> {
        let query =
            DeployQuery { prune: true, replace: true, forget_env: true, ..Default::default() };
        let request = Request::deploy(binary, &query).program(&deploy::program_name(&self.path));
        let request = self.env.iter().map(String::as_str).fold(request, Request::env);

        let mut session = Session::open(target)?;
        let deployment = session.send_until_answered(&request).map_err(|error| {
            let is_unknown =
                matches!(error.downcast_ref(), Some(halfmoon_api::Error::Unknown { .. }));
            let verdict = if is_unknown { "may not be deployed" } else { "is not deployed" };
            error.context(format!("{} {verdict}", self.path.display()))
        })?;
        print(&deploy::describe(&deployment).join("\n"));
        Ok(())
    }
}

/// Whether a directory, which may not exist yet, is in a project and not hidden.
fn is_packed_with(project: &Path, directory: &Path) -> std::io::Result<bool> {
    let directory = directory.canonicalize().or_else(|_| std::path::absolute(directory))?;
    let Ok(below) = directory.strip_prefix(project.canonicalize()?) else { return Ok(false) };
    Ok(!below.iter().any(|part| part.as_encoded_bytes().starts_with(b".")))
}
