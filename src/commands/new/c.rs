//! A new project in C or C++, for CMake.

use anyhow::ensure;

use super::{Files, about_copy, files, sdk};

/// The files of the template, each with its name.
macro_rules! template {
    ($($name:literal),+) => {
        [$(($name, include_str!(concat!("../../../ffi/c/template/", $name)))),+]
    };
}

/// CMake has targets with these names.
const TAKEN_NAMES: [&str; 9] =
    ["all", "clean", "depend", "help", "install", "package", "preinstall", "test", "Makefile"];

pub(super) struct Language {
    /// The name that CMake has for it, and the year of its standard.
    name: &'static str,
    standard: &'static str,
    extension: &'static str,
    header: &'static str,
    sources: [(&'static str, &'static str); 4],
}

pub(super) const C: Language = Language {
    name: "C",
    standard: "11",
    extension: "c",
    header: "halfmoon.h",
    sources: template!("app.h", "app.c", "main.c", "test.c"),
};

pub(super) const CPP: Language = Language {
    name: "CXX",
    standard: "17",
    extension: "cpp",
    header: "halfmoon.hpp",
    sources: template!("app.hpp", "app.cpp", "main.cpp", "test.cpp"),
};

pub(super) fn project(name: &str, language: &Language) -> anyhow::Result<Files> {
    ensure!(!TAKEN_NAMES.contains(&name), "with CMake, a program cannot have the name {name}");
    let [(lists, text)] = template!("CMakeLists.txt");
    let words = [
        ("@LANGUAGE@", language.name),
        ("@STANDARD@", language.standard),
        ("@END@", language.extension),
        ("@VERSION@", env!("CARGO_PKG_VERSION")),
        ("@NAME@", name),
    ];
    let text = words.iter().fold(text.to_owned(), |text, (mark, word)| text.replace(mark, word));

    let own = files([
        (lists, text),
        ("README.md", readme(name, language) + &about_copy(sdk::COPY)),
        (".gitignore", "/build*/\n".to_owned()),
    ]);
    let sources = files(language.sources.map(|(name, text)| (name, text.to_owned())));
    Ok([own, sources, sdk::copy_for_c()?].concat())
}

fn readme(name: &str, Language { extension, header, .. }: &Language) -> String {
    let copy = sdk::COPY;
    format!(
        r"# {name}

Functions for Halfmoon. They are in `app.{extension}`.

```sh
cmake -B build && cmake --build build
ctest --test-dir build --output-on-failure    # run them in memory
halfmoon dev .                     # start a cluster on this machine, and deploy each saved change
halfmoon invoke count home         # in another terminal
```

The build uses the package `halfmoon-dev` if that is installed. Otherwise it needs cargo.

For another cluster, run `halfmoon deploy build/{name}`.

`{copy}/ffi/c/include/{header}` describes what a function can do.
"
    )
}
