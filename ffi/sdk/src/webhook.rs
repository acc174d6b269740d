//! Webhooks: functions that take an HTTP request at `/v1/webhooks/NAME`, and choose its answer.

use halfmoon_channel::webhook as wire;
pub use halfmoon_channel::webhook::Request;

#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::{Ctx, Error, Function, Result};

/// What a webhook wants of its requests, and who may send them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Webhook {
    pub(crate) headers: Vec<String>,
    pub(crate) key_header: Option<String>,
    pub(crate) is_without_key: bool,
    pub(crate) public_per_s: Option<u32>,
}

/// The answer of a webhook.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Response(wire::Response);

impl Webhook {
    /// A webhook that gets no headers, and whose requests need a token. A deployment needs
    /// [`Self::key_header`], [`Self::key_field`] or [`Self::without_key`].
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Passes a header to the function. It is recorded with the input.
    #[must_use]
    pub fn header(mut self, name: &str) -> Self {
        let name = name.to_ascii_lowercase();
        if !self.headers.contains(&name) {
            self.headers.push(name);
        }
        self
    }

    /// Takes the idempotency key from this header, and not from `Idempotency-Key`. The function gets the
    /// header, too. Requests with one key get the answer of the first, even if their bodies differ.
    #[must_use]
    pub fn key_header(self, name: &str) -> Self {
        Self { key_header: Some(name.to_ascii_lowercase()), ..self.header(name) }
    }

    /// Takes the idempotency key from this field of the body, in place of a header. The body is JSON or a
    /// form. In JSON, dots lead into objects: `data.id`. A request without the field has no key.
    #[must_use]
    pub fn key_field(self, path: &str) -> Self {
        Self { key_header: Some([wire::KEY_FIELD, path].concat()), ..self }
    }

    /// Says that the senders name no event. Each request is then a new call, unless it has an
    /// `Idempotency-Key`. Once such a call may have had an effect, its sender gets 202 in place of any error.
    #[must_use]
    pub fn without_key(self) -> Self {
        Self { is_without_key: true, ..self }
    }

    /// Lets anybody send requests: this many a second to each engine, and at least one. The token that
    /// deploys the function needs the right `publish`.
    #[must_use]
    pub fn public(self, per_second: u32) -> Self {
        Self { public_per_s: Some(per_second.max(1)), ..self }
    }
}

impl Response {
    /// An answer with a status from 200 to 599, and a body of any type.
    pub fn new(status: u16, content_type: &str, body: impl Into<Vec<u8>>) -> Self {
        let content_type = content_type.to_owned();
        Self(wire::Response { status, content_type, headers: Vec::new(), body: body.into() })
    }

    /// Adds a header. A name may be added several times. The content type is not set in this way.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.0.headers.push((name.to_ascii_lowercase(), value.to_owned()));
        self
    }

    /// An answer in plain text.
    pub fn text(status: u16, text: impl Into<String>) -> Self {
        Self::new(status, "text/plain; charset=utf-8", text.into())
    }

    /// An answer in JSON.
    #[cfg(feature = "json")]
    pub fn json(status: u16, value: &impl serde::Serialize) -> Result<Self> {
        Ok(Self::new(status, "application/json", serde_json::to_vec(value).map_err(Error::app)?))
    }

    /// The answer that a webhook's result stands for. With [`Request::encode`], this serves tests.
    #[must_use]
    pub fn decode(result: &[u8]) -> Option<Self> {
        wire::Response::decode(result).map(Self)
    }

    pub(crate) fn into_result(self) -> Result<Vec<u8>> {
        self.0.encode().map_err(Error::app)
    }
}

impl Function {
    /// A function that takes the HTTP requests to `/v1/webhooks/NAME`.
    ///
    /// Check a signature first. If the function fails, or answers with a status of 400 or more, before any
    /// operation but [`Ctx::secret`] and [`Ctx::now`], nothing is recorded, and the request's idempotency key
    /// stays unused.
    pub fn webhook<F>(name: &str, webhook: Webhook, handler: F) -> Self
    where
        F: Fn(&mut Ctx, Request) -> Result<Response> + Send + Sync + 'static,
    {
        let run = move |ctx: &mut Ctx, input: &[u8]| handler(ctx, request(input)?)?.into_result();
        Self { webhook: Some(webhook), ..Self::new(name, run) }
    }

    /// Like [`Function::webhook`], for an async function.
    #[cfg(feature = "async")]
    pub fn webhook_async<F>(name: &str, webhook: Webhook, handler: F) -> Self
    where
        F: AsyncFn(&mut AsyncCtx, Request) -> Result<Response> + Send + Sync + 'static,
    {
        let run = async move |ctx: &mut AsyncCtx, input: &[u8]| {
            handler(ctx, request(input)?).await?.into_result()
        };
        Self { webhook: Some(webhook), ..Self::new_async(name, run) }
    }
}

pub(crate) fn request(input: &[u8]) -> Result<Request> {
    let why = "this function is a webhook; send its requests to /v1/webhooks/NAME";
    Request::decode(input).ok_or_else(|| Error::app(why))
}
