//! What the sender of a request may do.

use serde::{Deserialize, Serialize};

/// What a token allows. A cluster without tokens allows everything.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Access {
    /// The name of the token, if the cluster has tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The token's rights, such as `invoke`, with those that `admin` includes.
    pub rights: Vec<String>,
    /// The namespaces in which the token is valid, unless it is valid in all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<Vec<String>>,
}
