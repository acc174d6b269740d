//! The declaration of a webhook.

use halfmoon_channel::webhook;
use serde::{Deserialize, Serialize};

/// The most headers that a webhook declares. Each is looked for in every request.
const HEADERS_MAX: usize = 32;

/// A webhook, as its binary declares it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WebhookSpec {
    /// The headers that the function gets.
    pub headers: Vec<String>,
    /// The header with the idempotency key, if it is not the usual one. [`Self::key_field`] may be in its
    /// place.
    pub key_header: Option<String>,
    /// Whether the function says that its senders name no event.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub without_key: bool,
    /// How many requests without a token each engine takes a second. `None`: requests need a token.
    pub public_per_s: Option<u32>,
}

impl WebhookSpec {
    /// The path of the field in the body that has the idempotency key, if no header has it.
    #[must_use]
    pub fn key_field(&self) -> Option<&str> {
        self.key_header.as_deref()?.strip_prefix(webhook::KEY_FIELD)
    }

    /// Whether the webhook says where its key is, or that there is none. Earlier releases did not ask for
    /// that.
    #[must_use]
    pub const fn says_key(&self) -> bool {
        self.key_header.is_some() || self.without_key
    }

    /// Says what is wrong with the declaration, if anything is.
    pub(crate) fn check(&self) -> Result<(), String> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
        let key_header = self.key_header.iter().filter(|_| self.key_field().is_none());
        let mut names = self.headers.iter().chain(key_header);
        let is_bad =
            |name: &&String| !(1..=128).contains(&name.len()) || !name.bytes().all(is_allowed);
        if let Some(name) = names.find(is_bad) {
            return Err(format!("{name:?} is not the name of a header"));
        }
        let is_bad = |path: &&str| path.len() > 128 || path.split('.').any(str::is_empty);
        if let Some(path) = self.key_field().filter(is_bad) {
            return Err(format!("{path:?} is not the path of a field, such as id or data.id"));
        }
        if self.without_key && self.key_header.is_some() {
            return Err("it has a key, and is `without_key`".to_owned());
        }
        if self.headers.len() > HEADERS_MAX {
            return Err(format!("it has more than {HEADERS_MAX} headers"));
        }
        if self.key_header.as_deref() == Some("authorization") {
            return Err("the header authorization cannot be its key".to_owned());
        }
        Ok(())
    }
}
