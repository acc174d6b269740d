//! A function in Rust that calls another one. The tests of the Python SDK use it.

use halfmoon::{App, Ctx, Result, json};
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
struct Relay {
    function: String,
    input: Value,
}

fn relay(ctx: &mut Ctx, Relay { function, input }: Relay) -> Result<Value> {
    ctx.call_json(&function, &input)
}

fn main() {
    halfmoon::serve(App::new().function("relay", json(relay)))
}
