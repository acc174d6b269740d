//! Accepts connections, limits their number, and makes room for new ones.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::connection::{self, Activity, Limits, Service};

/// The most connections at the same time. Each takes about 10 KB while it is idle. The clients of one
/// function may wait on half of them.
const CONNECTIONS_MAX: usize = 8192;
/// The pause after the system has refused to accept a connection, usually for lack of file descriptors.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);
/// If no place is free, an idle connection is asked to close. After this time, another one is asked as well.
const ASK_ANOTHER_AFTER: Duration = Duration::from_millis(50);
/// How long a connection without a request stays open when the gateway ends.
const LAST_REQUEST_WITHIN: Duration = Duration::from_millis(200);

/// Accepts connections until the gateway is told to stop, and serves each in a task of its own.
pub(super) async fn accept_connections(
    listener: TcpListener,
    service: Service,
    limits: Limits,
    mut stopped: watch::Receiver<bool>,
) {
    let mut open = OpenConnections::new(limits.connections);
    loop {
        let accepted = tokio::select! {
            // Connections that already wait are accepted even if the gateway is told to stop.
            biased;
            accepted = listener.accept() => accepted,
            () = until_stopped(&mut stopped) => break,
        };
        match accepted {
            Ok((stream, _peer)) => {
                let place = tokio::select! {
                    biased;
                    place = open.wait_for_place() => place,
                    () = until_stopped(&mut stopped) => break,
                };
                spawn_connection(stream, place, &service, limits, &stopped);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                open.ask_one_to_close();
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            }
        }
    }

    // The gateway stops. It still serves the connections that wait in the backlog.
    match take_backlog(listener) {
        Ok(streams) => {
            for stream in streams {
                let place = tokio::time::timeout(ASK_ANOTHER_AFTER, open.wait_for_place()).await;
                let Ok(place) = place else { return };
                spawn_connection(stream, place, &service, limits, &stopped);
            }
        }
        Err(error) => tracing::warn!(%error, "cannot accept the last connections"),
    }
}

/// A place among the open connections. Dropping this value frees the place.
struct Place {
    _permit: OwnedSemaphorePermit,
    activity: Arc<Activity>,
}

fn spawn_connection(
    stream: TcpStream,
    place: Place,
    service: &Service,
    limits: Limits,
    stopped: &watch::Receiver<bool>,
) {
    let (service, stopped) = (service.clone(), stopped.clone());
    tokio::spawn(async move {
        let activity = Arc::clone(&place.activity);
        connection::serve(stream, service, limits, activity, stopped).await;
        drop(place);
    });
}

/// Takes the connections that the system has accepted, but this process has not. If the listener were dropped
/// before that, these connections would end, and their requests would get no answer.
fn take_backlog(listener: TcpListener) -> io::Result<Vec<TcpStream>> {
    let listener = listener.into_std()?;
    let mut streams = Vec::new();
    loop {
        match listener.accept() {
            Ok((stream, _peer)) => {
                stream.set_nonblocking(true)?;
                streams.push(TcpStream::from_std(stream)?);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(streams),
            Err(error) => return Err(error),
        }
    }
}

/// Waits until the gateway is told to stop, and a moment longer. In that moment, a request that was on its
/// way can still arrive. Its connection ends with its answer.
pub(super) async fn until_last_request(stopped: &mut watch::Receiver<bool>) {
    until_stopped(stopped).await;
    tokio::time::sleep(LAST_REQUEST_WITHIN).await;
}

/// Waits until the gateway is told to stop.
pub(super) async fn until_stopped(stopped: &mut watch::Receiver<bool>) {
    drop(stopped.wait_for(|stopped| *stopped).await);
}

/// How many connections there may be: [`CONNECTIONS_MAX`], or half of the files that this process may open if
/// that is less. First raises the limit on open files, as far as the system allows.
pub(super) fn connections_max() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let mut files = limit.current.unwrap_or(u64::MAX);
    let wanted = 2 * CONNECTIONS_MAX as u64;
    if files < wanted {
        let raised = wanted.min(limit.maximum.unwrap_or(u64::MAX));
        match setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum: limit.maximum })
        {
            Ok(()) => files = raised,
            Err(error) => tracing::debug!(%error, "cannot raise the limit of open files"),
        }
    }

    usize::try_from(files / 2).unwrap_or(CONNECTIONS_MAX).clamp(1, CONNECTIONS_MAX)
}

/// Counts the open connections, and knows which of them could be closed.
struct OpenConnections {
    max: usize,
    free_places: Arc<Semaphore>,
    /// What each connection does. Some of these connections have ended.
    activities: Vec<Arc<Activity>>,
}

impl OpenConnections {
    fn new(max: usize) -> Self {
        Self { max, free_places: Arc::new(Semaphore::new(max)), activities: Vec::new() }
    }

    /// Waits for a place for one more connection. If none is free, idle connections are asked to close.
    async fn wait_for_place(&mut self) -> Place {
        let permit = loop {
            if let Ok(permit) = Arc::clone(&self.free_places).try_acquire_owned() {
                break permit;
            }
            self.ask_one_to_close();
            let free = Arc::clone(&self.free_places).acquire_owned();
            if let Ok(Ok(permit)) = tokio::time::timeout(ASK_ANOTHER_AFTER, free).await {
                break permit;
            }
        };

        if self.activities.len() >= 2 * self.max {
            self.forget_ended();
        }
        let activity = Arc::new(Activity::default());
        self.activities.push(Arc::clone(&activity));
        Place { _permit: permit, activity }
    }

    /// Asks one connection to close: the one that has had nothing to do for the longest time.
    fn ask_one_to_close(&mut self) {
        self.forget_ended();
        let closable = self
            .activities
            .iter()
            .filter_map(|activity| Some((activity.closable_since()?, activity)));
        if let Some((_, activity)) = closable.min_by_key(|(since, _)| *since) {
            activity.ask_to_close();
        }
    }

    fn forget_ended(&mut self) {
        // While a connection is open, it holds a second reference to its activity.
        self.activities.retain(|activity| Arc::strong_count(activity) > 1);
    }
}
