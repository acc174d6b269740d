//! A metadata store in etcd, for a cluster of several machines.
//!
//! Requests go to etcd's JSON gateway (`/v3/kv/…`). Every etcd since 3.4 serves the gateway on its client
//! port. The one exception is an etcd 3.4 with a configuration file that does not turn it on.
//!
//! Keys lie under `/<prefix>/`. A change is one etcd transaction that compares the key's `mod_revision`, so
//! etcd's own order is the order of this store. Reads are linearizable.
//!
//! An *endpoint* is the address of one member of etcd, as `host:port`.
//!
//! An address that begins with `etcds://` asks for TLS, with the certificates of this process.

mod address;
mod api;
mod client;

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use halfmoon_tls::Certificates;

use crate::store::{ENTRIES_MAX, check_key, check_value};
use crate::{CasError, Entry, Expected, MetaError, MetaStore, Revision};
pub use address::printable_address;
use address::{Address, without_user};
use api::{Compare, KeyValue, Op, Range, RangeReply, Transaction, TransactionReply};
use client::{Client, Unanswered, User};

/// How long one call tries the endpoints, one after another. Each endpoint gets an equal share of this time,
/// between [`ENDPOINT_MIN`] and [`ENDPOINT_MAX`], so that an endpoint that hangs leaves time for the others.
const CALL_MAX: Duration = Duration::from_secs(10);

/// The shortest time that one endpoint gets.
const ENDPOINT_MIN: Duration = Duration::from_secs(1);

/// The longest time that one endpoint gets.
const ENDPOINT_MAX: Duration = Duration::from_secs(4);

/// How long a call keeps asking endpoints that refuse. etcd elects a leader within a second or two. The
/// caller has to wait out longer outages.
const REFUSED_MAX: Duration = Duration::from_secs(3);

/// The pause before all endpoints are asked again.
const PAUSE: Duration = Duration::from_millis(100);

/// The environment variable with the password of the user that the address names. The password is not a
/// setting, so that it is neither printed nor passed on as an argument.
const PASSWORD: &str = "HALFMOON_ETCD_PASSWORD";

/// The credentials that an etcd may ask for.
#[derive(Default)]
pub struct Access {
    /// The certificates for TLS.
    pub certificates: Option<Certificates>,
    /// The password of the user that the address names.
    pub password: Option<String>,
}

impl Access {
    /// The credentials of this process: its certificates, and the password in its environment.
    #[must_use]
    pub fn of_process() -> Self {
        Self { certificates: Certificates::chosen(), password: std::env::var(PASSWORD).ok() }
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").finish_non_exhaustive()
    }
}

/// A [`MetaStore`] in etcd.
pub struct EtcdStore {
    client: Client,
    endpoints: Vec<String>,
    /// The index of the endpoint that is asked first: the last one that answered, or the next one after an
    /// endpoint that failed.
    preferred: AtomicUsize,
    /// The prefix of all keys, with slashes at its ends.
    prefix: String,
}

impl EtcdStore {
    /// Creates the store at `address`: `etcd://[USER@]HOST:PORT[,HOST:PORT…][/PREFIX]`, or the same with
    /// `etcds://` or `https://` for an etcd with TLS. Sends nothing yet.
    ///
    /// # Errors
    /// [`MetaError::BadAddress`] if `address` is not such an address.
    pub fn new(address: &str) -> Result<Self, MetaError> {
        Self::with(address, Access::of_process())
    }

    /// Like [`Self::new`], with other certificates or another password than those of this process.
    ///
    /// # Errors
    /// Those of [`Self::new`].
    pub fn with(address: &str, access: Access) -> Result<Self, MetaError> {
        let Address { has_tls, user, endpoints, prefix } = Address::parse(address)?;
        if has_tls && access.certificates.is_none() {
            let why = "an etcd with TLS needs certificates: name their directory with --tls-dir";
            return Err(MetaError::BadAddress { address: without_user(address), why });
        }

        let password = access.password.unwrap_or_default();
        let user = user.map(|name| User { name, password });
        let client = Client::new(access.certificates.filter(|_| has_tls), user);
        let prefix = format!("/{prefix}/");
        Ok(Self { client, endpoints, preferred: AtomicUsize::new(0), prefix })
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns the key under which etcd has `key`.
    fn full_key(&self, key: &str) -> Vec<u8> {
        [self.prefix.as_bytes(), key.as_bytes()].concat()
    }

    /// Sends a request to one endpoint after another until one answers. If none does, this begins again with
    /// the first one, for some time. `may_repeat` says whether the request may be sent again after a failure.
    /// Returns the last failure if no endpoint has answered.
    fn ask<Request: serde::Serialize, Answer: serde::de::DeserializeOwned>(
        &self,
        path: &str,
        request: &Request,
        may_repeat: impl Fn(&Unanswered) -> bool,
    ) -> Result<Answer, Unanswered> {
        let (began, count) = (Instant::now(), self.endpoints.len());
        let share =
            (CALL_MAX / u32::try_from(count).unwrap_or(u32::MAX)).clamp(ENDPOINT_MIN, ENDPOINT_MAX);

        let first = self.preferred.load(Ordering::Relaxed);
        let mut failures = 0;
        loop {
            let index = (first + failures) % count;
            let timeout = share.min(CALL_MAX.saturating_sub(began.elapsed()));
            let failure = match self.client.post(&self.endpoints[index], path, request, timeout) {
                Ok(answer) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(failure) => failure,
            };

            // The next request goes to another endpoint first, because this one may hang.
            self.preferred.store((index + 1) % count, Ordering::Relaxed);
            failures += 1;
            if began.elapsed() >= CALL_MAX || !may_repeat(&failure) {
                return Err(failure);
            }

            let all_have_failed = failures % count == 0;
            if all_have_failed {
                if began.elapsed() >= REFUSED_MAX || !failure.is_temporary() {
                    return Err(failure);
                }
                std::thread::sleep(PAUSE);
            }
        }
    }

    fn range(&self, range: &Range) -> Result<RangeReply, MetaError> {
        // A read has no effect, so any member may answer it.
        Ok(self.ask("/v3/kv/range", range, |_| true)?)
    }

    /// Carries out `change` if the key is in the `expected` state, and returns the revision of the change.
    fn change(&self, key: &str, expected: Expected, change: Op) -> Result<Revision, CasError> {
        let revision = match expected {
            Expected::Absent => Revision(0),
            Expected::At(revision) => revision,
        };

        let full_key = self.full_key(key);
        let transaction = Transaction {
            compare: vec![Compare::modified_at(&full_key, revision)],
            success: vec![change],
            failure: vec![Op::Range(Range::one(&full_key))],
        };

        // Another endpoint may be tried only if this one has not received the request. Otherwise etcd might
        // have made the change already, and the second try would look like a conflict with another process.
        let may_repeat = |failure: &Unanswered| !failure.was_sent();
        let reply: TransactionReply = self.ask("/v3/kv/txn", &transaction, may_repeat)?;
        if reply.succeeded {
            return Ok(Revision(reply.header.revision));
        }

        let range = reply.responses.into_iter().find_map(|response| response.range);
        let current = range.and_then(|range| range.kvs.into_iter().next());
        Err(CasError::Conflict { current: current.map(KeyValue::entry).transpose()? })
    }

    /// Fails if there is no room for a new key. Two calls at the same time may both see the last free place.
    /// That does no harm, because the limit only bounds the size of a list of all keys.
    fn check_room(&self) -> Result<(), MetaError> {
        let all = Range { count_only: true, ..Range::under(self.prefix.as_bytes()) };
        let count = usize::try_from(self.range(&all)?.count).unwrap_or(usize::MAX);
        if count >= ENTRIES_MAX { Err(MetaError::Full) } else { Ok(()) }
    }
}

impl MetaStore for EtcdStore {
    fn get(&self, key: &str) -> Result<Option<Entry>, MetaError> {
        check_key(key)?;
        let reply = self.range(&Range::one(&self.full_key(key)))?;
        reply.kvs.into_iter().next().map(KeyValue::entry).transpose()
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
        let all = Range { limit: ENTRIES_MAX as u64 + 1, ..Range::under(&self.full_key(prefix)) };
        let reply = self.range(&all)?;
        if reply.kvs.len() > ENTRIES_MAX {
            return Err(MetaError::Full);
        }
        let mut entries = Vec::with_capacity(reply.kvs.len());
        for found in reply.kvs {
            let full_key = found.name()?;
            let key = full_key.strip_prefix(&self.prefix).unwrap_or(&full_key).to_owned();
            entries.push((key, found.entry()?));
        }
        Ok(entries)
    }

    fn compare_and_set(
        &self,
        key: &str,
        expected: Expected,
        value: &[u8],
    ) -> Result<Revision, CasError> {
        check_key(key)?;
        check_value(key, value)?;
        if expected == Expected::Absent {
            self.check_room()?;
        }
        self.change(key, expected, Op::put(&self.full_key(key), value))
    }

    fn delete(&self, key: &str, expected: Revision) -> Result<(), CasError> {
        check_key(key)?;
        self.change(key, Expected::At(expected), Op::delete(&self.full_key(key))).map(drop)
    }
}

impl fmt::Debug for EtcdStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdStore")
            .field("endpoints", &self.endpoints)
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_that_could_not_be_sent_has_failed_and_is_not_unknown() {
        // Nothing can be sent to port 0.
        let store = EtcdStore::new("etcd://127.0.0.1:0").unwrap();
        let error = store.compare_and_set("a", Expected::At(Revision(3)), b"").unwrap_err();
        assert!(matches!(error, CasError::Failed(MetaError::Etcd { .. })), "{error}");
    }
}
