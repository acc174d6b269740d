//! The file with the key by which engines encrypt secrets.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use halfmoon_engine::SecretsKey;

use crate::private;

/// The name of the file in the directory of a cluster on one machine.
pub(crate) const FILE: &str = "secrets.key";
/// No more of a file is read. It is enough for a key, with any white space that an editor may add.
const FILE_MAX_BYTES: u64 = 1024;

/// Reads the key in a file.
pub fn read(path: &Path) -> anyhow::Result<SecretsKey> {
    let read = || {
        let mut bytes = Vec::new();
        File::open(path)?.take(FILE_MAX_BYTES).read_to_end(&mut bytes)?;
        anyhow::Ok(String::from_utf8_lossy(&bytes).parse()?)
    };
    read().with_context(|| format!("cannot use {} as `secrets_key`", path.display()))
}

/// The file with the key of the cluster in `directory`. It is made if there is none. The caller has locked
/// the directory.
pub fn in_directory(directory: &Path) -> anyhow::Result<PathBuf> {
    let path = std::path::absolute(directory.join(FILE))?;
    if fs::symlink_metadata(&path).is_err() {
        make(directory, &path).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(path)
}

/// Makes a key. It is whole and durable before any secret depends on it.
fn make(directory: &Path, path: &Path) -> io::Result<()> {
    let mut key = [0; 32];
    File::open("/dev/urandom")?.read_exact(&mut key)?;

    let unfinished = path.with_extension("new");
    let mut file = private::file().truncate(true).open(&unfinished)?;
    writeln!(file, "{}", hex::encode(key))?;
    file.sync_all()?;
    fs::rename(unfinished, path)?;
    File::open(directory)?.sync_all()
}
