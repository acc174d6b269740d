//! `cargo xtask docs`: makes a site of the pages with Sphinx, and adds the reference of the Rust SDK.
//!
//! `xtask/site` has the settings of Sphinx, and the pages that only the site has.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::python;
use crate::run::{Tally, announce, cargo, must_run, root, succeeds, target};

const NAME: &str = "the pages of the site";

/// Makes the whole site. Returns whether that has worked.
pub(crate) fn command() -> anyhow::Result<bool> {
    if let Some(why) = python::why_unavailable() {
        anyhow::bail!(why);
    }
    make_pages()?;

    // With a folder of its own, the reference has no other package that was documented here.
    let mut rustdoc = cargo();
    rustdoc.args(["doc", "--package", "halfmoon", "--all-features", "--no-deps"]);
    if !succeeds(rustdoc.env("CARGO_TARGET_DIR", tools()))? {
        return Ok(false);
    }
    must_run(Command::new("cp").arg("-R").arg(tools().join("doc")).arg(site().join("rust")))?;

    println!("the site is {}", site().join("index.html").display());
    Ok(true)
}

/// Makes only the pages. That fails if a link leads to no page, or to no heading.
pub(crate) fn check() -> anyhow::Result<Tally> {
    Ok(match python::why_unavailable() {
        Some(why) => Tally::skip(NAME, why),
        None => Tally::judged(NAME, make_pages()),
    })
}

fn make_pages() -> anyhow::Result<()> {
    let environment = tools().join("venv");
    python::make_environment(&environment, &["xtask/site/requirements.txt"])?;
    // The folder may not exist yet.
    fs::remove_dir_all(site()).ok();

    let mut sphinx = Command::new(environment.join("bin/sphinx-build"));
    sphinx.args(["--quiet", "--fresh-env", "--fail-on-warning", "--conf-dir", "xtask/site"]);
    sphinx.arg("--doctree-dir").arg(tools().join("doctrees")).arg(root()).arg(site());
    announce(&sphinx);
    must_run(sphinx.current_dir(root()))
}

fn site() -> PathBuf {
    target().join("site")
}

/// The folder of the virtual environment and of the builds.
fn tools() -> PathBuf {
    target().join("site-tools")
}
