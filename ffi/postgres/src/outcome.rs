//! The *outcome* of a step, in the database and in the log: `+` and a value as JSON, or `-` and an error.

use halfmoon::embed::ErrorKind;
use halfmoon::limits::VALUE_MAX_BYTES;
use halfmoon::{Error, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

const VALUE: u8 = b'+';
const ERROR: u8 = b'-';

/// Fails unless the value can be recorded and read back. After the commit, it would be too late to fail.
pub(crate) fn of_value<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>> {
    let not_json = |why| Error::app(format!("the result of a SQL step is not JSON: {why}"));
    let mut outcome = vec![VALUE];
    serde_json::to_writer(&mut outcome, value).map_err(not_json)?;

    if outcome.len() > VALUE_MAX_BYTES {
        return Err(Error::app(format!(
            "the result of a SQL step has {} bytes; at most {VALUE_MAX_BYTES} are allowed",
            outcome.len()
        )));
    }
    serde_json::from_slice::<T>(&outcome[1..]).map_err(not_json)?;
    Ok(outcome)
}

/// An error that is too long loses its end.
pub(crate) fn of_error(error: &[u8]) -> Vec<u8> {
    [&[ERROR], &error[..error.len().min(VALUE_MAX_BYTES - 1)]].concat()
}

/// A value that does not parse is not a failure of the step, because its transaction has committed.
pub(crate) fn parse<T: DeserializeOwned>(outcome: &[u8]) -> Result<T> {
    match outcome {
        [ERROR, error @ ..] => Err(match ErrorKind::split(error) {
            (error, ErrorKind::Expected) => Error::Expected(error.to_vec()),
            (error, _) => Error::app_bytes(error.to_vec()),
        }),
        [VALUE, value @ ..] => serde_json::from_slice(value).map_err(|why| {
            Error::retry(format!("a SQL step has happened, but its result has another type: {why}"))
        }),
        _ => Err(Error::retry("an earlier attempt has made another side effect, not a SQL step")),
    }
}
