//! Tests of the types, of the client, and of the OpenAPI document.

mod answers;
#[cfg(feature = "client")]
mod client;
#[cfg(feature = "client")]
mod links;
#[cfg(all(feature = "client", target_os = "linux"))]
mod misbehaving;
mod openapi;

pub(crate) use openapi::schema_of_words;
