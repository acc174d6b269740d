//! Tests of the types, of the client, and of the OpenAPI document.

mod answers;
#[cfg(feature = "client")]
mod client;
mod openapi;

pub(crate) use openapi::schema_of_words;
