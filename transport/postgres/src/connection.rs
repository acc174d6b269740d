//! One connection: how it is opened, and how it is closed.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::{AsyncMessage, CancelToken, Client};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::address::{Address, Host, Wanted};
use crate::{RUNTIME, describe, tls};

/// How long one server may take to be ready for statements, unless the address says otherwise.
const CONNECT_TIME_DEFAULT: Duration = Duration::from_secs(5);
/// How long a connection that is closing may be busy before its statement is cancelled, or the next one.
const CANCEL_PAUSE: Duration = Duration::from_millis(100);
/// How long a connection that is closing counts as open. A server that takes longer is probably gone.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);
/// The function of the server that waits for synchronous standbys. Its name is the same in all languages.
const WAIT_FOR_STANDBYS: &str = "SyncRepWaitForLSN";

/// One connection. Dropping it cancels what the server still does for it, and closes it.
pub struct Connection {
    /// Sends statements.
    pub client: Client,
    /// The queries whose columns have types that the client knows.
    pub described: BTreeSet<String>,
    has_skipped_standbys: Arc<AtomicBool>,
    pub(crate) closer: Closer,
}

/// A server that waits for a lock or a standby does not notice that a socket is closed.
pub(crate) struct Closer {
    /// It ends once the client is dropped, and the server has answered everything.
    driver: Option<JoinHandle<()>>,
    cancel: CancelToken,
    tls: MakeRustlsConnect,
    /// The place of a connection that is in use. It is free only when the connection is closed.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl Connection {
    /// Tries the hosts one by one, and each IP address of each.
    pub(crate) async fn open(address: &Address) -> Result<Self, String> {
        let tls = tls::connector(address.check, address.authorities.as_deref())?;
        let limit = address.config.get_connect_timeout().copied().unwrap_or(CONNECT_TIME_DEFAULT);
        let late = |_| format!("no connection within {limit:?}");
        let mut hosts = address.hosts.clone();
        if address.is_order_random {
            fastrand::shuffle(&mut hosts);
        }

        let mut errors = Vec::new();
        let of_each = |wanted: &Wanted| std::iter::repeat_n(*wanted, hosts.len()).zip(&hosts);
        let tries: Vec<_> = address.wanted.iter().flat_map(of_each).collect();
        for (wanted, host) in tries {
            let mut note = |why| {
                errors.push(if hosts.len() > 1 { format!("{host}: {why}") } else { why });
            };
            let ips = timeout(limit, ips_of(host)).await.map_err(late).flatten();
            for ip in ips.map_err(&mut note).unwrap_or_default() {
                let opening = Self::open_at(address, host, ip, wanted, tls.clone());
                match timeout(limit, opening).await.map_err(late).flatten() {
                    Ok(connection) => return Ok(connection),
                    Err(why) => note(why),
                }
            }
        }
        errors.dedup();
        Err(errors.join("; "))
    }

    async fn open_at(
        address: &Address,
        host: &Host,
        ip: Option<IpAddr>,
        wanted: Wanted,
        tls: MakeRustlsConnect,
    ) -> Result<Self, String> {
        let mut config = address.config.clone();
        config.host(&host.name).port(host.port);
        if let Some(ip) = ip {
            config.hostaddr(ip);
        }
        let (client, mut driver) = config.connect(tls.clone()).await.map_err(|e| describe(&e))?;

        let has_skipped_standbys = Arc::new(AtomicBool::new(false));
        let noted = Arc::clone(&has_skipped_standbys);
        let driver = RUNTIME.spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| driver.poll_message(context)).await {
                if let AsyncMessage::Notice(notice) = message
                    && notice.routine() == Some(WAIT_FOR_STANDBYS)
                {
                    noted.store(true, Ordering::SeqCst);
                }
            }
        });

        let cancel = client.cancel_token();
        let closer = Closer { driver: Some(driver), cancel, tls, permit: None };
        let connection = Self { client, described: BTreeSet::new(), has_skipped_standbys, closer };
        connection.check_is(wanted).await?;
        Ok(connection)
    }

    async fn check_is(&self, wanted: Wanted) -> Result<(), String> {
        let (condition, otherwise) = match wanted {
            Wanted::Any => return Ok(()),
            Wanted::ReadWrite => {
                ("not current_setting('transaction_read_only')::bool", "does not allow writes")
            }
            Wanted::ReadOnly => {
                ("current_setting('transaction_read_only')::bool", "is not read only")
            }
            Wanted::Primary => ("not pg_is_in_recovery()", "is a standby"),
            Wanted::Standby => ("pg_is_in_recovery()", "is no standby"),
        };
        let query = format!("select where {condition}");
        match self.client.execute_typed(&query, &[]).await {
            Ok(0) => Err(format!("the database {otherwise}")),
            Ok(_) => Ok(()),
            Err(error) => Err(describe(&error)),
        }
    }

    /// Call this after a commit. If somebody cancels the wait for a synchronous standby, the server reports
    /// success, with only a warning.
    pub fn check_standbys(&self) -> Result<(), String> {
        if self.has_skipped_standbys.swap(false, Ordering::SeqCst) {
            return Err("the wait for the synchronous standby was cancelled".to_owned());
        }
        Ok(())
    }
}

/// `None` stands for a Unix socket.
async fn ips_of(host: &Host) -> Result<Vec<Option<IpAddr>>, String> {
    if host.ip.is_some() || host.is_unix_socket() {
        return Ok(vec![host.ip]);
    }
    let found = lookup_host((&*host.name, host.port)).await.map_err(|error| error.to_string())?;
    Ok(found.map(|address| Some(address.ip())).collect())
}

impl Drop for Closer {
    fn drop(&mut self) {
        let Some(mut driver) = self.driver.take() else { return };
        let (cancel, tls, permit) = (self.cancel.clone(), self.tls.clone(), self.permit.take());
        RUNTIME.spawn(async move {
            let until_closed = async {
                while timeout(CANCEL_PAUSE, &mut driver).await.is_err() {
                    cancel.cancel_query(tls.clone()).await.ok();
                }
            };
            timeout(CLOSE_TIME_MAX, until_closed).await.ok();
            driver.abort();
            drop(permit);
        });
    }
}
