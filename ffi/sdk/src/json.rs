//! Handlers, values and calls as JSON.

mod exact;
mod fields;
pub(crate) mod parts;
mod shapes;
pub(crate) mod stored;
#[cfg(test)]
mod tests;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::link::ready;
use crate::ops::Ops;
#[cfg(feature = "async")]
use crate::{AsyncCtx, AsyncTxn};
use crate::{Ctx, Error, Result, Txn, Value};
pub(crate) use exact::{encode, encode_stored};

/// The byte-order mark that some editors and Windows put before UTF-8 text.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Begins the record of a side effect whose result has no JSON. No JSON begins like this.
const NO_JSON: &[u8] = b"?";

/// Turns a function from JSON to JSON into a handler. An empty input counts as `null`.
/// [`JsonFunction`](crate::JsonFunction) does the same, and checks the types of calls, too.
///
/// ```no_run
/// # use halfmoon::{App, Ctx};
/// #[derive(serde::Deserialize)]
/// struct Greeting { name: String }
///
/// fn greet(_ctx: &mut Ctx, input: Greeting) -> halfmoon::Result<String> {
///     Ok(format!("hello, {}", input.name))
/// }
///
/// halfmoon::serve(App::new().function("greet", halfmoon::json(greet)))
/// ```
pub fn json<In, Out, F>(
    function: F,
) -> impl Fn(&mut Ctx, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static
where
    In: DeserializeOwned,
    Out: Serialize,
    F: Fn(&mut Ctx, In) -> Result<Out> + Send + Sync + 'static,
{
    move |ctx, input| {
        let input = parse(input, ctx.ops.is_scheduled)?;
        encode(&function(ctx, input)?)
    }
}

/// Turns an async function from JSON to JSON into a handler, like [`json`].
#[cfg(feature = "async")]
pub fn json_async<In, Out, F>(
    function: F,
) -> impl AsyncFn(&mut AsyncCtx, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static
where
    In: DeserializeOwned + 'static,
    Out: Serialize + 'static,
    F: AsyncFn(&mut AsyncCtx, In) -> Result<Out> + Send + Sync + 'static,
{
    async move |ctx: &mut AsyncCtx, input: &[u8]| {
        let input = parse(input, ctx.ops.is_scheduled)?;
        encode(&function(ctx, input).await?)
    }
}

/// Parses the input of a function. All cases use `from_slice`: each other source would compile the parser of
/// `In` once more.
fn parse<In: DeserializeOwned>(input: &[u8], is_scheduled: bool) -> Result<In> {
    let wanted = "input of this function";
    let text = input.strip_prefix(BYTE_ORDER_MARK).unwrap_or(input);
    if text.is_empty() {
        let why = "it is empty".to_owned();
        return serde_json::from_slice(b"null").map_err(|_| Error::Form { wanted, why });
    }
    serde_json::from_slice(text).or_else(|why| {
        let meant = match str::from_utf8(text) {
            // `halfmoon invoke` sends this if it is given no input.
            Ok("{}") => nothing(),
            Ok(text) if is_scheduled && is_time(text) => planned_time(text),
            Ok(_) | Err(_) => None,
        };
        meant.ok_or_else(|| Error::Form { wanted, why: why.to_string() })
    })
}

/// The input of a function that takes none, such as `()`.
fn nothing<In: DeserializeOwned>() -> Option<In> {
    let parse = |json: &[u8]| serde_json::from_slice(json).ok();
    (size_of::<In>() == 0).then(|| parse(b"null").or_else(|| parse(b"{}")))?
}

/// Whether the text begins as a time by RFC 3339 does. No JSON begins like that.
fn is_time(text: &str) -> bool {
    matches!(text.as_bytes(), [b'0'..=b'9', _, _, _, b'-', _, _, b'-', _, _, b'T', ..])
}

/// The input of a scheduled run. A schedule sends its time without quotes.
fn planned_time<In: DeserializeOwned>(time: &str) -> Option<In> {
    let quoted = serde_json::to_vec(time).ok()?;
    serde_json::from_slice(&quoted).ok().or_else(nothing)
}

pub(crate) fn takes_planned_time<In: DeserializeOwned>() -> bool {
    planned_time::<In>("2030-01-01T00:00:00+00:00").is_some()
}

/// The record of a side effect that has happened: its result, or why that has no JSON.
fn record_of(result: &impl Serialize) -> Vec<u8> {
    encode(result).unwrap_or_else(|why| [NO_JSON, why.to_string().as_bytes()].concat())
}

fn parse_record<T: DeserializeOwned>(ops: &mut Ops, record: &[u8]) -> Result<T> {
    let parsed = match record.strip_prefix(NO_JSON) {
        Some(why) => Err(format!("it has no JSON: {}", String::from_utf8_lossy(why))),
        None => serde_json::from_slice(record).map_err(|why| why.to_string()),
    };
    parsed.map_err(|why| ops.end_after_effect(&why))
}

impl Ops {
    /// Parses the result of a call.
    pub(crate) fn parse_result<T: DeserializeOwned>(&mut self, result: &Value) -> Result<T> {
        result.json().inspect_err(|why| self.link.flaws.note_unread_result(why))
    }

    /// Encodes the input of a call. If that fails, the call counts as refused.
    pub(crate) fn encode_input(&mut self, input: &impl Serialize) -> Result<Vec<u8>> {
        encode(input).map_err(|error| self.link.refusals.note(error))
    }

    /// Encodes the value of an object. If that fails, its write counts as refused.
    pub(crate) fn encode_value(&mut self, value: &impl Serialize) -> Result<Vec<u8>> {
        encode_stored(value).map_err(|error| self.link.refusals.note(error))
    }
}

impl Value {
    /// The value, parsed as JSON.
    ///
    /// # Errors
    /// [`Error::Form`] if the value is not JSON of that type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(self).map_err(|why| self.form_error("JSON value of this type", why))
    }
}

impl From<serde_json::Error> for Error {
    fn from(why: serde_json::Error) -> Self {
        Self::Form { wanted: "JSON value", why: why.to_string() }
    }
}

/// Operations on JSON.
impl Ctx {
    /// Reads an object.
    pub fn read_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        ready(self.ops.read_json(table, key.as_ref()))
    }

    /// Reads an object as it is now, like [`Ctx::read_latest`].
    pub fn read_latest_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        ready(self.ops.read_latest_json(table, key.as_ref()))
    }

    /// Writes an object.
    pub fn write_json(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: &impl Serialize,
    ) -> Result<()> {
        let json = self.ops.encode_value(value)?;
        let json = self.ops.with_unknown_fields(table, key.as_ref(), json)?;
        self.write(table, key, json)
    }

    /// Replaces an object by the result of `change`, like [`Ctx::update`]. Returns the new value. If the old
    /// one is not JSON of this type, the object stays as it is, and the error is [`Error::Form`].
    pub fn update_json<T: Serialize + DeserializeOwned>(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<T>) -> T,
    ) -> Result<T> {
        ready(self.ops.update_json(table, key.as_ref(), change))
    }

    /// Calls a function and waits for its result.
    pub fn call_json<T: DeserializeOwned>(
        &mut self,
        function: &str,
        input: &impl Serialize,
    ) -> Result<T> {
        let input = self.ops.encode_input(input)?;
        let result = self.call(function, input)?;
        self.ops.parse_result(&result)
    }

    /// Starts a function without waiting for it, like [`Ctx::spawn`].
    pub fn spawn_json(&mut self, function: &str, input: &impl Serialize) -> Result<u128> {
        let input = self.ops.encode_input(input)?;
        self.spawn(function, input)
    }

    /// Records the result of `effect`, like [`Ctx::side_effect`].
    ///
    /// If the result cannot be written as JSON, or read back, the effect is not made again. Each attempt ends
    /// here, until the call is parked. A version that uses [`Ctx::side_effect`] at this place can go on.
    pub fn side_effect_json<T: Serialize + DeserializeOwned>(
        &mut self,
        effect: impl FnOnce() -> T,
    ) -> Result<T> {
        self.try_side_effect_json(|| Ok(effect()))
    }

    /// Records the result of `effect`, like [`Ctx::try_side_effect`]. If `effect` returns `Err`, nothing is
    /// recorded, and the function is attempted again later.
    pub fn try_side_effect_json<T: Serialize + DeserializeOwned>(
        &mut self,
        effect: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let recorded = self.try_side_effect(|| Ok(record_of(&effect()?)))?;
        parse_record(&mut self.ops, &recorded)
    }
}

/// Operations on JSON.
impl Txn<'_> {
    /// Reads an object.
    pub fn read_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        ready(self.ops.read_json(table, key.as_ref()))
    }

    /// Writes an object when the transaction commits.
    pub fn write_json(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: &impl Serialize,
    ) -> Result<()> {
        let json = self.ops.encode_value(value)?;
        let json = self.ops.with_unknown_fields(table, key.as_ref(), json)?;
        self.write(table, key, json)
    }
}

/// Operations on JSON, like those of [`Ctx`].
#[cfg(feature = "async")]
impl AsyncCtx {
    /// Reads an object.
    pub async fn read_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        self.ops.read_json(table, key.as_ref()).await
    }

    /// Reads an object as it is now, like [`AsyncCtx::read_latest`].
    pub async fn read_latest_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        self.ops.read_latest_json(table, key.as_ref()).await
    }

    /// Writes an object.
    pub async fn write_json(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: &impl Serialize,
    ) -> Result<()> {
        let json = self.ops.encode_value(value)?;
        let json = self.ops.with_unknown_fields(table, key.as_ref(), json)?;
        self.write(table, key, json).await
    }

    /// Replaces an object by the result of `change`, like [`Ctx::update_json`].
    pub async fn update_json<T: Serialize + DeserializeOwned>(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<T>) -> T,
    ) -> Result<T> {
        self.ops.update_json(table, key.as_ref(), change).await
    }

    /// Calls a function and waits for its result.
    pub async fn call_json<T: DeserializeOwned>(
        &mut self,
        function: &str,
        input: &impl Serialize,
    ) -> Result<T> {
        let input = self.ops.encode_input(input)?;
        let result = self.call(function, input).await?;
        self.ops.parse_result(&result)
    }

    /// Starts a function without waiting for it, like [`AsyncCtx::spawn`].
    pub async fn spawn_json(&mut self, function: &str, input: &impl Serialize) -> Result<u128> {
        let input = self.ops.encode_input(input)?;
        self.spawn(function, input).await
    }

    /// Records the result of `effect`, like [`AsyncCtx::side_effect`].
    pub async fn side_effect_json<T: Serialize + DeserializeOwned>(
        &mut self,
        effect: impl Future<Output = T>,
    ) -> Result<T> {
        self.try_side_effect_json(async { Ok(effect.await) }).await
    }

    /// Records the result of `effect`, like [`AsyncCtx::try_side_effect`]. If `effect` returns `Err`, nothing
    /// is recorded, and the function is attempted again later.
    pub async fn try_side_effect_json<T: Serialize + DeserializeOwned>(
        &mut self,
        effect: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let recorded = self.try_side_effect(async { Ok(record_of(&effect.await?)) }).await?;
        parse_record(&mut self.ops, &recorded)
    }
}

/// Operations on JSON, like those of [`Txn`].
#[cfg(feature = "async")]
impl AsyncTxn<'_> {
    /// Reads an object.
    pub async fn read_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        self.ops.read_json(table, key.as_ref()).await
    }

    /// Writes an object when the transaction commits.
    pub async fn write_json(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: &impl Serialize,
    ) -> Result<()> {
        let json = self.ops.encode_value(value)?;
        let json = self.ops.with_unknown_fields(table, key.as_ref(), json)?;
        self.write(table, key, json).await
    }
}
