//! A shop: a namespace with the functions for orders, its releases, and its customers.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::invocations::Progress;
use halfmoon_api::{Outcome, Request};
use halfmoon_programs::orders::{Part, Step};

use super::order::{self, Order};
use super::sender;
use crate::chaos::programs::Programs;
use crate::chaos::programs::draw::Dice;
use crate::chaos::stage::{Stage, lock};
use crate::gateways::ANSWER_WITHIN;

/// Pause between two orders.
const PAUSE: Duration = Duration::from_millis(700);
/// An order is paid when this many later ones are placed. So backups and releases find orders asleep.
const UNPAID: usize = 6;

pub(super) struct Shop {
    pub(super) namespace: &'static str,
    /// The function binary, or the bundle.
    program: Bytes,
    /// The variables that all releases have.
    variables: Vec<String>,
    release_every: Duration,
    /// The number of releases that were begun.
    releases: AtomicU64,
    /// The orders that were sent.
    orders: Mutex<Vec<Order>>,
    /// The names of those whose event was taken.
    paid: Mutex<BTreeSet<String>>,
}

impl Shop {
    pub(super) fn new(
        namespace: &'static str,
        program: &Path,
        variables: Vec<String>,
        release_every: Duration,
    ) -> anyhow::Result<Self> {
        let unread = || format!("cannot read {}", program.display());
        let program = std::fs::read(program).with_context(unread)?.into();
        let (releases, orders, paid) = Default::default();
        Ok(Self { namespace, program, variables, release_every, releases, orders, paid })
    }

    pub(super) fn orders(&self) -> Vec<Order> {
        lock(&self.orders).clone()
    }

    pub(super) fn paid(&self) -> BTreeSet<String> {
        lock(&self.paid).clone()
    }

    /// Deploys the next release, and returns its number.
    pub(super) fn release(&self, stage: &Stage) -> anyhow::Result<u64> {
        let release = self.releases.fetch_add(1, Ordering::Relaxed) + 1;
        let namespace = Some(self.namespace.to_owned());
        let query = DeployQuery { namespace, ..DeployQuery::default() };
        let request =
            Request::deploy(self.program.clone(), &query).env(&format!("RELEASE={release}"));
        let request =
            self.variables.iter().fold(request, |request, variable| request.env(variable));
        stage
            .gateways
            .ask(&request)
            .with_context(|| format!("{} is not deployed", self.namespace))?;
        self.record(stage, &format!("release {release} is deployed"))?;
        Ok(release)
    }

    /// Makes releases until the faults are over. Faults may keep each one from happening.
    pub(super) fn keep_releasing(&self, programs: &Programs, stage: &Stage) {
        let mut next = stage.now() + self.release_every;
        while !stage.is_over() {
            if stage.now() >= next && self.release(stage).is_ok() {
                programs.count("releases of shops");
                next = stage.now() + self.release_every;
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Places and pays random orders until the faults are over.
    pub(super) fn trade(
        &self,
        programs: &Programs,
        stage: &Stage,
        mut dice: Dice,
    ) -> anyhow::Result<()> {
        let mut unpaid = VecDeque::new();
        while !stage.is_over() {
            unpaid.push_back(self.place(stage, order::draw(&mut dice))?.0);
            if unpaid.len() > UNPAID
                && let Some(order) = unpaid.pop_front()
            {
                self.pay(programs, stage, &order)?;
            }
            std::thread::sleep(PAUSE);
        }
        unpaid.iter().try_for_each(|order| self.pay(programs, stage, order))
    }

    /// Places an order for each list of steps. Each first waits for its payment. Returns once they all do.
    pub(super) fn put_to_sleep(
        &self,
        stage: &Stage,
        lists: Vec<Vec<Step>>,
    ) -> anyhow::Result<Vec<Order>> {
        let place = |steps| self.place(stage, [vec![Step::Payment], steps].concat());
        let placed = lists.into_iter().map(place).collect::<anyhow::Result<Vec<_>>>()?;

        for (order, id) in &placed {
            stage.insist(|| {
                let progress = stage.gateways.ask(&Request::invocation(id))?.progress;
                let is_asleep = matches!(progress, Progress::Waiting { .. });
                anyhow::ensure!(is_asleep, "{} does not sleep: {progress:?}", order.name);
                Ok(())
            })?;
        }
        Ok(placed.into_iter().map(|(order, _)| order).collect())
    }

    /// Sends an order until an engine says that it has taken it. Returns the order, and the id of its call.
    fn place(&self, stage: &Stage, steps: Vec<Step>) -> anyhow::Result<(Order, String)> {
        let mut orders = lock(&self.orders);
        let name = format!("{}-{}", self.namespace, orders.len());
        let order = Order { name: name.clone(), steps: steps.clone() };
        orders.push(order.clone());
        drop(orders);
        self.record(stage, &format!("{name} is sent: {steps:?}"))?;

        let part = Part { order: name.clone(), name: name.clone(), steps, price: None };
        let start =
            Request::start(&format!("{}.order", self.namespace), serde_json::to_vec(&part)?);
        let start = start.key(&name).linearizable();
        let id = match stage.insist(|| Ok(stage.gateways.call(start.clone(), ANSWER_WITHIN)?)) {
            Ok(Outcome::Running(invocation)) => invocation.id,
            Ok(Outcome::Returned(returned)) => returned.id,
            Err(error) => return Err(error.context(format!("{name} is not taken"))),
        };
        self.record(stage, &format!("{name} is the call {id}"))?;
        Ok((order, id))
    }

    /// Has the event of an order's payment delivered for the first time.
    pub(super) fn pay(
        &self,
        programs: &Programs,
        stage: &Stage,
        order: &Order,
    ) -> anyhow::Result<()> {
        let name = &order.name;
        let calls = sender::deliver(stage, &stage.gateways, self.namespace, name)?;
        if let Some(calls @ 2..) = calls {
            stage.note_wrong(format!(
                "{calls} calls have taken the event of {name}, under a valid key"
            ));
        }

        lock(&self.paid).insert(name.clone());
        programs.count("orders paid");
        self.record(stage, &format!("{name} is paid"))
    }

    /// Adds a line to the history of this shop.
    fn record(&self, stage: &Stage, line: &str) -> anyhow::Result<()> {
        let path = stage.setup.folder.join(format!("history-{}", self.namespace));
        let mut file = File::options().create(true).append(true).open(path)?;
        Ok(file.write_all(format!("{:.2} s: {line}\n", stage.now().as_secs_f64()).as_bytes())?)
    }
}
