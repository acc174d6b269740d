//! The shared libraries of executables. No library is part of a version, so each engine's host has to have
//! those that a program needs.

use std::collections::BTreeSet;
use std::path::Path;

use halfmoon_registry::manifest::Version;
use procfs::process::{MMPermissions, MMapPath, MemoryMaps};

use crate::process_stat;

/// The beginnings of the paths under which packages install libraries.
const OF_HOST: [&str; 5] = ["/lib", "/usr/lib", "/usr/local/lib", "/nix/store/", "/gnu/store/"];
/// The most libraries that are named.
const NAMED_MAX: usize = 16;

/// How a library becomes a part of the version.
pub const LINK_STATICALLY: &str =
    "link it statically, with add_library(NAME STATIC …) in CMake, or by naming its .a file";

/// The libraries that a worker has loaded, and that no package of the host has installed. Blocks.
#[must_use]
pub fn foreign_to_host(pid: u32, version: Version) -> Vec<String> {
    let maps = process_stat::read(pid.cast_signed(), "maps");
    maps.map(|maps| foreign_in(&maps, &version.to_string())).unwrap_or_default()
}

fn foreign_in(maps: &MemoryMaps, program: &str) -> Vec<String> {
    let code = maps.iter().filter(|map| map.perms.contains(MMPermissions::EXECUTE));
    let files = code.filter_map(|map| {
        if let MMapPath::Path(path) = &map.pathname { path.to_str() } else { None }
    });
    let foreign = files.filter(|file| {
        !OF_HOST.iter().any(|start| file.starts_with(start))
            && !Path::new(file).ends_with(program)
            && !file.ends_with(" (deleted)")
    });
    BTreeSet::from_iter(foreign).into_iter().take(NAMED_MAX).map(str::to_owned).collect()
}

/// Says what to do if a program's last lines have an error of the dynamic loader.
#[must_use]
pub fn advice(printed: &str) -> Option<String> {
    let after = |mark: &str, end: char| printed.split_once(mark)?.1.split(end).next();
    if let Some(library) = after("error while loading shared libraries: ", ':') {
        return Some(format!(
            "the engine's sandbox has no library {library}. If it is your own, {LINK_STATICALLY}. Otherwise, \
             install it on the hosts of all engines"
        ));
    }
    if let Some(symbol) = after(": undefined symbol: ", '\n') {
        return Some(format!(
            "no library of the engine's host has {symbol}. Build the program against the host's libraries"
        ));
    }
    let (before, after) = printed.split_once(": version `")?;
    let (library, (version, _)) =
        (before.rsplit([' ', '/']).next()?, after.split_once("' not found")?);
    Some(format!(
        "the host's {library} is too old: the program needs {version}. Build the program on a system that is \
         no newer than the hosts of the engines"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_from_outside_the_host_and_the_program_is_foreign() {
        let maps = "1-2 r-xp 0 08:01 1   /var/lib/halfmoon/binaries/abc\n\
                    2-3 r-xp 0 08:01 2   /usr/lib/x86_64-linux-gnu/libc.so.6\n\
                    3-4 r--p 0 08:01 3   /srv/models/weights\n\
                    4-5 r-xp 0 08:01 4   /srv/my shop/libprices.so\n\
                    5-6 r-xs 0 00:01 5   /memfd:compiled (deleted)\n\
                    6-7 r-xp 0 00:00 0   [vdso]\n";
        let maps = procfs::FromBufRead::from_buf_read(maps.as_bytes()).unwrap();
        assert_eq!(foreign_in(&maps, "abc"), ["/srv/my shop/libprices.so"]);
    }

    #[test]
    fn each_error_of_the_loader_gets_its_advice() {
        for (printed, words) in [
            (
                "a: error while loading shared libraries: libx.so.1: cannot open",
                "no library libx.so.1.",
            ),
            (
                "a: /lib/libc.so.6: version `GLIBC_2.38' not found (required by a)",
                "libc.so.6 is too old",
            ),
            ("a: symbol lookup error: a: undefined symbol: price", "has price."),
        ] {
            assert!(advice(printed).unwrap().contains(words), "{printed}");
        }
        assert_eq!(advice("config: version `2' is unknown"), None);
    }
}
