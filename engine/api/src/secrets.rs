//! Secrets. No answer has the value of one.

use serde::{Deserialize, Serialize};

/// The most bytes of a secret's value. A chain of certificates with its key fits.
pub const VALUE_MAX_BYTES: usize = 64 * 1024;

/// The query of a list of secrets.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SecretsQuery {
    /// The namespace. Without one, it is `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
}

/// The secrets of a namespace.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Secrets {
    /// The secrets, by name.
    pub secrets: Vec<Secret>,
}

/// A secret, without its value.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Secret {
    /// The secret's name within the namespace.
    pub name: String,
    /// When the secret got its value, by RFC 3339.
    pub set: String,
    /// Whether the engine that answers has the key with which the value is encrypted.
    pub readable: bool,
}

/// A secret is set or removed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SecretChanged {
    /// Whether the secret had a value before.
    pub existed: bool,
    /// A call with this cursor sees the change at any engine.
    pub cursor: u64,
}
