//! Finds out whether this engine can work, and tells the sequencers.
//!
//! An engine has a *trouble* if it cannot commit, or cannot start functions. Only the active sequencer knows
//! whether the other engines have one, too. If they do, this engine goes on as well as it can. Otherwise it
//! *stands aside*: it is not ready, begins no calls, and wakes no roots. If it still holds something up, the
//! sequencer evicts it. The engine goes on checking, and so comes back by itself.
//!
//! A single program that does not start is no trouble of the engine: see [`declines`].

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use halfmoon_client::{Blockage, Findings, Stall};
use halfmoon_host::{AcquireError, WorkerRequest};
use halfmoon_wire::health::{CHECK_EVERY_NS, EngineCheck, Fitness, Setting};
use halfmoon_wire::{InstanceId, NodeId, broken};

use super::{Calls, declines};
use crate::base::Base;
use crate::base::tree::Awaited;

/// The pause before a worker that has not started is tried again, in ns. Each try may fetch its binary.
const TRY_EVERY_NS: u64 = 5_000_000_000;

/// What an engine knows of its own trouble, and of the progress of other nodes.
#[derive(Default)]
pub(crate) struct Health {
    findings: RefCell<Findings>,
    machine: RefCell<MachineTrouble>,
    stands_aside: Cell<bool>,
}

/// Why an engine's machine cannot start functions. That outlasts an incarnation. The default is no trouble.
#[derive(Clone, Default, Debug)]
pub struct MachineTrouble {
    /// The error of the host's last check.
    failed_check: Option<String>,
    /// The last worker that the machine could not start.
    failed_start: Option<FailedStart>,
}

#[derive(Clone, Debug)]
struct FailedStart {
    root: InstanceId,
    request: WorkerRequest,
    why: String,
}

impl MachineTrouble {
    fn why(&self) -> Option<&String> {
        self.failed_check.as_ref().or(self.failed_start.as_ref().map(|start| &start.why))
    }
}

impl Health {
    /// Whether the engine leaves new work to others.
    pub(crate) fn stands_aside(&self) -> bool {
        self.stands_aside.get()
    }

    /// Notes that the machine could not start a worker.
    pub(crate) fn note_failed_start(&self, root: InstanceId, request: WorkerRequest, why: String) {
        self.machine.borrow_mut().failed_start = Some(FailedStart { root, request, why });
    }

    /// The trouble of the machine, if the engine stands aside for it.
    pub(crate) fn to_hand_down(&self) -> MachineTrouble {
        if self.stands_aside() { self.machine.borrow().clone() } else { MachineTrouble::default() }
    }

    /// Goes on with the trouble of the last incarnation.
    pub(crate) fn inherit(&self, trouble: MachineTrouble) {
        self.stands_aside.set(trouble.why().is_some());
        self.machine.replace(trouble);
    }

    /// A sentence that says why this engine cannot work, if it cannot.
    pub(crate) fn trouble(&self, me: NodeId) -> Option<String> {
        self.troubles(me).next()
    }

    fn troubles(&self, me: NodeId) -> impl Iterator<Item = String> {
        let (blockage, machine) = (self.findings.borrow().blockage, self.machine.borrow());
        let of_log = blockage.map(|it| format!("engine {me} cannot commit: {}", why_blocked(it)));
        let of_machine =
            machine.why().map(|why| format!("engine {me} cannot start functions: {why}"));
        of_log.into_iter().chain(of_machine)
    }

    /// A sentence for each node that stands still, and for each clock or setting that differs.
    pub(crate) fn problems(&self, base: &Base) -> Vec<String> {
        let (me, findings) = (base.me.engine, self.findings.borrow());
        // The status has another sentence for a member that is gone.
        let gone = base.log.members_without_lane();
        let stalls = findings.stalls.iter().filter(|(node, _)| !gone.contains(node));
        let stalls = stalls.map(|(node, stall)| describe_stall(me, *node, *stall));
        let of_programs = base.host.problems().into_iter().map(|it| format!("engine {me} {it}"));
        let standstills = self.troubles(me).chain(of_programs).chain(stalls);
        let standstills = standstills.filter(|_| !broken!(StandstillUnnamed));
        standstills.chain(findings.differences.iter().cloned()).collect()
    }
}

/// Checks the engine for as long as it lives.
pub(crate) async fn watch(calls: Rc<Calls>) {
    let (base, health) = (&calls.base, &calls.health);
    let mut logged = None;
    // Each check of the host returns the result of the one before.
    base.host.check().ok();
    loop {
        base.executor.sleep(CHECK_EVERY_NS).await;
        health.machine.borrow_mut().failed_check = base.host.check().err();
        declines::exchange_offers(&calls);
        health.findings.replace(base.log.check_nodes());
        base.log.tell_fitness(EngineCheck {
            fitness: fitness(&calls),
            clock_ahead_ns: base.lease.clock_ahead_ns.get(),
            settings: vec![Setting::new("keep_versions", base.deployments.versions_kept)],
        });

        let trouble = health.trouble(base.me.engine);
        let is_alone = health.findings.borrow().must_stand_aside.unwrap_or(health.stands_aside());
        health.stands_aside.set(trouble.is_some() && is_alone && !broken!(UnfitEngineTakesWork));
        match (&logged, &trouble) {
            (None, Some(trouble)) => tracing::warn!("{trouble}"),
            (Some(_), None) => tracing::info!("this engine can work again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        logged = trouble;
    }
}

/// Tries again to start the worker that the machine could not start. An engine that stands aside gets no
/// call that would show the end of its trouble.
pub(crate) async fn retry_failed_starts(calls: Rc<Calls>) {
    let (base, machine) = (&calls.base, &calls.health.machine);
    loop {
        base.executor.sleep(TRY_EVERY_NS).await;
        let MachineTrouble { failed_check: None, failed_start: Some(start) } =
            machine.borrow().clone()
        else {
            continue;
        };

        // The hold keeps the binary. The try does not wait for the function's other invocations.
        let _hold = base.hold(base.log.applied());
        // A root also keeps a binary that is no longer deployed.
        let is_kept = base.registry.borrow().binaries().contains(&start.request.version)
            || calls.roots.borrow().contains_key(&start.root);
        let request = WorkerRequest { recursive: true, ..start.request };
        let acquire = || Rc::clone(&base.host).acquire(request);
        if !is_kept || !matches!(acquire().await, Err(AcquireError::Machine(_))) {
            machine.borrow_mut().failed_start = None;
        }
    }
}

fn fitness(calls: &Calls) -> Fitness {
    let base = &calls.base;
    let (findings, machine) = (calls.health.findings.borrow(), calls.health.machine.borrow());
    let holds_up_root = || {
        calls.roots.borrow().values().any(|root| {
            let awaited = root.long_wait(base.now_ns()).map(|(_, awaited)| awaited);
            matches!(awaited, Some(Awaited::Worker { .. } | Awaited::WorkerOfCallee))
                || (root.is_resting() || root.attempts() > 1) && machine.failed_start.is_some()
        })
    };

    match (findings.blockage, machine.why()) {
        (Some(_), None) if findings.needs_other_sequencer => Fitness::Stranded,
        (Some(_), _) => Fitness::Stuck,
        (None, Some(_)) if holds_up_root() => Fitness::Stuck,
        (None, _) if calls.declines.is_stuck() => Fitness::Stuck,
        (None, Some(_)) => Fitness::Unfit,
        (None, None) if base.is_caught_up() && !base.is_draining() => Fitness::Fit,
        (None, None) => Fitness::Undecided,
    }
}

fn why_blocked(blockage: Blockage) -> String {
    match blockage {
        Blockage::NoQuorum => "no quorum of storage nodes answers it".to_owned(),
        Blockage::NoSequencer => "no active sequencer answers it".to_owned(),
        Blockage::SequencerCutOff(node) => {
            format!("no quorum of storage nodes answers sequencer {node}")
        }
        Blockage::Takeover(node) => format!("sequencer {node} is still taking over"),
        Blockage::NotFlushed => "it hears of no quorum that flushes the log".to_owned(),
    }
}

fn describe_stall(me: NodeId, node: NodeId, stall: Stall) -> String {
    match stall {
        Stall::Silent => format!("storage node {node} does not answer engine {me}"),
        Stall::LostBy(other) => format!("storage node {node} does not answer sequencer {other}"),
        Stall::Disk => format!("storage node {node} answers, but the log waits for its disk"),
        Stall::Store => {
            format!("storage node {node} answers, but requests wait for its state store")
        }
        Stall::Fold => {
            format!("storage node {node} answers, but trimming waits for its state store")
        }
        Stall::Slow => {
            format!("sequencer {node} is slow: its process stands still for most of the time")
        }
    }
}
