//! Waits for requests to stop: SIGTERM, Ctrl-C, or the end of standard input.
//!
//! SIGHUP has two meanings. When a terminal is closed, it sends SIGHUP to the command in its foreground,
//! which then ends. By convention, SIGHUP also asks a server to reload its settings. A node cannot do that,
//! so it logs the signal and goes on.

use std::io::Read;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// How long a node may take to end after its supervisor has died, in addition to the time that it gives its
/// functions to end. No other process is left to kill a node that hangs.
const ORPHAN_MAX: Duration = Duration::from_secs(30);

/// Calls `stop` when this node is asked to end. `drain` is the time that the node's functions get to end.
///
/// If `until_stdin_ends` is set, the end of standard input is such a request, too. Nodes that a supervisor
/// starts use this option. Their standard input is a pipe, which closes when the supervisor ends, even if it
/// is killed.
pub fn on_request(
    until_stdin_ends: bool,
    drain: Duration,
    stop: impl Fn() + Send + Clone + 'static,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let on_signal = stop.clone();
    // A SIGHUP ends the process unless there is a handler. So the handler is made here, before the thread
    // starts.
    let hangups = {
        let _runtime = runtime.enter();
        signal(SignalKind::hangup())?
    };

    std::thread::Builder::new().name("signals".into()).spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                () = wait_for_sigterm_or_sigint() => {}
                () = log_hangups(hangups) => {}
            }
        });
        on_signal();
    })?;

    if until_stdin_ends {
        std::thread::Builder::new().name("supervisor".into()).spawn(move || {
            let mut byte = [0];
            while matches!(std::io::stdin().read(&mut byte), Ok(1)) {}
            stop();
            std::thread::sleep(ORPHAN_MAX + drain);
            tracing::error!(
                "this node did not stop in time after it was asked to, so it exits now"
            );
            crate::logging::flush();
            std::process::exit(1);
        })?;
    }
    Ok(())
}

/// Logs each SIGHUP, and never returns.
async fn log_hangups(mut hangups: Signal) {
    while hangups.recv().await.is_some() {
        tracing::info!("SIGHUP is ignored: a node does not reload its settings");
    }
    std::future::pending().await
}

/// Waits until a command is asked to end, by SIGTERM, by Ctrl-C, or by the end of its terminal.
pub async fn wait_for_sigterm_sigint_or_sighup() {
    // `nohup` starts a command with SIGHUP ignored, so that the command outlives its terminal.
    let hangups =
        if is_ignored(SignalKind::hangup()) { None } else { signal(SignalKind::hangup()).ok() };
    let terminal_closes = async {
        match hangups {
            Some(mut hangups) => drop(hangups.recv().await),
            None => std::future::pending().await,
        }
    };

    tokio::select! {
        () = wait_for_sigterm_or_sigint() => {}
        () = terminal_closes => {}
    }
}

/// Whether this process ignores a signal.
fn is_ignored(signal: SignalKind) -> bool {
    let status = procfs::process::Process::myself().and_then(|own| own.status());
    // The lowest bit is that of signal 1.
    let bits = status.map_or(0, |status| status.sigign);
    bits & (1 << (signal.as_raw_value() - 1)) != 0
}

/// Waits for SIGTERM or Ctrl-C.
async fn wait_for_sigterm_or_sigint() {
    match signal(SignalKind::terminate()) {
        Ok(mut terminate) => {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = tokio::signal::ctrl_c() => {}
            }
        }
        Err(error) => {
            tracing::warn!(%error, "SIGTERM cannot be watched; Ctrl-C still works");
            tokio::signal::ctrl_c().await.ok();
        }
    }
}
