//! Checks that the documents and the C header agree with the source tree.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use super::packages::{members, relative};
use super::{TextFile, Violation};

/// The commands that the README has to show, exactly as they are typed.
const README_COMMANDS: &[&str] = &["cargo run --release -- demo", "cargo xtask test"];

/// The page that lists all dependencies.
const DEPENDENCIES: &str = "docs/design/dependencies.md";

/// The page that links to all pages below `docs`. The site takes its navigation from it.
const INDEX: &str = "docs/README.md";

/// The file whose doctests compile the examples of the pages.
const DOCTESTS: &str = "ffi/sdk/src/lib.rs";
/// The same for the examples that use other packages than the SDK.
const OTHER_DOCTESTS: [(&str, &str); 2] = [
    ("halfmoon_api::", "engine/api/src/lib.rs"),
    ("halfmoon_postgres::", "ffi/postgres/src/lib.rs"),
];

const HEADER: &str = "ffi/c/include/halfmoon.h";

pub(super) fn check(metadata: &Value, files: &[TextFile]) -> anyhow::Result<Vec<Violation>> {
    let find = |path: &str| files.iter().find(|file| file.path == path);
    let mut violations = Vec::new();
    if let Some(architecture) = find("ARCHITECTURE.md") {
        for package in members(metadata)? {
            let name = package["name"].as_str().unwrap_or_default();
            if !architecture.text.contains(&format!("`{name}`")) {
                let message = format!("package `{name}` is not in it");
                violations.push(Violation::new(&architecture.path, 0, message));
            }
        }
    }

    if let Some(readme) = find("README.md") {
        for command in README_COMMANDS.iter().filter(|command| !readme.text.contains(**command)) {
            violations.push(Violation::new("README.md", 0, format!("`{command}` is missing")));
        }
    }

    if let Some(page) = find(DEPENDENCIES) {
        violations.extend(check_dependencies(metadata, page)?);
    }

    violations.extend(check_index(find(INDEX).map_or("", |index| &index.text), files));

    for file in files.iter().filter(|file| file.path.ends_with(".md")) {
        violations.extend(check_links(file));
        violations.extend(check_table_rows(file));
        violations.extend(check_source_paths(file));
        let other = OTHER_DOCTESTS.iter().find(|(package, _)| file.text.contains(package));
        let doctests = other.map_or(DOCTESTS, |(_, doctests)| doctests);
        violations.extend(find(doctests).and_then(|doctests| check_examples(file, doctests)));
    }

    for package in members(metadata)? {
        let manifest = relative(package["manifest_path"].as_str().unwrap_or_default());
        violations.extend(check_modules(&manifest, package, files));
    }

    if let Some(header) = find(HEADER) {
        violations.extend(check_header(header, files));
    }
    Ok(violations)
}

/// Finds dependencies that the page does not list, and listed ones that no package uses.
fn check_dependencies(metadata: &Value, page: &TextFile) -> anyhow::Result<Vec<Violation>> {
    let own_packages: BTreeSet<&str> =
        members(metadata)?.filter_map(|p| p["name"].as_str()).collect();

    let used: BTreeSet<&str> = members(metadata)?
        .flat_map(|package| package["dependencies"].as_array().into_iter().flatten())
        .filter_map(|dependency| dependency["name"].as_str())
        .filter(|name| !own_packages.contains(name))
        .collect();

    let listed: BTreeSet<&str> = page
        .text
        .lines()
        .filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0))
        .collect();

    let missing = used.difference(&listed).map(|name| format!("dependency `{name}` is not in it"));
    let unused = listed.difference(&used).map(|name| format!("no package depends on `{name}`"));
    Ok(missing.chain(unused).map(|message| Violation::new(DEPENDENCIES, 0, message)).collect())
}

/// Finds pages to which the index has no link. A link to a section does not count.
fn check_index(index: &str, files: &[TextFile]) -> Vec<Violation> {
    let pages = files.iter().filter(|file| file.path.ends_with(".md") && file.path != INDEX);
    pages
        .filter_map(|page| page.path.strip_prefix("docs/"))
        .filter(|page| !index.contains(&format!("]({page})")))
        .map(|page| Violation::new(INDEX, 0, format!("the page {page} is not in it")))
        .collect()
}

/// The lines outside of blocks of code, with their indexes.
fn lines_of_prose(file: &TextFile) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    file.text.lines().map(str::trim).enumerate().filter(move |(_, line)| {
        is_code ^= line.starts_with("```");
        !is_code
    })
}

/// Finds links to files that do not exist.
fn check_links(file: &TextFile) -> Vec<Violation> {
    let folder = Path::new(&file.path).parent().unwrap_or(Path::new(""));
    let mut violations = Vec::new();
    for (index, line) in lines_of_prose(file) {
        for part in line.split("](").skip(1) {
            let target = part.split([')', '#']).next().unwrap_or_default();
            let is_url = target.contains("://") || target.starts_with("mailto:");
            if !target.is_empty() && !is_url && !folder.join(target).exists() {
                let message = format!("links to {target}, which is not there");
                violations.push(Violation::new(&file.path, index + 1, message));
            }
        }
    }
    violations
}

/// Finds lines that end like a row of a table, but do not begin like one. Blocks of code are exempt.
fn check_table_rows(file: &TextFile) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (index, line) in lines_of_prose(file) {
        if line.ends_with('|') && !line.starts_with('|') {
            let message = "ends with `|` like a row of a table, but does not begin with one";
            violations.push(Violation::new(&file.path, index + 1, message));
        }
    }
    violations
}

/// Finds Rust files that a document names and that do not exist.
fn check_source_paths(file: &TextFile) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (index, line) in file.text.lines().enumerate() {
        for name in line.split('`').skip(1).step_by(2) {
            let is_path = name.contains('/') && name.ends_with(".rs");
            if is_path && !Path::new(name).exists() {
                let message = format!("names {name}, which is not there");
                violations.push(Violation::new(&file.path, index + 1, message));
            }
        }
    }
    violations
}

/// Finds an example in Rust that no doctest compiles.
fn check_examples(page: &TextFile, doctests: &TextFile) -> Option<Violation> {
    let index = page.text.lines().position(|line| line.trim_start().starts_with("```rust"))?;
    let is_compiled = doctests.text.contains(&format!("../{}\")]", page.path));
    let message = format!("has an example in Rust; make the page a doctest in {}", doctests.path);
    (!is_compiled).then(|| Violation::new(&page.path, index + 1, message))
}

/// Finds Rust files below `src/` that no file declares as a module.
fn check_modules(manifest: &str, package: &Value, files: &[TextFile]) -> Vec<Violation> {
    let folder = format!("{}src/", manifest.strip_suffix("Cargo.toml").unwrap_or(manifest));
    let roots: Vec<String> = package["targets"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|target| relative(target["src_path"].as_str().unwrap_or_default()))
        .collect();

    let sources: Vec<&TextFile> = files
        .iter()
        .filter(|file| file.path.starts_with(&folder) && file.path.ends_with(".rs"))
        .collect();

    let is_declared = |name: &str| {
        let end = format!("mod {name};");
        sources.iter().any(|file| file.text.lines().any(|line| line.trim_end().ends_with(&end)))
    };

    sources
        .iter()
        .filter(|file| !roots.contains(&file.path))
        .filter(|file| {
            let stem = Path::new(&file.path).file_stem().unwrap_or_default();
            !is_declared(&stem.to_string_lossy())
        })
        .map(|file| Violation::new(&file.path, 0, "no module: no `mod` line names this file"))
        .collect()
}

/// Compares the functions in the C header with the exported ones.
fn check_header(header: &TextFile, files: &[TextFile]) -> Vec<Violation> {
    let sources = files
        .iter()
        .filter(|file| file.path.starts_with("ffi/c/src/") && file.path.ends_with(".rs"));
    let exported: Vec<String> = sources.flat_map(|file| exported_functions(&file.text)).collect();

    let missing = exported
        .iter()
        .filter(|name| !header.text.contains(&format!("{name}(")))
        .map(|name| Violation::new(HEADER, 0, format!("{name} is exported and not in it")));

    let not_exported = declared_functions(&header.text)
        .into_iter()
        .filter(|(_, name)| !exported.contains(name))
        .map(|(line, name)| Violation::new(HEADER, line, format!("{name} is not exported")));
    missing.chain(not_exported).collect()
}

/// Names of the functions that a Rust file exports.
fn exported_functions(source: &str) -> Vec<String> {
    let mut names = Vec::new();
    for part in source.split("#[unsafe(no_mangle)]").skip(1) {
        let name = part.split_once("fn ").map_or("", |(_, rest)| rest);
        let name = name.split(['(', '<']).next().unwrap_or_default();
        names.push(name.trim().to_owned());
    }
    names
}

/// The functions `hm_…` and `halfmoon_…` that a header declares, with their lines.
fn declared_functions(header: &str) -> Vec<(usize, String)> {
    let mut names = Vec::new();
    for (index, line) in header.lines().enumerate() {
        let code = line.trim_start();
        if code.starts_with(['*', '/', '#']) {
            continue;
        }
        let Some((before, _)) = code.split_once('(') else { continue };
        let name = before.rsplit([' ', '*']).next().unwrap_or_default();
        if name.starts_with("hm_") || name.starts_with("halfmoon_") {
            names.push((index + 1, name.to_owned()));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_and_the_exports_are_compared_both_ways() {
        let header = "/* hm_old( */\nint hm_read(hm_context *context);\nvoid *hm_gone(void);\n";
        let source = "#[unsafe(no_mangle)]\npub extern \"C\" fn hm_read(a: u8) {}\n\
                      #[unsafe(no_mangle)]\npub unsafe extern \"C\" fn hm_write() {}\n";
        assert_eq!(exported_functions(source), ["hm_read", "hm_write"]);
        let file = |path: &str, text: &str| TextFile { path: path.into(), text: text.into() };
        let violations = check_header(&file(HEADER, header), &[file("ffi/c/src/lib.rs", source)]);
        let messages: Vec<_> = violations.iter().map(|violation| &*violation.message).collect();
        assert_eq!(messages, ["hm_write is exported and not in it", "hm_gone is not exported"]);
    }

    #[test]
    fn a_line_that_ends_like_a_row_of_a_table_has_to_begin_like_one() {
        let lines = |text: &str| -> Vec<usize> {
            let file = TextFile { path: "a.md".into(), text: text.into() };
            check_table_rows(&file).iter().map(|violation| violation.line).collect()
        };
        assert_eq!(lines("| a | b |\n|---|---|\n\nText. The end of a row |\n"), [4]);
        assert_eq!(lines("1. A list\n\n   | a | b |\n   c | d |\n"), [4]);
        assert_eq!(lines("```text\nsize | kind |\n```\ntext |\n"), [4]);
    }

    #[test]
    fn each_page_has_to_be_in_the_index() {
        let paths = [INDEX, "docs/a.md", "docs/design/a.md", "docs/b.md", "docs/c.svg", "d.md"];
        let files = paths.map(|path| TextFile { path: path.into(), text: String::new() });
        let violations = check_index("[A](a.md), [a part of B](b.md#part)", &files);
        let messages: Vec<_> = violations.iter().map(|violation| &*violation.message).collect();
        assert_eq!(messages, ["the page design/a.md is not in it", "the page b.md is not in it"]);
    }

    #[test]
    fn a_page_with_an_example_in_rust_has_to_be_a_doctest() {
        let file = |path: &str, text: &str| TextFile { path: path.into(), text: text.into() };
        let doctests = file(DOCTESTS, "#[doc = include_str!(\"../../../docs/a.md\")]");
        let line = |path, text| Some(check_examples(&file(path, text), &doctests)?.line);
        assert_eq!(line("docs/a.md", "text\n```rust\n"), None);
        assert_eq!(line("docs/b.md", "text\n```sh\n"), None);
        assert_eq!(line("docs/b.md", "text\n```rust,no_run\n"), Some(2));
    }
}
