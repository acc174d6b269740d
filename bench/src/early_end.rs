//! A run that ends early, by Ctrl-C or by an error, still reports what it has measured.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use anyhow::{anyhow, ensure};
use halfmoon_cluster::output::{print, with_causes};

/// Whether the user has asked this process to end.
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);
/// Why the run has ended early, if it has figures all the same.
static REASON: OnceLock<String> = OnceLock::new();

pub(crate) fn interrupt() {
    IS_INTERRUPTED.store(true, Ordering::Relaxed);
}

/// For a benchmark that blocks its thread, and looks for an interrupt between its loads.
pub(crate) fn watch_for_interrupt() -> anyhow::Result<()> {
    let watch =
        || crate::cluster::run_until_interrupted(std::future::pending::<anyhow::Result<()>>());
    std::thread::Builder::new().name("signals".to_owned()).spawn(watch)?;
    Ok(())
}

pub(crate) fn check_interrupted() -> anyhow::Result<()> {
    ensure!(!IS_INTERRUPTED.load(Ordering::Relaxed), "interrupted");
    Ok(())
}

/// Says why the figures are not complete. Nothing more is measured then.
pub(crate) fn reason() -> Option<&'static str> {
    REASON.get().map(String::as_str)
}

/// Prints the figures of a benchmark that writes no report. The [`reason`] is their key `warning`.
pub(crate) fn print_json(mut figures: serde_json::Value) {
    if let Some(reason) = reason() {
        figures["warning"] = reason.into();
    }
    print(&figures.to_string());
}

/// Takes the result of a part of a run. An error ends the run. It is only passed on without `has_figures`.
pub(crate) fn keep<T>(has_figures: bool, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if has_figures => {
            REASON.get_or_init(|| format!("the run has ended early: {}", with_causes(&error)));
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Runs the parts of a run in turn, until it ends.
pub(crate) fn in_parts<P, T>(
    parts: impl IntoIterator<Item = P>,
    mut run: impl FnMut(P) -> anyhow::Result<T>,
) -> anyhow::Result<Vec<T>> {
    let mut all = Vec::new();
    for part in parts.into_iter().take_while(|_| reason().is_none()) {
        all.extend(keep(!all.is_empty(), check_interrupted().and_then(|()| run(part)))?);
    }
    Ok(all)
}

/// Gives work up at an interrupt. [`crate::cluster::run_until_interrupted`] polls once more for that.
pub(crate) async fn unless_interrupted<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut work = pin!(work);
    poll_fn(|cx| match check_interrupted() {
        Ok(()) => work.as_mut().poll(cx),
        Err(error) => Poll::Ready(Err(error)),
    })
    .await
}

/// Runs rounds, numbered from 1, until the run ends. Returns how many were finished. If there is a [`reason`]
/// then, only a caller under [`crate::cluster::run_and_wind_up`] may still wait for something.
pub(crate) async fn in_rounds(
    count: u32,
    mut run: impl AsyncFnMut(u32) -> anyhow::Result<()>,
) -> anyhow::Result<u32> {
    for round in 1..=count {
        let result = unless_interrupted(run(round)).await;
        let result =
            result.map_err(|error| anyhow!("round {round} of {count}: {}", with_causes(&error)));
        if keep(round > 1, result)?.is_none() {
            return Ok(round - 1);
        }
    }
    Ok(count)
}
