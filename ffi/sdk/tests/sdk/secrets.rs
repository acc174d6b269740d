//! Tests of secrets.

use std::assert_matches;

use halfmoon::testing::{Ended, FakeError, harness};
use halfmoon::{App, Ctx, Result};

/// Tries to go on without its secret.
fn careless(ctx: &mut Ctx, _: &[u8]) -> Result<Vec<u8>> {
    let secret = ctx.secret("key");
    ctx.write("notes", "debug", format!("{secret:?}").as_bytes())?;
    Ok(secret?.text()?.into())
}

#[test]
fn a_call_does_nothing_until_its_secret_is_set_and_gets_the_latest_value() {
    let mut engine = harness(&App::new().table("notes").function("careless", careless)).unwrap();
    let parked = engine.invoke("careless", b"").unwrap_err();
    assert_matches!(&parked, FakeError::Parked { text, .. } if text.contains("key is not set"));
    assert_eq!(engine.object("notes", b"debug"), None);

    for value in ["first", "second"] {
        engine.set_secret("key", value);
        engine.interrupt_at(1);
        assert_eq!(engine.invoke("careless", b"").unwrap(), Ended::Returned(value.into()));
    }
    assert_eq!(engine.object("notes", b"debug"), Some(&b"Ok(Secret { .. })"[..]));
}
