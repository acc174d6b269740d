//! Tells the service manager (systemd, `Type=notify`) whether this process is ready, healthy or about to end.

use sd_notify::NotifyState;

/// The environment variable that names the manager's socket.
pub const SOCKET: &str = "NOTIFY_SOCKET";

/// Tells the service manager that this process is ready.
pub fn ready() {
    tell(NotifyState::Ready);
}

/// Tells the service manager that this process is about to end, as it was asked to.
pub fn stopping() {
    tell(NotifyState::Stopping);
}

/// Tells the service manager regularly that this process is healthy, if `WatchdogSec=` is set in its unit. If
/// the service manager does not hear that in time, it ends the process.
pub(crate) fn keep_alive(is_healthy: impl Fn() -> bool + Send + 'static) -> std::io::Result<()> {
    let period = sd_notify::watchdog_enabled().filter(|period| is_wanted() && !period.is_zero());
    let Some(period) = period else { return Ok(()) };

    let repeat = move || loop {
        if is_healthy() {
            tell(NotifyState::Watchdog);
        }
        std::thread::sleep(period / 2);
    };
    std::thread::Builder::new().name("watchdog".into()).spawn(repeat).map(drop)
}

/// Whether a service manager waits for a notification.
pub fn is_wanted() -> bool {
    std::env::var_os(SOCKET).is_some_and(|socket| !socket.is_empty())
}

fn tell(state: NotifyState<'_>) {
    let states = [state];
    if is_wanted()
        && let Err(error) = sd_notify::notify(&states)
    {
        tracing::warn!(%error, "the service manager cannot be told {}", states[0]);
    }
}
