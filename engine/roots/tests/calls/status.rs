//! The status of roots that an engine does not run.

use std::assert_matches;

use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_registry::manifest::Protocol;
use halfmoon_roots::command::{Command, RootStatus};
use halfmoon_wire::NodeId;
use halfmoon_workers::pool::PoolConfig;

use super::inherited::{app, foreign_init};
use super::{Gate, TestEngine, keyed};

#[test]
fn an_engine_that_has_not_seen_the_end_of_the_log_does_not_say_that_a_root_is_unknown() {
    let (app, pool) = (app(&Gate::default()), PoolConfig::for_cores(2));
    let mut engine = TestEngine::in_world(World::new(), app, pool, (ENGINE, INCARNATION));
    let status = engine.status(keyed("f", "key", b"in").id);
    assert_matches!(status, RootStatus::Unavailable(_));
}

#[test]
fn an_engine_that_lags_does_not_say_that_a_root_is_unknown() {
    let init = foreign_init(Protocol::HalfmoonRead);
    let mut engine = TestEngine::new(app(&Gate::default()));
    engine.rounds(20);
    engine.commit_up_to(engine.inner.log().applied().0);
    init.put_into_log_of(&engine);

    let (reply, answer) = tokio::sync::oneshot::channel();
    engine.carry_out(Command::Status(keyed("f", "key", b"in").id, reply));
    engine.rounds(20);
    engine.commit_all();
    let status = engine.answer(answer);
    assert_matches!(status, RootStatus::Elsewhere { engine: NodeId(4), .. });
}
