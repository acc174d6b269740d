//! The adapter of a test: a real one if `cargo xtask rdma` has made one, and otherwise the stand-in.

use std::process::Command;

use halfmoon_reactor::SharedReactor;

use super::wait_for;
use crate::stand_in::{self, Profile, StandIn};
use crate::{Choice, Rdma};

/// The variable with the address of a real adapter.
const REAL: &str = "HALFMOON_TEST_RDMA";

thread_local! {
    static STAND_IN: Option<StandIn> = std::env::var(REAL).is_err().then(|| StandIn::new(Profile::BNXT));
}

fn stand_in() -> Option<StandIn> {
    STAND_IN.with(Clone::clone)
}

/// The address of the adapter.
pub(crate) fn host() -> String {
    std::env::var(REAL).unwrap_or_else(|_| "127.0.0.1".to_owned())
}

pub(crate) fn transport(reactor: SharedReactor) -> Rdma {
    match stand_in() {
        Some(machine) => machine.transport(reactor, Choice::Rdma),
        None => Rdma::new(reactor, Choice::Rdma),
    }
}

/// An adapter for tests that remove it. A real one has a network interface of its own.
pub(crate) struct RemovableDevice;

impl RemovableDevice {
    pub(crate) fn new() -> Self {
        if stand_in().is_none() {
            run("ip link add own0 type veth peer name own1");
            run("ip addr add 10.9.1.1/24 dev own0");
            run("ip link set own0 up");
            run("ip link set own1 up");
            Self::add();
        }
        Self
    }

    pub(crate) fn host() -> &'static str {
        stand_in().map_or("10.9.1.1", |_| "127.0.0.1")
    }

    pub(crate) fn name() -> &'static str {
        stand_in().map_or("rxe_own", |_| stand_in::NAME)
    }

    pub(crate) fn add() {
        match stand_in() {
            Some(machine) => machine.plug_in(),
            None => run("rdma link add rxe_own type rxe netdev own0"),
        }
    }

    /// Removes the adapter. That ends only when all programs have closed it, so `turn` runs them.
    pub(crate) fn remove(mut turn: impl FnMut()) {
        let is_removed: &mut dyn FnMut() -> bool = if let Some(machine) = stand_in() {
            machine.unplug();
            &mut move || machine.counts().open == 0
        } else {
            let removal = std::thread::spawn(|| run("rdma link delete rxe_own"));
            &mut move || removal.is_finished()
        };
        wait_for("the end of the removal", || {
            turn();
            is_removed()
        });
    }
}

impl Drop for RemovableDevice {
    fn drop(&mut self) {
        // The device is removed together with its interface, if it still exists.
        if stand_in().is_none() {
            run("ip link delete own0");
        }
    }
}

fn run(line: &str) {
    let mut words = line.split(' ');
    assert!(Command::new(words.next().unwrap()).args(words).status().unwrap().success(), "{line}");
}
