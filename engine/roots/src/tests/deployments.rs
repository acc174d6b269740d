//! Deployments, and how long the cluster keeps their binaries.

use std::assert_matches;

use halfmoon_registry::manifest::Version;
use tokio::sync::oneshot;

use crate::carry_out;
use crate::command::{Command, Deployed, NotDone};
use crate::testing::{ROUNDS_MAX, TestEngine, deployment};

const MANIFEST: &[u8] = br#"{"functions":[{"name":"f"}]}"#;
/// The number of rounds that a storage node takes to answer.
const SLOW_ROUNDS: usize = 50;

#[test]
pub(super) fn a_late_deployment_is_refused() {
    for is_late in [false, true] {
        let mut engine = TestEngine::with_echo();
        let before = engine.inner.base.log.applied();
        for node in 0..3 {
            engine.world.node(node).slow = SLOW_ROUNDS;
        }

        // The deployment waits while its binary is stored.
        let (reply, mut answer) = oneshot::channel();
        let deploy = Command::Deploy(deployment(MANIFEST, b"next"), reply);
        carry_out(&engine.inner, deploy, &mut |_| {});
        let hash = Version::of(b"next").0;
        while !engine.world.node(0).store.binaries.contains_key(&hash) {
            engine.round();
        }

        assert_eq!(
            engine.inner.least_horizon(),
            Some(before),
            "the deployment holds the safe point"
        );

        if is_late {
            // The safe point passes the deployment all the same, as if the engine had been silent for long.
            let end = engine.world.log.borrow().records.len() as u64;
            engine.world.log.borrow_mut().move_safe_point(end + 1);
        }

        let mut rounds = 0..ROUNDS_MAX;
        let deployed: Deployed = loop {
            assert!(rounds.next().is_some(), "no answer came");
            engine.round();
            if let Ok(deployed) = answer.try_recv() {
                break deployed;
            }
        };

        if is_late {
            assert_matches!(deployed, Err(NotDone::Unavailable(_)));
        } else {
            assert!(deployed.is_ok(), "{deployed:?}");
        }
        assert_eq!(engine.inner.least_horizon(), None, "the safe point can move on");
    }
}
