//! Tells the service manager (systemd, `Type=notify`) whether this process is ready, healthy or about to end.

use std::ffi::OsString;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The environment variable that names the manager's socket.
pub const SOCKET: &str = "NOTIFY_SOCKET";

/// Tells the service manager that this process is ready.
pub fn ready() {
    tell("READY=1");
}

/// Tells the service manager that this process is about to end, as it was asked to.
pub fn stopping() {
    tell("STOPPING=1");
}

/// Tells the service manager regularly that this process is healthy, if `WatchdogSec=` is set in its unit. If
/// the service manager does not hear that in time, it ends the process.
pub(crate) fn keep_alive(is_healthy: impl Fn() -> bool + Send + 'static) -> std::io::Result<()> {
    if !is_wanted() {
        return Ok(());
    }
    let Some(period) = watchdog_period() else { return Ok(()) };

    let repeat = move || loop {
        if is_healthy() {
            tell("WATCHDOG=1");
        }
        std::thread::sleep(period / 2);
    };
    std::thread::Builder::new().name("watchdog".into()).spawn(repeat).map(drop)
}

/// The time within which the service manager wants to hear that this process is healthy.
fn watchdog_period() -> Option<Duration> {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let is_this_process =
        number("WATCHDOG_PID").is_none_or(|process| process == u64::from(std::process::id()));
    number("WATCHDOG_USEC").filter(|us| *us > 0 && is_this_process).map(Duration::from_micros)
}

/// Whether a service manager waits for a notification.
pub fn is_wanted() -> bool {
    socket().is_some()
}

fn socket() -> Option<OsString> {
    std::env::var_os(SOCKET).filter(|socket| !socket.is_empty())
}

fn tell(state: &str) {
    let Some(socket) = socket() else { return };
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(&socket),
    };
    let sent = address
        .and_then(|address| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address));
    if let Err(error) = sent {
        tracing::warn!(%error, ?socket, "the service manager cannot be told {state}");
    }
}
