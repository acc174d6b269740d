//! `cargo xtask deb`: packages for Debian and Ubuntu, and an archive for other systems.
//!
//! The package `halfmoon` has the program and what an operator needs, and `halfmoon-dev` has what functions
//! and clients in C and C++ need. The archive has all of it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use crate::run::{Tally, cargo, has, must_run, root, succeeds, target};
use crate::{git, notices, pgo};

/// Programs that are needed, and the packages that have them on Debian.
const PROGRAMS: &[(&str, &str)] = &[
    ("dpkg-deb", "dpkg"),
    ("install", "coreutils"),
    ("strip", "binutils"),
    ("objcopy", "binutils"),
    ("gzip", "gzip"),
    ("tar", "tar"),
];

/// The libraries of `halfmoon-dev`. Each has a package, a folder, and headers with this name.
const LIBRARIES: [[&str; 3]; 2] =
    [["halfmoon-c", "ffi/c", "halfmoon"], ["halfmoon-c-client", "ffi/client", "halfmoon_client"]];

/// The symbols of Rust's standard library that each of them exports. They are weak in that of the client, so
/// that one program can link both.
const IN_EACH_LIBRARY: [&str; 3] = ["rust_eh_personality", "*EMPTY_PANIC", "*ARGV_INIT_ARRAY"];

#[derive(clap::Args, Default)]
pub(crate) struct Arguments {
    /// The version of the packages [default: that of the program; before its release, with the time of the
    /// commit, or the present time if something is not committed]
    #[arg(long)]
    version: Option<String>,
    /// Build nothing, and make only the package `halfmoon`, with this program
    #[arg(long)]
    program: Option<PathBuf>,
    #[command(flatten)]
    training: pgo::Training,
}

/// Makes the packages, as one of many checks.
pub(crate) fn check() -> anyhow::Result<Tally> {
    Ok(Tally::of("deb", command(&Arguments::default())?))
}

/// Builds the programs and packs them. Prints the names of the packages.
pub(crate) fn command(arguments: &Arguments) -> anyhow::Result<bool> {
    if let Some((program, package)) = PROGRAMS.iter().find(|(program, _)| !has(program)) {
        anyhow::bail!("{program} is missing (package {package})");
    }

    let version = arguments.version.clone().map_or_else(version_of_source, Ok)?;
    let folder = target().join("deb");
    if let Some(program) = &arguments.program {
        let program = fs::canonicalize(program).with_context(|| program.display().to_string())?;
        println!("{}", Packages::new(&folder, version)?.pack_program(&program)?.display());
        return Ok(true);
    }

    let of_program = ["build", "--quiet", "--package=halfmoon-cli", crate::mongodb::FEATURE];
    let program = pgo::build(
        cargo().args(of_program),
        cargo().args(of_program),
        "dist",
        &arguments.training,
    )?;
    // Together, each library would get the features that the other one needs.
    for [package, ..] in LIBRARIES {
        if !succeeds(cargo().args(["build", "--profile=dist", "--quiet", "--package", package]))? {
            return Ok(false);
        }
    }

    let packages = Packages::new(&folder, version)?;
    let program = packages.pack_program(&program)?;
    let library = packages.pack_libraries(&target().join("dist"))?;
    let archive = packages.pack_archive()?;
    for file in [program, library, archive] {
        println!("{}", file.display());
    }
    Ok(true)
}

/// Makes packages of one version.
pub struct Packages {
    /// Where the packages go.
    folder: PathBuf,
    version: String,
}

impl Packages {
    /// Starts with an empty folder, because a playbook installs whichever package it finds there.
    pub fn new(folder: &Path, version: String) -> anyhow::Result<Self> {
        if folder.exists() {
            fs::remove_dir_all(folder)?;
        }
        fs::create_dir_all(folder)?;
        Ok(Self { folder: folder.to_owned(), version })
    }

    /// Packs the program, its units, man pages and completions.
    pub fn pack_program(&self, program: &Path) -> anyhow::Result<PathBuf> {
        let tree = self.folder.join("halfmoon");
        let installed = tree.join("usr/bin/halfmoon");
        install("755", program, &installed)?;
        must_run(Command::new("strip").arg("--strip-debug").arg(&installed))?;

        let source = root().join("deploy/package");
        let unit = tree.join("usr/lib/systemd/system/halfmoon@.service");
        install("644", &source.join("halfmoon@.service"), &unit)?;
        let users = tree.join("usr/lib/sysusers.d/halfmoon.conf");
        install("644", &source.join("sysusers.conf"), &users)?;
        let exemption = tree.join("etc/needrestart/conf.d/halfmoon.conf");
        install("644", &source.join("needrestart.conf"), &exemption)?;
        install("644", &source.join("conffiles"), &tree.join("DEBIAN/conffiles"))?;
        must_run(Command::new("install").args(["-d", "-m", "755"]).arg(tree.join("etc/halfmoon")))?;
        self.add_manual(program, &tree)?;

        let depends = fs::read(&installed).map(|bytes| needed_packages(&bytes))?;
        let provides = lane_versions(program)?;
        let text = "Functions that change shared state, with every effect exactly once";
        let fields = format!(
            "Depends: {depends}\nProvides: {provides}\n\
             Recommends: libibverbs1, ibverbs-providers\nDescription: {text}\n"
        );
        self.add_licences("halfmoon", &["."])?;
        self.pack_tree("halfmoon", &fields, &["postinst", "prerm", "postrm"])
    }

    /// Adds man pages and completions, which the program writes itself.
    fn add_manual(&self, program: &Path, tree: &Path) -> anyhow::Result<()> {
        let generated = self.folder.join("generated");
        must_run(Command::new(program).arg("generate").arg(&generated))?;
        let share = tree.join("usr/share");
        for page in fs::read_dir(generated.join("man1"))? {
            let page = page?;
            let to = share.join("man/man1").join(page.file_name());
            install("644", &page.path(), &to)?;
            must_run(Command::new("gzip").args(["-9", "--no-name"]).arg(to))?;
        }

        for (from, to) in [
            ("bash/halfmoon.bash", "bash-completion/completions/halfmoon"),
            ("zsh/_halfmoon", "zsh/vendor-completions/_halfmoon"),
            ("fish/halfmoon.fish", "fish/vendor_completions.d/halfmoon.fish"),
        ] {
            install("644", &generated.join(from), &share.join(to))?;
        }
        Ok(fs::remove_dir_all(generated)?)
    }

    /// Packs the libraries in the folder `built`, with their headers, and files for pkg-config and CMake.
    fn pack_libraries(&self, built: &Path) -> anyhow::Result<PathBuf> {
        let tree = self.folder.join("halfmoon-dev");
        for [package, source, name] in LIBRARIES {
            let library = format!("lib{}.a", package.replace('-', "_"));
            install("644", &built.join(&library), &tree.join("usr/lib").join(library))?;
            for header in ["h", "hpp"].map(|end| format!("include/{name}.{end}")) {
                install("644", &root().join(source).join(&header), &tree.join("usr").join(header))?;
            }
        }

        let mut weaken = Command::new("objcopy");
        weaken.arg("--wildcard").args(IN_EACH_LIBRARY.map(|it| format!("--weaken-symbol={it}")));
        must_run(weaken.arg(tree.join("usr/lib/libhalfmoon_c_client.a")))?;

        for (folder, name, version) in [
            ("pkgconfig", "halfmoon.pc", &*self.version),
            ("pkgconfig", "halfmoon-client.pc", &*self.version),
            ("cmake/Halfmoon", "HalfmoonConfig.cmake", ""),
            // CMake takes only numbers.
            ("cmake/Halfmoon", "HalfmoonConfigVersion.cmake", env!("CARGO_PKG_VERSION")),
        ] {
            let template = fs::read_to_string(root().join("deploy/package").join(name))?;
            let file = self.folder.join(name);
            fs::write(&file, template.replace("@VERSION@", version))?;
            install("644", &file, &tree.join("usr/lib").join(folder).join(name))?;
            fs::remove_file(file)?;
        }

        let text = "Headers and static libraries for functions and clients in C and C++";
        let fields = format!("Section: libdevel\nDepends: libc6-dev\nDescription: {text}\n");
        self.add_licences("halfmoon-dev", &LIBRARIES.map(|[_, source, _]| source))?;
        self.pack_tree("halfmoon-dev", &fields, &[])
    }

    /// Adds our licence to the tree `name`, and those of what the crates in `sources` link.
    fn add_licences(&self, name: &str, sources: &[&str]) -> anyhow::Result<()> {
        let docs = self.folder.join(format!("{name}/usr/share/doc/{name}"));
        for (from, to) in [("LICENSE-MIT", "copyright"), ("LICENSE-APACHE", "LICENSE-APACHE")] {
            install("644", &root().join(from), &docs.join(to))?;
        }
        let file = self.folder.join(notices::FILE);
        let texts = sources.iter().map(|source| notices::of(&root().join(source)));
        fs::write(&file, texts.collect::<anyhow::Result<Vec<_>>>()?.join("\n"))?;
        install("644", &file, &docs.join(notices::FILE))?;
        Ok(fs::remove_file(file)?)
    }

    /// Packs the tree `name` in the folder as a package for Debian. `fields` are further lines of its control
    /// file, and `scripts` are the names of its maintainer scripts.
    fn pack_tree(&self, name: &str, fields: &str, scripts: &[&str]) -> anyhow::Result<PathBuf> {
        let Self { folder, version } = self;
        let tree = folder.join(name);
        let architecture = architecture();
        let control = tree.join("DEBIAN");
        fs::create_dir_all(&control)?;
        fs::write(
            control.join("control"),
            format!(
                "Package: {name}\nVersion: {version}\nArchitecture: {architecture}\n\
                 Maintainer: The Halfmoon authors\nPriority: optional\n{fields}"
            ),
        )?;
        for script in scripts {
            install("755", &root().join("deploy/package").join(script), &control.join(script))?;
        }

        let package = folder.join(format!("{name}_{version}_{architecture}.deb"));
        let mut pack = Command::new("dpkg-deb");
        pack.args(["--root-owner-group", "-Zgzip", "--build"]).arg(&tree).arg(&package);
        must_run(&mut pack)?;
        fs::remove_dir_all(control)?;
        Ok(package)
    }

    /// Packs the files of both packages into one archive, to be unpacked in `/usr/local` on any system.
    fn pack_archive(&self) -> anyhow::Result<PathBuf> {
        let Self { folder, version } = self;
        let name = format!("halfmoon-{version}-{}", std::env::consts::ARCH);
        let unit = folder.join("halfmoon/usr/lib/systemd/system/halfmoon@.service");
        let text = fs::read_to_string(&unit)?;
        fs::write(&unit, text.replace("/usr/bin/", "/usr/local/bin/"))?;

        let archive = folder.join(format!("{name}.tar.gz"));
        let mut tar = Command::new("tar");
        tar.args(["--create", "--gzip", "--owner=0", "--group=0", "--sort=name"]);
        tar.arg(format!("--transform=s,^[^/]*/usr,{name},")).arg("--file").arg(&archive);
        tar.arg("--directory").arg(folder).args(["halfmoon/usr", "halfmoon-dev/usr"]);
        must_run(&mut tar)?;
        Ok(archive)
    }
}

/// The lane versions that a program speaks, each as the name of a virtual package. A playbook compares them
/// before an upgrade.
fn lane_versions(program: &Path) -> anyhow::Result<String> {
    let output = Command::new(program).arg("--version").output()?;
    let text = String::from_utf8(output.stdout)?;
    let range = text.lines().find_map(|line| line.strip_prefix("lanes "));
    let range = range.with_context(|| format!("no version of lanes in {text:?}"))?;
    let (oldest, newest) = range.split_once('-').unwrap_or((range, range));
    let versions = oldest.parse::<u16>()?..=newest.parse()?;
    let names: Vec<String> = versions.map(|version| format!("halfmoon-lanes-{version}")).collect();
    Ok(names.join(", "))
}

/// Copies a file, and makes its folders. The permissions do not depend on those of the source tree.
fn install(mode: &str, from: &Path, to: &Path) -> anyhow::Result<()> {
    must_run(Command::new("install").args(["-D", "-m", mode]).arg(from).arg(to))
}

/// This machine's architecture, as Debian names it.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The packages that a program needs to run. Only the version of the C library depends on the program.
fn needed_packages(program: &[u8]) -> String {
    let (major, minor) = glibc(program);
    format!("libc6 (>= {major}.{minor}), libgcc-s1")
}

/// The oldest version of glibc that has every symbol which a program uses, as (major, minor). For each
/// symbol, the program names the version that has introduced it, such as `GLIBC_2.34`.
fn glibc(program: &[u8]) -> (u32, u32) {
    const PREFIX: &[u8] = b"GLIBC_";
    let mut newest = (0, 0);
    for (start, part) in program.windows(PREFIX.len()).enumerate() {
        if part == PREFIX
            && let Some(version) = parse_version(&program[start + PREFIX.len()..])
        {
            newest = newest.max(version);
        }
    }
    newest
}

/// The first two numbers of the version at the front of some bytes.
fn parse_version(bytes: &[u8]) -> Option<(u32, u32)> {
    let len = bytes.iter().position(|byte| !byte.is_ascii_digit() && *byte != b'.')?;
    let mut numbers = std::str::from_utf8(&bytes[..len]).ok()?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// The version of a package that is made from the source as it is now. Unless the source is a tagged release,
/// the version has a `~`. Debian then sorts it before the release.
fn version_of_source() -> anyhow::Result<String> {
    let program = env!("CARGO_PKG_VERSION");
    let git = |arguments: &[&str]| git::ask(root(), arguments).ok();
    let Some(commit) = git(&["rev-parse", "--short", "HEAD"]) else {
        return Ok(program.to_owned());
    };

    let is_clean = git(&["status", "--porcelain"]).is_some_and(|changes| changes.is_empty());
    if is_clean && crate::release::is_dated()? {
        return Ok(program.to_owned());
    }

    let time = if is_clean {
        let seconds = git(&["show", "--no-patch", "--format=%ct", "HEAD"]).context("no commit")?;
        format!("@{seconds}")
    } else {
        "now".to_owned()
    };
    let output = Command::new("date").args(["--utc", "+%Y%m%d%H%M%S", "--date", &time]).output()?;
    let time = String::from_utf8(output.stdout)?;
    Ok(format!("{program}~{}.{commit}", time.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_needs_the_newest_glibc_version_that_it_names() {
        let program = b"\0GLIBC_2.34\0memcpy\0GLIBC_2.2.5\0GLIBC_2.9\0GLIBC_PRIVATE\0GLIBC_";
        assert_eq!(glibc(program), (2, 34));
        assert_eq!(needed_packages(program), "libc6 (>= 2.34), libgcc-s1");
        assert_eq!(glibc(b"static"), (0, 0));
    }
}
