//! The clients of the [features](Feature) that only some runs use. Each one works in rounds, and gives a
//! round up if a request fails.

use std::rc::Rc;

use halfmoon_roots::carry_out;
use halfmoon_roots::command::{Command, Ended, Filter, Invoke, Invoked, Retry, State, Wait};
use halfmoon_roots::webhooks::Found;
use halfmoon_wire::{FunctionName, InstanceId, NodeId, tag};
use tokio::sync::oneshot;

use super::{Client, FunctionWork, NO_FAULT};
use crate::check::functions::{PUT_OFF, decode};
use crate::check::schedule::RARE;
use crate::plan::Feature;
use crate::random::{Concern, Random};
use crate::time::{MILLI, SECOND};
use crate::work::caller::NO_SECRET;
use crate::work::programs::{self, Program, encode_number, secret_name};
use crate::work::queues::{QUEUED, SENDER};
use crate::work::webhook::{self, REFUSES_AFTER_NS};

/// The most rounds of a client while things fail.
const ROUNDS: u64 = 8;

/// The longest pause before a client looks again at what it waits for, in ns.
const LOOK_EVERY_MAX_NS: u64 = 20 * MILLI;

/// How long a client waits at most for the end of a root to be trimmed, in ns.
const TRIMMED_WITHIN_NS: u64 = 500 * MILLI;

/// The most deliveries of one event to one engine.
const DELIVERIES_MAX: u8 = 3;

/// The number of roots that clients may ask for in queues, in each round.
const QUEUED_OF_ROUND: u64 = 12;

const OWN_ANSWER: &str = "a real request to a webhook gets the result of a real one";
const SECRET_KEPT: &str = "a call does not need a secret again that it has read before it slept";
const REPEAT_FINDS_CALL: &str = "a repeated request gets the result of its call";
const MARK_GOES: &str = "no mark waits until a function has room";

/// Whether a feature has a client at each engine.
pub(super) const fn is_everywhere(feature: Feature) -> bool {
    matches!(
        feature,
        Feature::Webhooks | Feature::Queues | Feature::Repairs | Feature::Greed | Feature::Feeds
    )
}

impl Client {
    /// Uses a feature in one round at least. `engine` is the id of the client's engine.
    pub(super) async fn use_feature(mut self, feature: Feature, engine: NodeId) {
        self.wait_until(|work| work.is_deployed.get()).await;
        if feature == Feature::Feeds {
            self.use_feeds().await;
            return;
        } else if feature == Feature::SecondStore {
            self.deploy_one(programs::with_second_store()).await;
        } else if feature == Feature::Queues {
            self.deploy_one(programs::with_queues("the first")).await;
        } else if feature == Feature::Greed {
            for application in programs::with_greed() {
                self.deploy_one(application).await;
            }
        }

        let (every_ns, mut planned_s) = (self.work.plan.faults_ns / ROUNDS, None);
        loop {
            // The rounds of all engines begin together.
            let now_ns = self.work.shared.now();
            let round = now_ns / every_ns + 1;
            self.engine.executor().sleep(round * every_ns - now_ns).await;

            match feature {
                Feature::Webhooks => self.deliver_event(round).await,
                Feature::Secrets => self.remove_secret_of_sleeper().await,
                Feature::Backlog => self.resolve_without_room().await,
                Feature::RareSchedule => self.plan_anew(&mut planned_s).await,
                Feature::SecondStore => self.trouble_second_store(engine).await,
                Feature::Queues => self.fill_queues(round).await,
                Feature::Repairs => self.release_and_start().await,
                Feature::Greed => self.flood().await,
                Feature::Feeds => unreachable!("it has no rounds"),
            };
            if self.work.is_stopped.get() {
                return;
            }
        }
    }

    /// Delivers the event of this round several times, perhaps just after a forged request with its key. The
    /// ledger notices if the event runs twice.
    async fn deliver_event(&mut self, round: u64) -> Option<()> {
        let (id, event) = (InstanceId(u128::MAX - u128::from(round)), round as u8);
        let forged = self.request(id, Program::Hook { event, delivery: None });
        let find = |reply| Command::FindWebhook(forged.function.clone(), true, reply);
        let Found::Webhook(spec) = self.ask(find).await? else { return None };

        let (reply, _answer) = oneshot::channel();
        if self.random.chance(500_000) {
            let forged = Box::new(Invoke { webhook: Some(spec.clone()), ..forged });
            carry_out(&self.engine, Command::Invoke(forged, reply), &mut |_| {});
        }

        for delivery in 0..DELIVERIES_MAX {
            // A key is free only once the end of its call is trimmed.
            if delivery == DELIVERIES_MAX - 1 && self.random.chance(300_000) {
                self.let_log_be_trimmed(id).await;
            }
            self.engine.executor().sleep(self.random.below(REFUSES_AFTER_NS << delivery)).await;
            let real = self.request(id, Program::Hook { event, delivery: Some(delivery) });
            let real = Box::new(Invoke { webhook: Some(spec.clone()), ..real });
            match self.ask(|reply| Command::Invoke(real, reply)).await {
                Some(Invoked::Ended { ended: Ended::Returned(result), .. })
                    if [PUT_OFF, webhook::last_result(event)].contains(&&result[..]) => {}
                Some(
                    wrong @ (Invoked::Ended { .. } | Invoked::KeyReused | Invoked::Parked { .. }),
                ) => {
                    self.work.report(OWN_ANSWER, format!("{id} is answered {wrong:?}"));
                }
                Some(_) | None => {}
            }
        }
        Some(())
    }

    /// Asks for some of the roots of this round, which the clients of other engines may ask for, too. Cancels
    /// a few of them, and sometimes deploys a new version. The ledger judges the log.
    async fn fill_queues(&mut self, round: u64) -> Option<()> {
        let (mut common, mut asked) =
            (Random::new(self.work.seed, Concern::Plan, !round), Vec::new());
        let functions = [&QUEUED[..], &QUEUED[..2], &[SENDER]].concat();
        for _ in 0..QUEUED_OF_ROUND {
            let (id, function) = (InstanceId(common.draw().into()), *common.pick(&functions)?);
            let number = common.below(if function == SENDER { 256 } else { 16 }) as u8;
            let program = Program::Queued { function, key: common.below(2) as u8, number };
            self.engine.executor().sleep(common.skewed(0..=20 * MILLI)).await;
            if self.random.chance(400_000) {
                continue;
            }

            let wait = if self.random.chance(500_000) { Wait::Accepted } else { Wait::Result };
            let (request, (reply, answer)) = (self.request(id, program), oneshot::channel());
            carry_out(
                &self.engine,
                Command::Invoke(Box::new(Invoke { wait, ..request }), reply),
                &mut |_| {},
            );
            asked.push((id, answer));
            if self.random.chance(100_000) {
                let (id, _) = self.random.pick(&asked)?;
                self.cancel(*id).await;
            }
        }

        if self.random.chance(100_000) {
            let function = *self.random.pick(&functions)?;
            self.cancel_sleepers(Program::Queued { function, key: 0, number: 0 }.function()).await;
        }
        if self.random.chance(200_000) {
            let salt = format!("{:x}", self.random.draw());
            self.deploy_one(programs::with_queues(&salt)).await;
        }
        Some(())
    }

    /// Cancels the suspended roots of a function as a gateway does, sometimes by force.
    async fn cancel_sleepers(&mut self, function: FunctionName) -> Option<()> {
        let filter = Box::new(Filter {
            states: vec![State::Waiting, State::Retrying],
            function: Some(function),
            namespaces: None,
            ids: None,
            limit: QUEUED_OF_ROUND as usize,
            with_suspended: true,
        });
        let force = self.random.chance(300_000);
        let waves = self.ask(|reply| Command::ChooseToCancel(filter, force, reply)).await?.ok()?;

        let cancel = if force { Command::ForceCancel } else { Command::Cancel };
        for root in waves.unfinished.into_iter().flatten() {
            self.ask(|reply| cancel(root, reply)).await?;
        }
        Some(())
    }

    /// Removes the secret of a root that sleeps. Then asks for the root, and again once it is trimmed.
    async fn remove_secret_of_sleeper(&mut self) -> Option<()> {
        let (id, number) = (self.draw_id(), self.random.draw().cast_signed());
        let (name, value) = (secret_name(id), encode_number(number));
        let (ms, is_strict) = (10 + self.random.below(60) as u8, self.random.chance(500_000));
        let keeper = Program::Keeper { ms, is_strict };
        let function = keeper.function();
        self.change_secret(function.namespace(), &name, Some(&value)).await;
        let begun_ns = self.work.shared.now();
        self.start(id, keeper).await?;
        self.wait_until(|work| work.has_slept(id)).await?;
        self.change_secret(function.namespace(), &name, None).await;

        for rule in [SECRET_KEPT, REPEAT_FINDS_CALL] {
            // Clocks differ by up to half of the time for which results are kept.
            if self.work.shared.now() > begun_ns + 10 * SECOND {
                return None;
            }
            let request = Box::new(self.request(id, keeper));
            #[expect(clippy::wildcard_enum_match_arm, reason = "any other answer ends the round")]
            match self.ask(|reply| Command::Invoke(request, reply)).await? {
                Invoked::Ended { ended: Ended::Returned(result), .. }
                    if decode(&result).first() == Some(&number) => {}
                Invoked::Retrying(Retry { error, .. })
                | Invoked::GaveUp { error }
                | Invoked::Parked { error }
                    if error.contains(NO_SECRET) =>
                {
                    self.work.report(rule, format!("{id} is told that {error}"));
                }
                wrong @ (Invoked::Ended { .. } | Invoked::KeyReused | Invoked::Parked { .. }) => {
                    self.work.report(NO_FAULT, format!("{id} is answered {wrong:?}"));
                }
                _ => return None,
            }

            if rule == SECRET_KEPT {
                self.let_log_be_trimmed(id).await;
            }
        }
        Some(())
    }

    /// Resolves the promises of more roots than the engines have room for. Those that are woken stay.
    async fn resolve_without_room(&mut self) -> Option<()> {
        let roots: Vec<_> = (0..=self.work.plan.engines).map(|_| self.draw_id()).collect();
        for root in &roots {
            self.start(*root, Program::Occupier).await?;
        }
        self.wait_until(|work| roots.iter().all(|root| work.has_slept(*root))).await?;

        let _closed = Rc::clone(&self.work.gate);
        for root in roots {
            self.resolve(root).await;
            if self
                .wait_until(|work| !work.ledger.borrow().waits().has_marker(root))
                .await
                .is_none()
            {
                self.work.report(MARK_GOES, format!("the promise of {root} keeps its mark"));
            }
        }
        Some(())
    }

    /// Deploys a weekly or a monthly schedule. Both have the same near first time, which seldom moves.
    async fn plan_anew(&mut self, planned_s: &mut Option<u64>) -> Option<()> {
        planned_s.take_if(|_| self.random.chance(150_000));
        let next_s = self.engine.log().sequencer_time_ns()? / SECOND + 1;
        let at_s = *planned_s.get_or_insert(next_s);

        // Runs begin at midnight, on a Thursday that is the first of its month.
        let days = self.random.pick(&["* * thu", "1 * *"])?;
        let cron = format!("{} {} 0 {days}", at_s % 60, at_s / 60 % 60);
        self.deploy_one(programs::scheduled(RARE, Some(&cron), "")).await;
        Some(())
    }

    /// Waits until the end of a root is trimmed, but not for long. The last record of a log stays.
    async fn let_log_be_trimmed(&self, root: InstanceId) {
        let until_ns = self.work.shared.now() + TRIMMED_WITHIN_NS;
        let is_trimmed = || self.engine.log().tag_len(tag::step(root)) == 0;
        self.wait_until(|work| {
            work.ledger.borrow().has_ended(root) && is_trimmed() || work.shared.now() > until_ns
        })
        .await;
    }

    pub(super) fn draw_id(&mut self) -> InstanceId {
        InstanceId(self.random.draw().into())
    }

    /// Sends a request once. Returns `None` unless its root is accepted, and goes on.
    pub(super) async fn start(&mut self, id: InstanceId, program: Program) -> Option<()> {
        let request = Box::new(Invoke { wait: Wait::Accepted, ..self.request(id, program) });
        let answer = self.ask(|reply| Command::Invoke(request, reply)).await?;
        (answer == Invoked::Accepted).then_some(())
    }

    /// Waits until something holds. Returns `None` shortly before everything has to have ended.
    pub(super) async fn wait_until(&self, holds: impl Fn(&FunctionWork) -> bool) -> Option<()> {
        let (plan, mut pause_ns) = (&self.work.plan, MILLI);
        while !holds(&self.work) {
            if self.work.shared.now() > plan.settle_ns + plan.faults_ns + plan.calm_ns / 10 * 9 {
                return None;
            }
            self.engine.executor().sleep(pause_ns).await;
            pause_ns = (pause_ns * 3 / 2).min(LOOK_EVERY_MAX_NS);
        }
        Some(())
    }
}

impl FunctionWork {
    /// Whether a root is suspended at a wait, or has ended.
    fn has_slept(&self, root: InstanceId) -> bool {
        let ledger = self.ledger.borrow();
        ledger.waits().is_waiting(root) || ledger.has_ended(root)
    }
}
