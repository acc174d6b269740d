//! Beside a workload, one namespace has a program that starts on one engine only. Its calls end wherever they
//! are sent, each with one effect. Another namespace gets no refusal because of it.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::{Outcome, Request};
use halfmoon_programs::ONLY_AT;

use super::driver::Driver;
use super::net;
use super::plan::{ENGINES, Node};
use super::stage::{Stage, Workload};
use crate::gateways::{ANSWER_WITHIN, Gateways, RETRY_PAUSE};

/// The namespace whose program starts on [`HOME`] only, and one whose program starts everywhere.
const LONE: &str = "lone";
const PLAIN: &str = "plain";
const HOME: Node = ENGINES[0];
/// The pause between two calls under faults.
const CALL_PAUSE: Duration = Duration::from_millis(200);

/// A workload, with the two namespaces beside it.
pub(super) struct WithLoneProgram<W> {
    workload: W,
    functions: Vec<u8>,
    /// The calls of [`LONE`] that have ended.
    calls: AtomicU64,
}

impl<W> WithLoneProgram<W> {
    pub(super) fn new(workload: W, functions: &Path) -> anyhow::Result<Self> {
        let read = fs::read(functions).with_context(|| format!("cannot read {functions:?}"));
        Ok(Self { workload, functions: read?, calls: AtomicU64::new(0) })
    }

    /// Makes the next call of [`LONE`], and sends it again until it has ended.
    fn count(&self, stage: &Stage, gateways: &Gateways, is_calm: bool) -> anyhow::Result<()> {
        let number = self.calls.fetch_add(1, Ordering::Relaxed) + 1;
        let send = || {
            let outcome = gateways.call(call(LONE).key(&number.to_string()), ANSWER_WITHIN)?;
            Ok(halfmoon_cluster::returned(outcome)?.result)
        };
        let count = if is_calm { Stage::insist_in_calm(send)? } else { stage.insist(send)? };
        anyhow::ensure!(count == number.to_string(), "call {number} of {LONE} counts {count:?}");
        Ok(())
    }

    /// Each engine gets calls of [`LONE`], and no other engine is asked.
    fn call_each_engine(&self, stage: &Stage) -> anyhow::Result<()> {
        for engine in ENGINES.repeat(2) {
            self.count(stage, &only(engine), true)?;
        }
        let problems = stage.gateways.problems();
        for engine in ENGINES.into_iter().filter(|engine| *engine != HOME) {
            let words = [
                format!("engine {} cannot start the program of {LONE}.count", engine.id()),
                format!("starts on engine {}", HOME.id()),
                "cannot listen at".to_owned(),
            ];
            let is_named = problems.iter().any(|it| words.iter().all(|word| it.contains(word)));
            anyhow::ensure!(is_named, "the status does not say {words:?}: {problems:?}");
        }
        Ok(())
    }
}

impl<W: Workload> Workload for WithLoneProgram<W> {
    fn deploy(&self, stage: &Stage) -> anyhow::Result<()> {
        self.workload.deploy(stage)?;
        for (namespace, address) in [(LONE, net::address(HOME)), (PLAIN, [0; 4].into())] {
            let query = DeployQuery { namespace: Some(namespace.into()), ..DeployQuery::default() };
            let deploy = Request::deploy(self.functions.clone(), &query);
            let deploy = deploy.env(&format!("{ONLY_AT}={address}"));
            Stage::insist_in_calm(|| Ok(only(HOME).ask(&deploy)?))?;
        }

        std::thread::scope(|scope| {
            let lone = scope.spawn(|| stage.note(self.call_each_engine(stage)));
            while !lone.is_finished() {
                stage.gateways.ask(&call(PLAIN)).context("a call is refused without faults")?;
                std::thread::sleep(RETRY_PAUSE);
            }
            stage.print("a program starts on one engine only, and its calls go there");
            Ok(())
        })
    }

    fn run(&self, stage: &Stage) {
        std::thread::scope(|scope| {
            scope.spawn(|| stage.note(repeat(stage, || self.count(stage, &stage.gateways, false))));
            scope.spawn(|| stage.note(repeat(stage, || call_plain(stage))));
            self.workload.run(stage);
        });
    }

    fn judge(&self, stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
        stage.note(driver.supervise(|| self.count(stage, &stage.gateways, false)));
        println!("calls of a program of one engine: {}", self.calls.load(Ordering::Relaxed));
        self.workload.judge(stage, driver)
    }
}

/// Makes calls until the faults are over.
fn repeat(stage: &Stage, call: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    while !stage.is_over() {
        call()?;
        std::thread::sleep(CALL_PAUSE);
    }
    Ok(())
}

/// Under faults, a call may be refused for many reasons. But no fault keeps an engine from starting workers.
fn call_plain(stage: &Stage) -> anyhow::Result<()> {
    match stage.gateways.call(call(PLAIN), ANSWER_WITHIN) {
        Err(error) if error.to_string().contains("cannot start") => {
            Err(error).context("a call is refused because of another program")
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

fn call(namespace: &str) -> Request<Outcome> {
    Request::invoke(&format!("{namespace}.count"), r#""calls""#)
}

fn only(engine: Node) -> Gateways {
    Gateways::new(vec![net::gateway(engine)])
}
