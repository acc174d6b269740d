//! The environment variables of a deployment. They are stored behind its binary, where a loader ignores them:
//!
//! ```text
//! binary | variables, as JSON | their length u32 | MARK
//! ```
//!
//! So they are part of the version. Workers, rollbacks and calls that end on their own version tell two sets
//! of variables apart as they tell two binaries apart.

use std::collections::BTreeMap;

/// Values by their names.
pub type Variables = BTreeMap<String, String>;

/// The most bytes of all variables, as JSON. They have to fit into the head of a request.
const VARIABLES_MAX_BYTES: usize = 8 * 1024;
const MARK: &[u8] = b"halfmoon variables 1";
/// The most bytes that follow a binary.
pub const TRAILER_MAX_BYTES: usize = VARIABLES_MAX_BYTES + 4 + MARK.len();

/// The bytes that follow a binary, for variables that are written as `NAME=VALUE`. Without variables, there
/// are none.
pub fn trailer<'a>(written: impl Iterator<Item = &'a str>) -> Result<Vec<u8>, String> {
    let mut variables = Variables::new();
    for variable in written {
        let (name, value) =
            variable.split_once('=').ok_or("a variable is written as NAME=VALUE")?;
        check(name, value)?;
        variables.insert(name.to_owned(), value.to_owned());
    }
    if variables.is_empty() {
        return Ok(Vec::new());
    }

    let text = serde_json::to_vec(&variables).map_err(|error| error.to_string())?;
    let len = u32::try_from(text.len()).ok().filter(|_| text.len() <= VARIABLES_MAX_BYTES);
    let len = len.ok_or(format!("the variables have more than {VARIABLES_MAX_BYTES} bytes"))?;
    Ok([&text[..], &len.to_le_bytes(), MARK].concat())
}

/// The variables at the end of a stored binary. A binary may bring any trailer, so they are checked again.
#[must_use]
pub fn of(binary: &[u8]) -> Variables {
    let parse = || {
        let end = &binary[binary.len().saturating_sub(TRAILER_MAX_BYTES)..];
        let (before, len) = end.strip_suffix(MARK)?.split_last_chunk()?;
        let start = before.len().checked_sub(u32::from_le_bytes(*len) as usize)?;
        serde_json::from_slice(&before[start..]).ok()
    };
    let mut variables: Variables = parse().unwrap_or_default();
    variables.retain(|name, value| check(name, value).is_ok());
    variables
}

fn check(name: &str, value: &str) -> Result<(), String> {
    let is_name = name.starts_with(|first: char| !first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if !is_name {
        return Err(format!("{name:?} is not the name of a variable: letters, digits and '_'"));
    }
    if name.starts_with("HALFMOON_") || name == "TMPDIR" {
        return Err(format!("the variable {name} is set by the engine"));
    }
    if value.contains('\0') {
        return Err(format!("the variable {name} has a zero byte"));
    }
    Ok(())
}
