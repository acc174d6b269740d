//! The blocks of C and C++ in the manual.
//!
//! Each block is a whole file, and compiles without a warning. If its first line is a comment with the name
//! of a file of `halfmoon new`, such as `// app.cpp`, it replaces that file. Its page's project then has to
//! link, and to pass its test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{STRICT, c_library, has_programs, in_tree, succeed};
use crate::support::Scratch;

/// For each language, the name of its blocks and files, its compiler, and its standard.
const LANGUAGES: [[&str; 3]; 2] = [["c", "cc", "-std=c11"], ["cpp", "c++", "-std=c++17"]];

fn pages_below(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let all = paths.flat_map(|path| if path.is_dir() { pages_below(&path) } else { vec![path] });
    all.filter(|path| path.extension() == Some("md".as_ref())).collect()
}

/// The blocks of a language, each with the number of its first line.
pub(super) fn blocks(page: &str, language: &str) -> Vec<(usize, String)> {
    let (mut lines, mut blocks) = ((2..).zip(page.lines()), Vec::new());
    while let Some((first, _)) =
        lines.find(|(_, line)| line.trim().strip_prefix("```") == Some(language))
    {
        let code = lines.by_ref().map(|(_, line)| line).take_while(|line| line.trim() != "```");
        blocks.push((first, code.flat_map(|line| [line, "\n"]).collect()));
    }
    blocks
}

/// Checks the blocks that a page has in one language. Returns whether they make a project.
fn check(page: &Path, [language, compiler, standard]: [&str; 3]) -> bool {
    let blocks = blocks(&fs::read_to_string(page).unwrap(), language);
    if blocks.is_empty() {
        return false;
    }

    let (scratch, template) = (Scratch::new(), in_tree("ffi/c/template"));
    let compile = || {
        let mut command = Command::new(compiler);
        command.args(STRICT).args([standard, "-Wno-unused-function", "-I"]).arg(&template);
        command
            .arg("-I")
            .arg(in_tree("ffi/c/include"))
            .arg("-I")
            .arg(in_tree("ffi/client/include"));
        command
    };
    let names = ["app", "test"].map(|stem| format!("{stem}.{language}"));
    let mut files = names.clone().map(|name| template.join(name));
    for (first, code) in blocks {
        let named = code.lines().next().unwrap_or_default().trim_matches(['/', '*', ' ']);
        let source = scratch.path(&format!("{first}.{language}"));
        fs::write(&source, format!("#line {first} {page:?}\n{code}")).unwrap();
        match names.iter().position(|name| name == named) {
            Some(index) => files[index] = source,
            None => succeed(compile().arg("-fsyntax-only").arg(source)),
        }
    }
    if files.iter().all(|file| file.starts_with(&template)) {
        return false;
    }

    // A page with only an app of its own may have other functions than the template's test calls.
    let has_test = !files[1].starts_with(&template) || page.ends_with("docs/c.md");
    let test = scratch.path("test");
    succeed(
        compile()
            .args(files)
            .arg(c_library())
            .args(["-s", "-lm", "-lpthread", "-ldl", "-o"])
            .arg(&test),
    );
    if has_test {
        succeed(&mut Command::new(test));
    }
    true
}

#[test]
fn each_block_compiles_and_each_project_passes_its_test() {
    if !has_programs("the manual's C and C++", &["cc", "c++"]) {
        return;
    }
    for page in pages_below(&in_tree("docs")).into_iter().chain([in_tree("README.md")]) {
        let are_projects = LANGUAGES.map(|language| check(&page, language));
        assert!(!page.ends_with("docs/c.md") || are_projects == [true; 2], "{are_projects:?}");
    }
}
