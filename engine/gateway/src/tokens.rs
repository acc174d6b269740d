//! Tokens for the HTTP API. A file has one line for each token:
//!
//! ```text
//! # name      rights          namespaces  hash of the token
//! shop-ci     deploy,invoke   shop        5b0c…
//! prometheus  metrics         *           91aa…
//! till-ci     deploy          till        calls=shop,bank.pay  07f3…
//! ```
//!
//! The file has hashes of the tokens, but not the tokens. So a person who can read it cannot send requests.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use blake3::Hash;
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_registry::walls::Reach;
use halfmoon_tls::WatchedFiles;
use halfmoon_wire::FunctionName;

/// The most tokens in a file. Each request is compared with all of them.
const TOKENS_MAX: usize = 1024;
/// The beginning of each token. Secret scanners can recognize tokens by it.
pub(super) const PREFIX: &str = "hm_";
/// The number of random bytes in a token. They cannot be guessed, so a fast hash is enough to hide them.
const SECRET_BYTES: usize = 32;
/// What a line has in place of namespaces if the token is valid in all of them.
const ALL_NAMESPACES: &str = "*";
/// What a line has in front of [`Grant::calls`], if there are any.
const CALLS: &str = "calls=";
/// The first lines of a new file.
const FILE_HEAD: &str = "# Tokens for Halfmoon's HTTP API. `halfmoon token` adds and removes them.\n\
    # name  rights  namespaces  hash\n";
/// The last line of a file that this module has written. It shows that a copy is whole.
const FILE_END: &str = "# end of tokens";
/// A file that looks half-written counts once it has stayed so for this long. A copy takes less, and a person
/// who has emptied the file means it.
const WRITTEN_WITHIN: Duration = Duration::from_secs(10);

/// What a token allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Right {
    /// Looks at calls, functions, tables and the cluster, and changes nothing. It includes [`Self::Metrics`].
    Read,
    /// Calls functions, and reads their results.
    Invoke,
    /// Resolves promises.
    Resolve,
    /// Cancels calls, without force.
    Cancel,
    /// Deploys functions, and lists them.
    Deploy,
    /// Deploys public webhooks, together with [`Self::Deploy`].
    Publish,
    /// Reads metrics.
    Metrics,
    /// Everything.
    Admin,
}

impl Right {
    /// All rights.
    pub const ALL: [Self; 8] = [
        Self::Read,
        Self::Invoke,
        Self::Resolve,
        Self::Cancel,
        Self::Deploy,
        Self::Publish,
        Self::Metrics,
        Self::Admin,
    ];

    /// The name in files and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Invoke => "invoke",
            Self::Resolve => "resolve",
            Self::Cancel => "cancel",
            Self::Deploy => "deploy",
            Self::Publish => "publish",
            Self::Metrics => "metrics",
            Self::Admin => "admin",
        }
    }
}

impl FromStr for Right {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let right = Self::ALL.into_iter().find(|right| right.name().eq_ignore_ascii_case(name));
        right.ok_or_else(|| {
            let known = Self::ALL.map(Self::name).join(", ");
            format!("{name:?} is not a right; there are {known}")
        })
    }
}

/// A line of the file: the name of a token, and what it allows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The name of the token. Logs show this name, and never the token itself.
    pub name: String,
    /// What the holder of the token may do.
    pub rights: Vec<Right>,
    /// The namespaces in which the token is valid; `None` means all.
    pub namespaces: Option<Vec<String>>,
    /// Further namespaces and functions that may be called by the functions which the token deploys.
    pub calls: Vec<String>,
    /// The hash of the token.
    hash: Hash,
}

impl Grant {
    /// Makes a token. Returns its line, and the token itself, of which there is no other copy.
    pub fn new(
        name: &str,
        rights: Vec<Right>,
        namespaces: Option<Vec<String>>,
        calls: Vec<String>,
    ) -> Result<(Self, String), TokensError> {
        let mut secret = [0; SECRET_BYTES];
        File::open("/dev/urandom")
            .and_then(|mut random| random.read_exact(&mut secret))
            .map_err(TokensError::Random)?;
        let digits = hex::encode(secret);
        let token = format!("{PREFIX}{digits}");

        let hash = blake3::hash(token.as_bytes());
        let grant = Self { name: name.to_owned(), rights, namespaces, calls, hash };
        grant.check().map_err(TokensError::Refused)?;
        Ok((grant, token))
    }

    /// Whether the token has this right, in some namespace at least.
    #[must_use]
    pub fn has(&self, right: Right) -> bool {
        let is_left_out = right == Right::Cancel && halfmoon_wire::broken!(InvokeAllowsCancel);
        let right = if is_left_out { Right::Invoke } else { right };
        let includes =
            |own: &Right| matches!((own, right), (Right::Admin, _) | (Right::Read, Right::Metrics));
        self.rights.contains(&right) || self.rights.iter().any(includes)
    }

    /// Whether the token is valid in a namespace.
    #[must_use]
    pub fn covers(&self, namespace: &str) -> bool {
        match &self.namespaces {
            Some(namespaces) => namespaces.iter().any(|own| own == namespace),
            None => true,
        }
    }

    /// What the functions that the token deploys may call; `None` means everything.
    #[must_use]
    pub fn reach(&self) -> Option<Reach> {
        let namespaces = self.namespaces.as_ref()?;
        Some(Reach(namespaces.iter().chain(&self.calls).cloned().collect()))
    }

    fn check(&self) -> Result<(), String> {
        names::check(&self.name).map_err(|error| format!("the name of a token: {error}"))?;
        for namespace in self.namespaces.iter().flatten() {
            names::check(namespace).map_err(|error| format!("a namespace: {error}"))?;
        }
        if self.rights.is_empty() || self.namespaces.as_ref().is_some_and(Vec::is_empty) {
            return Err(format!("{} has no rights or no namespaces", self.name));
        }
        if self.rights.contains(&Right::Metrics) && self.namespaces.is_some() {
            return Err("metrics are those of the whole cluster, so a token with the right \
                        `metrics` has to be valid in all namespaces"
                .to_owned());
        }

        for callee in &self.calls {
            // The name of a namespace keeps to the same rule as that of a function.
            FunctionName::parse(callee, DEFAULT_NAMESPACE)
                .map_err(|error| format!("calls are NAMESPACE or NAMESPACE.FUNCTION: {error}"))?;
        }
        if !self.calls.is_empty() && (self.namespaces.is_none() || !self.has(Right::Deploy)) {
            return Err("calls are for the functions that a token deploys, so it needs the right \
                        `deploy`, in some namespaces only"
                .to_owned());
        }
        Ok(())
    }
}

/// Reads a line of the file.
impl FromStr for Grant {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let mut fields: Vec<&str> = line.split_whitespace().collect();
        let mut calls = Vec::new();
        if let Some((key, list)) =
            fields.get(3).and_then(|field| field.split_at_checked(CALLS.len()))
            && key.eq_ignore_ascii_case(CALLS)
        {
            calls.extend(split_list(list).map(str::to_owned));
            fields.remove(3);
        }

        let [name, rights, namespaces, hash] = fields[..] else {
            return Err(format!(
                "a token has a name, rights, namespaces, perhaps {CALLS}…, and a hash, but this \
                 line has {} parts",
                fields.len()
            ));
        };

        let rights = split_list(rights).map(str::parse).collect::<Result<_, _>>()?;
        let namespaces = if namespaces == ALL_NAMESPACES {
            None
        } else {
            Some(split_list(namespaces).map(str::to_owned).collect())
        };
        let hash = Hash::from_hex(hash).map_err(|_| {
            "the hash has to be 64 hexadecimal digits; is this the token?".to_owned()
        })?;
        let grant = Self { name: name.to_owned(), rights, namespaces, calls, hash };
        grant.check()?;
        Ok(grant)
    }
}

/// Splits a list with commas. A trailing comma is allowed.
fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').filter(|item| !item.is_empty())
}

/// Writes the line of the file.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rights: Vec<&str> = self.rights.iter().map(|right| right.name()).collect();
        let namespaces = match &self.namespaces {
            Some(namespaces) => namespaces.join(","),
            None => ALL_NAMESPACES.to_owned(),
        };
        write!(f, "{}  {}  {namespaces}  ", self.name, rights.join(","))?;
        if !self.calls.is_empty() {
            write!(f, "{CALLS}{}  ", self.calls.join(","))?;
        }
        write!(f, "{}", self.hash)
    }
}

/// Why tokens cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum TokensError {
    /// A file operation has failed.
    #[error("cannot {what} {}: {source}", path.display())]
    Io {
        /// The action that failed.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// A line of the file breaks a rule.
    #[error("{}, line {line}: {why}", path.display())]
    BadLine {
        /// The file.
        path: PathBuf,
        /// The line, from 1 on.
        line: usize,
        /// What is wrong there.
        why: String,
    },
    /// The change breaks a rule.
    #[error("{0}")]
    Refused(String),
    /// The system has no random numbers.
    #[error("cannot read random numbers: {0}")]
    Random(io::Error),
}

/// The current tokens of a file. A change to the file takes effect with the next request, unless the file
/// looks half-written.
pub struct Tokens(WatchedFiles<Content>);

/// The text of a file, and its tokens.
struct Content {
    text: String,
    grants: Vec<Arc<Grant>>,
}

impl Content {
    fn read(file: &Path) -> Result<Self, TokensError> {
        let bytes = fs::read(file).map_err(io_error(file, "read"))?;
        let text = with_plain_line_ends(&String::from_utf8_lossy(&bytes));
        Ok(Self { grants: parse(file, &text)?.into_iter().map(Arc::new).collect(), text })
    }

    /// Reads the file after a change.
    fn read_again(&self, file: &Path) -> Result<Self, TokensError> {
        // The time is taken on both sides of the reading, because a copy may begin or end meanwhile.
        let was_settled = is_settled(file);
        let new = Self::read(file)?;
        if self.may_be_cut_to(&new.text) && !(was_settled && is_settled(file)) {
            return Err(TokensError::Refused(format!(
                "{} looks half-written, and counts only if it stays so for {WRITTEN_WITHIN:?}",
                file.display()
            )));
        }
        Ok(new)
    }

    /// Whether a text may be the beginning of a copy of this file, or of its next version.
    fn may_be_cut_to(&self, new: &str) -> bool {
        let has_end = |text: &str| text.lines().any(|line| line.trim() == FILE_END);
        if has_end(new) {
            return false;
        }

        let first_line = self.text.lines().next().unwrap_or_default();
        let lacks_end = has_end(&self.text) && new.starts_with(first_line);
        let ends_within_line = self.text.starts_with(new) && !new.ends_with('\n');
        new.trim().is_empty() || lacks_end || ends_within_line
    }
}

/// Whether a file has not been written for [`WRITTEN_WITHIN`]. Its time may be from a clock that is ahead.
fn is_settled(file: &Path) -> bool {
    let Ok(written) = fs::metadata(file).and_then(|file| file.modified()) else { return false };
    let age = SystemTime::now().duration_since(written).unwrap_or_else(|ahead| ahead.duration());
    age >= WRITTEN_WITHIN
}

impl Tokens {
    /// Reads the file.
    pub fn open(file: &Path) -> Result<Self, TokensError> {
        let path = file.to_owned();
        let read_again = move |old: &Content| old.read_again(&path).into();
        WatchedFiles::new(vec![file.to_owned()], || Content::read(file), read_again).map(Self)
    }

    /// What a token allows, if the file has it.
    #[must_use]
    pub fn find(&self, token: &[u8]) -> Option<Arc<Grant>> {
        let hash = blake3::hash(token);
        let mut found = None;
        // An attacker must not learn from the time that this takes how close a guess was. So hashes are
        // compared in constant time, and the loop does not end early.
        for grant in &self.0.current().grants {
            if grant.hash == hash {
                found = Some(Arc::clone(grant));
            }
        }
        found
    }
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tokens").finish_non_exhaustive()
    }
}

/// Reads the tokens in a file.
pub fn read(file: &Path) -> Result<Vec<Grant>, TokensError> {
    Ok(Content::read(file)?.grants.into_iter().map(Arc::unwrap_or_clone).collect())
}

/// Adds a token to a file. Makes the file if there is none.
pub fn add(file: &Path, grant: &Grant) -> Result<(), TokensError> {
    change(file, |text| {
        if parse(file, text)?.iter().any(|known| known.name == grant.name) {
            return Err(TokensError::Refused(format!(
                "{} has a token with the name {} already; remove it first, or choose another name",
                file.display(),
                grant.name
            )));
        }
        let text = if text.is_empty() { FILE_HEAD } else { text };
        Ok(format!("{}\n{grant}\n", text.trim_end()))
    })
}

/// Removes a token from a file. Its other lines stay as they are.
pub fn remove(file: &Path, name: &str) -> Result<(), TokensError> {
    change(file, |text| {
        let (mut kept, mut is_found) = (String::new(), false);
        for line in text.lines() {
            if line.split_whitespace().next() == Some(name) {
                is_found = true;
            } else {
                kept.extend([line, "\n"]);
            }
        }
        if !is_found {
            let why = format!("{} has no token with the name {name}", file.display());
            return Err(TokensError::Refused(why));
        }
        Ok(kept)
    })
}

/// Gives each line the end `\n`. Editors also write `\r\n`, or `\r` alone.
fn with_plain_line_ends(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

fn parse(file: &Path, text: &str) -> Result<Vec<Grant>, TokensError> {
    let mut grants: Vec<Grant> = Vec::new();
    // Some editors put a byte order mark in front of the text.
    let text = text.trim_start_matches('\u{feff}');
    for (index, line) in text.lines().enumerate() {
        if line.trim().is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        let bad_line = |why| TokensError::BadLine { path: file.to_owned(), line: index + 1, why };
        let grant: Grant = line.parse().map_err(bad_line)?;
        if grants.iter().any(|known| known.name == grant.name) {
            return Err(bad_line(format!("there are two tokens with the name {}", grant.name)));
        }
        if grants.len() == TOKENS_MAX {
            return Err(bad_line(format!("there are more than {TOKENS_MAX} tokens")));
        }
        grants.push(grant);
    }

    Ok(grants)
}

/// Replaces the text of a file in one step, so that engines never read half of it.
fn change(
    file: &Path,
    edit: impl FnOnce(&str) -> Result<String, TokensError>,
) -> Result<(), TokensError> {
    // If the file is a link, the file that it leads to is replaced.
    let file = &fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    let mut new_path = file.clone().into_os_string();
    new_path.push(".new");
    let new_path = Path::new(&new_path);

    let new_file = OpenOptions::new().write(true).create_new(true).open(new_path);
    let new_file = new_file.map_err(|error| {
        if error.kind() == io::ErrorKind::AlreadyExists {
            let why = format!(
                "another command is changing {}; if there is none, remove {}",
                file.display(),
                new_path.display()
            );
            return TokensError::Refused(why);
        }
        io_error(new_path, "write")(error)
    })?;

    let changed = replace(file, new_path, new_file, edit);
    if changed.is_err() {
        fs::remove_file(new_path).ok();
    }
    changed
}

/// Writes the edited text of `file` to a new file, and renames that to `file`.
fn replace(
    file: &Path,
    new_path: &Path,
    mut new_file: File,
    edit: impl FnOnce(&str) -> Result<String, TokensError>,
) -> Result<(), TokensError> {
    let (text, metadata) = match fs::read_to_string(file) {
        Ok(text) => (with_plain_line_ends(&text), fs::metadata(file).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => (String::new(), None),
        Err(error) => return Err(io_error(file, "read")(error)),
    };

    let lines = text.trim_start_matches('\u{feff}').lines().filter(|line| line.trim() != FILE_END);
    let text: String = lines.flat_map(|line| [line, "\n"]).collect();
    let text = format!("{}{FILE_END}\n", edit(&text)?);
    new_file.write_all(text.as_bytes()).map_err(io_error(new_path, "write"))?;
    if let Some(metadata) = metadata {
        copy_permissions(&metadata, &new_file)
            .map_err(io_error(new_path, "keep the owner and permissions of"))?;
    }
    new_file.sync_all().map_err(io_error(new_path, "write"))?;
    fs::rename(new_path, file).map_err(io_error(file, "replace"))
}

/// Gives a new file the owner and permissions of the old one, because the engine still has to read it.
fn copy_permissions(old: &fs::Metadata, new_file: &File) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt as _;

    let new = new_file.metadata()?;
    if (new.uid(), new.gid()) != (old.uid(), old.gid()) {
        std::os::unix::fs::fchown(new_file, Some(old.uid()), Some(old.gid()))?;
    }
    new_file.set_permissions(old.permissions())
}

fn io_error(path: &Path, what: &'static str) -> impl FnOnce(io::Error) -> TokensError {
    let path = path.to_owned();
    move |source| TokensError::Io { what, path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a token, with its line.
    fn make_token(name: &str, rights: &[Right], namespaces: Option<&[&str]>) -> (Grant, String) {
        let namespaces = namespaces.map(|own| own.iter().map(ToString::to_string).collect());
        Grant::new(name, rights.to_vec(), namespaces, Vec::new()).unwrap()
    }

    #[test]
    fn a_token_that_calls_does_not_cancel() {
        let cancels = |right| make_token("a", &[right], None).0.has(Right::Cancel);
        assert_eq!([Right::Invoke, Right::Cancel, Right::Admin].map(cancels), [false, true, true]);
    }

    #[test]
    #[should_panic(expected = "assertion")]
    fn each_planted_bug_is_found() {
        halfmoon_wire::broken::set(Some("InvokeAllowsCancel"));
        a_token_that_calls_does_not_cancel();
    }

    #[test]
    fn a_token_is_valid_until_its_line_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("tokens");
        let (ci, ci_token) =
            make_token("ci", &[Right::Deploy, Right::Invoke], Some(&["shop", "a"]));
        let (root, root_token) = make_token("root", &[Right::Admin], None);
        assert_ne!(ci_token, root_token);
        add(&file, &ci).unwrap();
        let tokens = Tokens::open(&file).unwrap();
        assert_eq!(tokens.find(ci_token.as_bytes()).as_deref(), Some(&ci));
        assert_eq!(tokens.find(root_token.as_bytes()), None);

        add(&file, &root).unwrap();
        assert_eq!(tokens.find(root_token.as_bytes()).as_deref(), Some(&root));
        assert!(add(&file, &ci).unwrap_err().to_string().contains("already"));
        let text = fs::read_to_string(&file).unwrap();
        assert!(!text.contains(PREFIX), "the file must not contain a token: {text}");

        fs::write(&file, text.replace('\n', "\r")).unwrap();
        assert_eq!(read(&file).unwrap().len(), 2, "lines may end with a carriage return");

        remove(&file, "ci").unwrap();
        assert_eq!(tokens.find(ci_token.as_bytes()), None);
        assert_eq!(read(&file).unwrap(), [root]);
        assert!(remove(&file, "ci").unwrap_err().to_string().contains("no token"));
        assert!(fs::read_to_string(&file).unwrap().starts_with(FILE_HEAD), "comments stay");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "nothing is left behind");
    }

    #[test]
    fn the_tokens_stay_valid_while_their_file_is_copied() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("tokens");
        let [first, last] = ["first", "last"].map(|name| {
            let (grant, token) = make_token(name, &[Right::Invoke], None);
            add(&file, &grant).unwrap();
            token
        });
        let tokens = Tokens::open(&file).unwrap();
        let is_valid = |token: &String| tokens.find(token.as_bytes()).is_some();

        let whole = fs::read(&file).unwrap();
        for len in 0..=whole.len() {
            fs::write(&file, &whole[..len]).unwrap();
            assert!(is_valid(&first) && is_valid(&last), "{len} bytes");
        }

        // A copy that lacks only the last token is whole, and counts at once.
        let original = directory.path().join("original");
        fs::write(&original, &whole).unwrap();
        remove(&original, "last").unwrap();
        fs::copy(&original, &file).unwrap();
        assert!(is_valid(&first) && !is_valid(&last));
    }

    #[test]
    fn the_last_token_can_be_revoked() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("tokens");
        let (grant, token) = make_token("only", &[Right::Admin], None);
        let ways: [fn(&Path); 3] = [
            |file| remove(file, "only").unwrap(),
            |file| fs::write(file, "# nobody\n").unwrap(),
            // The file was emptied some time ago.
            |file| {
                let emptied = File::create(file).unwrap();
                emptied.set_modified(SystemTime::now() - WRITTEN_WITHIN).unwrap();
            },
        ];

        for (way, revoke) in ways.into_iter().enumerate() {
            // A person has written this file, without comments.
            fs::write(&file, format!("\u{feff}{grant}\r\n")).unwrap();
            let tokens = Tokens::open(&file).unwrap();
            assert!(tokens.find(token.as_bytes()).is_some());
            revoke(&file);
            assert_eq!(tokens.find(token.as_bytes()), None, "way {way}");
        }
    }

    #[test]
    fn a_right_counts_in_its_namespaces_and_admin_has_all() {
        let (ci, _) = make_token("ci", &[Right::Deploy], Some(&["shop"]));
        assert!(ci.has(Right::Deploy) && !ci.has(Right::Invoke) && !ci.has(Right::Admin));
        assert!(ci.covers("shop") && !ci.covers("sho") && !ci.covers("default"));

        let (root, _) = make_token("root", &[Right::Admin], None);
        assert!(Right::ALL.into_iter().all(|right| root.has(right)) && root.covers("any"));
    }

    #[test]
    fn the_reach_of_a_token_has_its_namespaces_and_its_calls() {
        let line = format!("ci deploy shop,till Calls=audit,bank.pay {}", blake3::hash(b"x"));
        let ci: Grant = line.parse().unwrap();
        assert_eq!(ci.reach().unwrap().0, ["shop", "till", "audit", "bank.pay"]);
        assert!(!ci.covers("audit"), "the holder of the token gets no right there");
        assert_eq!(ci.to_string().parse(), Ok(ci));
        assert_eq!(make_token("root", &[Right::Admin], None).0.reach(), None);
    }

    #[test]
    fn a_line_may_have_any_spaces_and_capitals() {
        let hash = blake3::hash(b"x");
        let text = format!("\u{feff}# ours\r\n\r\n  ci\tInvoke,DEPLOY,  shop {hash} \r\n");
        let grants = parse(Path::new("t"), &text).unwrap();
        assert_eq!(grants[0].name, "ci");
        assert_eq!(grants[0].rights, [Right::Invoke, Right::Deploy]);
    }

    #[test]
    fn a_bad_line_is_refused_with_its_number_and_the_reason() {
        let hash = blake3::hash(b"x");
        for (text, why) in [
            ("ci invoke".to_owned(), "2 parts"),
            (format!("ci invok * {hash}"), "there are read, invoke, resolve, cancel"),
            (format!("ci , * {hash}"), "no rights"),
            (format!("a/b invoke * {hash}"), "name of a token"),
            (format!("ci invoke a/b {hash}"), "namespace"),
            (format!("ci metrics shop {hash}"), "all namespaces"),
            (format!("ci deploy shop calls=a/b {hash}"), "NAMESPACE.FUNCTION"),
            (format!("ci deploy * calls=bank {hash}"), "some namespaces only"),
            (format!("ci invoke shop calls=bank {hash}"), "`deploy`"),
            (format!("ci deploy shop {hash} calls=bank"), "5 parts"),
            ("ci invoke * hm_0123".to_owned(), "is this the token?"),
            (format!("a invoke * {hash}\na invoke * {hash}"), "two tokens"),
        ] {
            let error = parse(Path::new("t"), &text).unwrap_err().to_string();
            assert!(error.contains(why) && error.contains("line "), "{why:?} in {error}");
        }
    }
}
