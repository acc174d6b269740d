//! Tables that are never declared, or are declared while a root is already running.

use halfmoon::App;
use halfmoon_registry::manifest::Protocol;
use halfmoon_roots::command::{Ended, Invoked};

use super::{BINARY, Gate, Setup, TestEngine, keyed, returned, unkeyed};

/// A function that waits at the gate and writes, and one that reads. Their table is not declared.
fn app(gate: &Gate) -> App {
    let gate = gate.clone();
    let app = App::new().function("write", move |ctx, input| {
        gate.pass();
        ctx.write("t", "k", input)?;
        Ok(b"written".to_vec())
    });
    app.function("read", |ctx, _| {
        Ok(ctx.read("t", "k")?.map_or_else(|| b"none".to_vec(), |value| value.to_vec()))
    })
}

/// Checks that a function has failed because its table is not declared.
fn assert_refused(outcome: &Invoked) {
    let Invoked::Ended { ended: Ended::Failed(error), .. } = outcome else { panic!("{outcome:?}") };
    assert!(error.contains("table \"t\" was not declared"), "{error}");
    assert!(error.contains("hm_app_table"), "{error}");
}

#[test]
fn an_undeclared_table_is_refused_if_the_protocol_logs_something() {
    for protocol in [Protocol::Auto, Protocol::HalfmoonWrite, Protocol::Boki] {
        let setup = Setup { protocol: Some(protocol), ..app(&Gate::new_open()).into() };
        let mut engine = TestEngine::new(setup);
        for function in ["read", "write"] {
            assert_refused(&engine.call(keyed(function, "key", b"v")));
        }
    }
}

#[test]
fn an_undeclared_table_can_be_used_if_the_protocol_logs_nothing() {
    let setup = Setup { protocol: Some(Protocol::Unlogged), ..app(&Gate::new_open()).into() };
    let mut engine = TestEngine::new(setup);
    assert_eq!(returned(&engine.call(unkeyed("write", b"v"))), Some(&b"written"[..]));
    assert_eq!(returned(&engine.call(unkeyed("read", b""))), Some(&b"v"[..]));
}

#[test]
fn a_root_cannot_use_a_table_that_was_declared_after_its_start() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app(&gate));
    let old = engine.invoke(keyed("write", "old", b"old"));
    engine.until_at_gate(&gate, 1);
    let manifest = r#"{
        "functions": [{ "name": "write" }, { "name": "read" }],
        "tables": [{ "name": "t", "protocol": "halfmoon-write" }]
    }"#;
    engine.deploy(manifest, None, BINARY);
    gate.open();
    assert_refused(&engine.answer(old));

    assert_eq!(returned(&engine.call(keyed("read", "a", b""))), Some(&b"none"[..]));
    let new = engine.invoke(keyed("write", "new", b"new"));
    assert_eq!(returned(&engine.answer(new)), Some(&b"written"[..]));
    assert_eq!(returned(&engine.call(keyed("read", "b", b""))), Some(&b"new"[..]));
}
