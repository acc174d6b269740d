//! The exhaustive test of [children](crate::detached). A parent waits for its child, which may end at any
//! moment. An engine wakes the parent only if it finds a marker. A person may wake it once without a reason.

use halfmoon_wire::wait::{self, child, digest};
use halfmoon_wire::{InstanceId, SeqNum};

use super::explore::{Report, search};
use super::mock::Mock;
use super::program::root_id;
use super::queue::{request, suspension};
use super::stage::{Never, Stage};
use super::world::{TestValue, World};
use crate::payload::{Body, Entry, Launch, Seed};
use crate::root::{self, Request, Start, Started};
use crate::suspend::{self, Reason};
use crate::wait::Wait;
use crate::{Attempt, Object, Ops as _, Stop, watch};

type Stopped = Stop<TestValue, Never>;

/// Explores all states, or `limit` of them.
pub(crate) fn explore(limit: usize) -> Report {
    let judge = |stage: &Stage, is_final: bool| {
        let state = stage.0.borrow();
        state.violation.clone().map_or(Ok(()), Err)?;
        if is_final { check_end(&state.world).map_err(str::to_owned) } else { Ok(()) }
    };
    search(make_stage, judge, None, limit)
}

fn check_end(world: &World) -> Result<(), &'static str> {
    let object = object_of_child(world).ok_or("there is no child")?;
    let last = world.last(object.tag(), SeqNum::MAX).ok_or("the child has no object")?;
    let last = Entry::decode(&last.payload).map_err(|_| "a record is damaged")?;
    match (&last.body, last.written_value(&object)) {
        (Body::Finish { .. }, Some(None)) if last.instance == root_id(0) => Ok(()),
        _ => Err("the parent sleeps on, or has left the object of its child"),
    }
}

fn make_stage() -> Stage {
    let stage = Stage::default();
    for strand in 0..5 {
        stage.spawn(async move |mock| {
            let done = match strand {
                0 => run_parent(&mock).await,
                1 | 2 => run_child(&mock).await,
                3 => clear_marker(&mock).await,
                _ => wake_parent(&mock, SeqNum::MAX).await,
            };
            if let Err(stop) = done {
                mock.violated(format!("strand {strand}: {stop}"));
            }
        });
    }
    stage
}

fn child_of(world: &World) -> Option<InstanceId> {
    let first = world.stream(halfmoon_wire::tag::step(root_id(0))).into_iter().next()?;
    Some(Entry::decode(&first.payload).ok()?.body.detached()?.root)
}

fn object_of_child(world: &World) -> Option<Object> {
    Some(child::object(root_id(0), &child_of(world)?.0.to_be_bytes()))
}

fn look<T>(mock: &Mock, find: fn(&World) -> Option<T>) -> T {
    find(&mock.stage.0.borrow().world).expect("the child was started")
}

async fn start(
    mock: &Mock,
    root: InstanceId,
    request: Option<Request<TestValue>>,
) -> Result<Option<Box<Attempt<Mock>>>, Stopped> {
    let start = Start { root, cursor: SeqNum::ZERO, seed: Some(Seed::default()), request };
    let started = root::start(mock.clone(), start).await?;
    Ok(if let Started::Run(attempt) = started { Some(attempt) } else { None })
}

async fn run_parent(mock: &Mock) -> Result<(), Stopped> {
    let (root, plain) = (root_id(0), Request { queuing: None, ..request(false) });
    while let Some(mut attempt) = start(mock, root, Some(plain.clone())).await? {
        if attempt.carried().journals.is_empty() {
            attempt
                .call_detached(Request { launch: Launch::ChildOf(root), ..plain.clone() })
                .await?;
        }
        mock.catch_up().await;

        let object = look(mock, object_of_child);
        let conditions = vec![(object.clone(), digest(Some(child::RUNNING)))];
        let (wait, journals) =
            (Wait { conditions, deadline_ns: None, timer: None }, || Some(suspension(vec![1])));
        match attempt.wait(&wait, 0, || Ok(journals()), async |_| Ok(true)).await {
            Ok(_) => return finish(attempt, &[object.key.to_vec()]).await,
            Err(Stop::Asleep) => drop(mock.until(World::is_awake, root).await),
            Err(stop) => return Err(stop),
        }
    }
    Ok(())
}

async fn run_child(mock: &Mock) -> Result<(), Stopped> {
    mock.until(|world, _| child_of(world).is_some(), root_id(0)).await;
    match start(mock, look(mock, child_of), None).await? {
        Some(attempt) => finish(attempt, &[]).await,
        None => Ok(()),
    }
}

async fn finish(attempt: Box<Attempt<Mock>>, children: &[Vec<u8>]) -> Result<(), Stopped> {
    let ending = attempt.finish(Ok(TestValue::small(&[]))).await?;
    let mut finish = ending.finish.expect("a root has a Finish");
    finish.forget_children(children).await?;
    finish.append().await
}

async fn clear_marker(mock: &Mock) -> Result<(), Stopped> {
    let is_marked = |world: &World, _| {
        object_of_child(world).is_some_and(|it| !world.stream(wait::marker(&it).tag()).is_empty())
    };
    let at = mock.until(is_marked, root_id(0)).await;
    let marked = watch::marked_at(mock, &wait::marker(&look(mock, object_of_child)), at).await?;
    wake_parent(mock, marked.unwrap_or_default()).await
}

/// Wakes the parent if it was suspended before a position.
async fn wake_parent(mock: &Mock, before: SeqNum) -> Result<(), Stopped> {
    mock.catch_up().await;
    match suspend::find(mock, root_id(0), mock.applied()).await? {
        Some(asleep) if asleep.since < before => {
            suspend::wake(mock, asleep, Reason::Changed).await.map(drop)
        }
        Some(_) | None => Ok(()),
    }
}
