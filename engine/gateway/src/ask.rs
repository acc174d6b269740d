//! Sends commands to the engine's main thread, and waits for the answers.

use std::time::{Duration, Instant};

use halfmoon_host::budget::Charge;
use halfmoon_roots::command::{Command, Invoke, Invoked};
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::Context;
use super::answer::Problem;

/// How long the main thread may take to answer, unless the client says how long it waits.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Why the main thread did not answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unanswered {
    /// The main thread did not answer in time.
    Late,
    /// The queue of commands is full.
    QueueFull,
    /// The main thread has stopped.
    Stopped,
}

impl Unanswered {
    /// The problem, if the command changes the cluster. The main thread may have begun to carry it out.
    pub(super) fn of_change(self) -> Problem {
        match self {
            Self::Late | Self::Stopped => Problem::unsure_of_change("the engine has not answered"),
            Self::QueueFull => self.into(),
        }
    }
}

impl From<Unanswered> for Problem {
    fn from(unanswered: Unanswered) -> Self {
        Self::unavailable(match unanswered {
            Unanswered::Late => "the engine did not answer in time",
            Unanswered::QueueFull => "too many requests wait for this engine",
            Unanswered::Stopped => "the engine is stopping",
        })
    }
}

/// Sends a command to the main thread, and waits for its answer.
pub(super) async fn ask<T>(
    context: &Context,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Result<T, Unanswered> {
    ask_until(context, Instant::now() + ANSWER_WITHIN, command).await
}

/// Like [`ask`], for a command that changes the cluster.
pub(super) async fn ask_to_change<T>(
    context: &Context,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Result<T, Problem> {
    ask(context, command).await.map_err(Unanswered::of_change)
}

/// Asks the main thread for a list of what the log has. An engine that starts would give an incomplete one.
pub(super) async fn ask_for_list<T>(
    context: &Context,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Result<T, Problem> {
    if !context.commands.is_caught_up() {
        return Err(Problem::unavailable("the engine has not seen the end of the log yet"));
    }
    Ok(ask(context, command).await?)
}

/// Sends a command to the main thread, and waits for its answer until `deadline`.
pub(super) async fn ask_until<T>(
    context: &Context,
    deadline: Instant,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Result<T, Unanswered> {
    answer_until(&mut send(context, command)?, deadline).await
}

/// Like [`ask_until`], for a call whose input has this memory. The main thread takes the client to wait for
/// as long as the returned channel lives.
pub(super) async fn call_until(
    context: &Context,
    deadline: Instant,
    invoke: Invoke,
    memory: Charge,
) -> (Result<Invoked, Unanswered>, oneshot::Receiver<Invoked>) {
    let (reply, mut channel) = oneshot::channel();
    if context.commands.push_charged(Command::Invoke(Box::new(invoke), reply), memory).is_err() {
        return (Err(Unanswered::QueueFull), channel);
    }
    (answer_until(&mut channel, deadline).await, channel)
}

/// Sends a command to the main thread. The time for its answer begins when that is awaited.
pub(super) fn ask_ahead<T, C: FnOnce(oneshot::Sender<T>) -> Command>(
    context: &Context,
    command: C,
) -> Result<impl Future<Output = Result<T, Unanswered>> + use<T, C>, Unanswered> {
    let mut answer = send(context, command)?;
    Ok(async move { answer_until(&mut answer, Instant::now() + ANSWER_WITHIN).await })
}

/// Sends a command to the main thread. Returns the channel of its answer.
pub(super) fn send<T>(
    context: &Context,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Result<oneshot::Receiver<T>, Unanswered> {
    let (reply, answer) = oneshot::channel();
    context.commands.push(command(reply)).map_err(|_| Unanswered::QueueFull)?;
    Ok(answer)
}

/// Waits for an answer of the main thread.
pub(super) async fn answer_until<T>(
    answer: &mut oneshot::Receiver<T>,
    deadline: Instant,
) -> Result<T, Unanswered> {
    match timeout_at(deadline.into(), answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) => Err(Unanswered::Stopped),
        Err(_) => Err(Unanswered::Late),
    }
}
