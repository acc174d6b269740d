//! Builds a project of CMake in its folder `build`, and finds the files that the build may read.

use std::fs;
use std::hash::{DefaultHasher, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::dependencies;
use super::watch::Inputs;

pub(super) const LISTS: &str = "CMakeLists.txt";
/// CMake describes the project below this folder of the build: see cmake-file-api(7).
const API: &str = ".cmake/api/v1";
const EXTENSIONS: [&str; 13] =
    ["c", "cc", "cmake", "cpp", "cxx", "h", "hh", "hpp", "hxx", "in", "inc", "inl", "ipp"];

/// The keys of CMake's descriptions that matter here.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Described {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    json_file: PathBuf,
    objects: Vec<Self>,
    configurations: Vec<Self>,
    projects: Vec<Self>,
    targets: Vec<Self>,
    compile_groups: Vec<Self>,
    artifacts: Vec<File>,
    sources: Vec<File>,
    includes: Vec<File>,
    inputs: Vec<File>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct File {
    path: PathBuf,
    is_generated: bool,
    is_system: bool,
    #[serde(rename = "isCMake")]
    is_of_cmake: bool,
}

/// What CMake says of a project.
struct Project {
    name: String,
    targets: Vec<Described>,
    /// The files that CMake itself has read.
    files: Vec<File>,
}

/// Returns the executable of the project. CMake and the compiler print why there is none. Also after an
/// error, `inputs` has the files in which it may be mended.
pub(super) fn build(project: &Path, inputs: &mut Inputs) -> anyhow::Result<Vec<u8>> {
    let build = project.join("build");
    add_sources(project, inputs);
    let query = build.join(API).join("query/client-halfmoon");
    fs::create_dir_all(&query)
        .and_then(|()| fs::write(query.join("codemodel-v2"), ""))
        .and_then(|()| fs::write(query.join("cmakeFiles-v1"), ""))
        .with_context(|| format!("cannot write to {}", build.display()))?;
    run(project, &["-S", ".", "-B", "build", "--log-level=NOTICE"])?;

    let Project { name, targets, files } =
        describe(&build).context("cannot read what CMake says of the project")?;
    let files = files.iter().filter(|it| !it.is_generated && !it.is_of_cmake);
    inputs.extend(
        files.map(|it| project.join(&it.path)).filter(|it| !dependencies::is_of_system(it)),
    );
    for target in &targets {
        let sources = target.sources.iter().filter(|source| !source.is_generated);
        let sources = sources.map(|source| project.join(&source.path));
        let includes = target.compile_groups.iter().flat_map(|group| &group.includes);
        let includes = includes.filter(|it| !it.is_system).map(|it| project.join(&it.path));
        for path in sources.chain(includes) {
            add_sources(&path, inputs);
            inputs.extend(path.is_file().then_some(path));
        }
    }

    let program = choose(project, &name, &targets)?;
    let jobs = std::thread::available_parallelism().map_or(1, usize::from).to_string();
    let built = run(project, &["--build", "build", "--parallel", &jobs, "--target", &program.name]);
    inputs.extend(dependencies::read_by_compiler(&build));
    built?;

    let executable = build.join(&program.artifacts.first().context("CMake names no file")?.path);
    let mut binary =
        fs::read(&executable).with_context(|| format!("cannot read {}", executable.display()))?;
    binary.extend(hashes_of_libraries(&build, &targets));
    Ok(binary)
}

/// A hash of each shared library that the project has built. Behind the executable, they make it a new
/// version when a library changes. Otherwise, workers with the old library and the new one would mix.
fn hashes_of_libraries(build: &Path, targets: &[Described]) -> Vec<u8> {
    let shared =
        targets.iter().filter(|it| ["SHARED_LIBRARY", "MODULE_LIBRARY"].contains(&&*it.kind));
    let libraries = shared.filter_map(|it| fs::read(build.join(&it.artifacts.first()?.path)).ok());
    let hash = |library: Vec<u8>| {
        let mut hasher = DefaultHasher::new();
        hasher.write(&library);
        hasher.finish().to_le_bytes()
    };
    libraries.flat_map(hash).collect()
}

/// Standard output is for what is deployed.
fn run(project: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    let mut cmake = Command::new("cmake");
    cmake.args(arguments).current_dir(project).stdin(Stdio::null()).stdout(std::io::stderr());
    let status = cmake.status().context("cannot run cmake")?;
    ensure!(status.success(), "{} is not deployed", project.display());
    Ok(())
}

fn describe(build: &Path) -> anyhow::Result<Project> {
    let reply = build.join(API).join("reply");
    let names = fs::read_dir(&reply)?.flatten().map(|entry| entry.file_name());
    let index = names.filter(|name| name.as_encoded_bytes().starts_with(b"index-")).max();
    let index: Described = read(&reply.join(index.context("there is no index")?))?;

    let answer_to = |query: &str| -> anyhow::Result<Described> {
        let found =
            index.objects.iter().find(|it| it.json_file.to_string_lossy().starts_with(query));
        read(&reply.join(&found.with_context(|| format!("there is no {query}"))?.json_file))
    };
    let (model, files) = (answer_to("codemodel-v2")?, answer_to("cmakeFiles-v1")?.inputs);
    let first = model.configurations.first().context("there is no configuration")?;
    let targets = first.targets.iter().map(|target| read(&reply.join(&target.json_file)));
    let name = first.projects.first().map(|project| project.name.clone()).unwrap_or_default();
    Ok(Project { name, targets: targets.collect::<anyhow::Result<_>>()?, files })
}

fn read<T: DeserializeOwned>(file: &Path) -> anyhow::Result<T> {
    Ok(serde_json::from_slice(&fs::read(file)?)?)
}

/// The only program, or the one that has the name of the project.
fn choose<'a>(
    project: &Path,
    name: &str,
    targets: &'a [Described],
) -> anyhow::Result<&'a Described> {
    let programs = Vec::from_iter(targets.iter().filter(|target| target.kind == "EXECUTABLE"));
    match (&programs[..], programs.iter().find(|program| program.name == name)) {
        ([program], _) | (_, Some(program)) => Ok(program),
        ([], None) => bail!("{} has no program; add one with add_executable", project.display()),
        (_, None) => bail!(
            "{} has the programs {}; give one of them the project's name, {name}, or name its file \
             and build it yourself",
            project.display(),
            Vec::from_iter(programs.iter().map(|program| &*program.name)).join(", ")
        ),
    }
}

/// Adds the sources below a directory, and the directories that have them. Links to directories are not
/// followed.
fn add_sources(directory: &Path, inputs: &mut Inputs) {
    // CMake and cargo mark their own directories with these files.
    if ["CMakeCache.txt", "CACHEDIR.TAG"].iter().any(|mark| directory.join(mark).exists()) {
        return;
    }
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_source = EXTENSIONS.iter().any(|end| path.extension() == Some(end.as_ref()));
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            add_sources(&path, inputs);
        } else if is_source || path.ends_with(LISTS) {
            inputs.extend([directory.to_owned(), path]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_only_program_is_chosen_or_that_with_the_name_of_the_project() {
        let chosen = |programs: &[&str]| {
            let target = |name: &str, kind: &str| Described {
                name: name.to_owned(),
                kind: kind.to_owned(),
                ..Described::default()
            };
            let programs = programs.iter().map(|name| target(name, "EXECUTABLE"));
            let targets = Vec::from_iter(programs.chain([target("book", "STATIC_LIBRARY")]));
            let chosen = choose(Path::new("."), "shop", &targets);
            chosen.map_or_else(|error| error.to_string(), |program| program.name.clone())
        };
        assert_eq!(chosen(&["desk"]), "desk");
        assert_eq!(chosen(&["shop_test", "shop"]), "shop");
        assert!(chosen(&["a", "b"]).contains("has the programs a, b"));
        assert!(chosen(&[]).contains("has no program"));
    }
}
