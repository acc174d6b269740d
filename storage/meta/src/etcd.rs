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
mod members;

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use halfmoon_tls::Certificates;

use crate::store::{ENTRIES_MAX, check_key, check_value};
use crate::{CasError, Entry, Expected, MetaError, MetaStore, Revision, helpers};
pub use address::printable_address;
use address::{Address, without_user};
use api::{Compare, KeyValue, Op, Range, RangeReply, Transaction, TransactionReply};
pub use client::http_agent;
use client::{Client, Unanswered, User};
use members::Member;

/// How long an endpoint may take for a request. etcd itself gives up after 7 s by default, and the rest is
/// for a long or slow way to it.
const REQUEST_MAX: Duration = Duration::from_secs(10);

/// If an endpoint has not answered a read within this time, the next one is asked, too. So one that hangs
/// delays the read only a little, and the answer of one that is slow still counts.
const NEXT_AFTER: Duration = Duration::from_secs(1);

/// After this time, a change is not offered to further endpoints.
const CHANGE_MAX: Duration = Duration::from_secs(10);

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

/// The path of a read.
const READ: &str = "/v3/kv/range";

/// How one endpoint has answered a read.
type ReadOutcome = Result<RangeReply, Unanswered>;

/// A [`MetaStore`] in etcd.
pub struct EtcdStore {
    client: Arc<Client>,
    endpoints: Vec<String>,
    /// Each endpoint with its health, if there are several.
    members: Vec<(String, Arc<Member>)>,
    /// The index of the endpoint that is asked first: the last one that answered, or the next one after an
    /// endpoint at which a change failed.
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
        let client = Arc::new(Client::new(access.certificates.filter(|_| has_tls), user));
        let prefix = format!("/{prefix}/");
        let several = endpoints.iter().filter(|_| endpoints.len() > 1);
        let members = several.map(|endpoint| (endpoint.clone(), Arc::default())).collect();
        Ok(Self { client, endpoints, members, preferred: AtomicUsize::new(0), prefix })
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns the key under which etcd has `key`.
    fn full_key(&self, key: &str) -> Vec<u8> {
        [self.prefix.as_bytes(), key.as_bytes()].concat()
    }

    /// Sends a transaction to one endpoint after another, until one may have received it. If none has, this
    /// begins again with the first one, for some time. Returns the last failure if no endpoint has answered.
    fn transact(&self, transaction: &Transaction) -> Result<TransactionReply, Unanswered> {
        let (began, count) = (Instant::now(), self.endpoints.len());
        let first = self.preferred.load(Ordering::Relaxed);
        let mut failures = 0;
        loop {
            let index = (first + failures) % count;
            let endpoint = &self.endpoints[index];
            let failure = match self.client.post(endpoint, "/v3/kv/txn", transaction, REQUEST_MAX) {
                Ok(answer) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(failure) => failure,
            };

            // The next request goes to another endpoint first, because this one may hang.
            self.preferred.store((index + 1) % count, Ordering::Relaxed);
            failures += 1;
            // If etcd has made the change already, a second try would look like a conflict with another
            // process.
            if failure.was_sent() || began.elapsed() >= CHANGE_MAX {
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

    /// Reads keys. A read has no effect, so several endpoints may have it at once, and the first answer
    /// counts. It fails once each endpoint has failed, and there is no reason to go on asking.
    fn range(&self, range: Range) -> Result<RangeReply, MetaError> {
        let (began, count) = (Instant::now(), self.endpoints.len());
        let first = self.preferred.load(Ordering::Relaxed);
        let mut unasked = (0..count).map(|offset| (first + offset) % count);
        let range = Arc::new(range);
        let (sender, answers) = channel();
        // For each endpoint that has failed: whether its last failure was temporary.
        let mut failed = vec![None; count];

        loop {
            if let Some(index) = unasked.next() {
                self.begin_read(index, Arc::downgrade(&range), sender.clone());
            }
            let Ok((index, answer)) = answers.recv_timeout(NEXT_AFTER) else { continue };
            let failure = match answer {
                Ok(reply) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(reply);
                }
                Err(failure) => failure,
            };

            failed[index] = Some(failure.is_temporary());
            let may_pass = failed.contains(&Some(true)) && began.elapsed() < REFUSED_MAX;
            if !failed.contains(&None) && !may_pass {
                return Err(failure.into());
            }
        }
    }

    /// Lets another thread send a read to one endpoint, and again after each temporary failure, as long as
    /// the caller holds the `range`. Each outcome goes to `answers`, with the endpoint's index.
    fn begin_read(&self, index: usize, range: Weak<Range>, answers: Sender<(usize, ReadOutcome)>) {
        let (client, endpoint) = (Arc::clone(&self.client), self.endpoints[index].clone());
        let (outcomes, own) = (answers.clone(), range.upgrade());
        let begun = helpers::begin(Box::new(move || {
            // The thread has a copy of its own, so that it does not keep the others asking.
            while let Some(range) = range.upgrade().map(|range| Range::clone(&range)) {
                let outcome: ReadOutcome = client.post(&endpoint, READ, &range, REQUEST_MAX);
                let is_temporary = outcome.as_ref().is_err_and(Unanswered::is_temporary);
                if outcomes.send((index, outcome)).is_err() || !is_temporary {
                    return;
                }
                std::thread::sleep(PAUSE);
            }
        }));

        // Without a thread, the endpoints are asked one after the other, and each only once.
        if let (Err(_), Some(range)) = (begun, own) {
            let outcome = self.client.post(&self.endpoints[index], READ, &*range, REQUEST_MAX);
            answers.send((index, outcome.map_err(Unanswered::for_good))).ok();
        }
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

        let reply = self.transact(&transaction)?;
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
        let count = usize::try_from(self.range(all)?.count).unwrap_or(usize::MAX);
        if count >= ENTRIES_MAX { Err(MetaError::Full) } else { Ok(()) }
    }
}

impl MetaStore for EtcdStore {
    fn members_down(&self, within: Duration) -> Vec<String> {
        members::find_down(&self.client, &self.members, &Range::one(self.prefix.as_bytes()), within)
    }

    fn get(&self, key: &str) -> Result<Option<Entry>, MetaError> {
        check_key(key)?;
        let reply = self.range(Range::one(&self.full_key(key)))?;
        reply.kvs.into_iter().next().map(KeyValue::entry).transpose()
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
        let all = Range { limit: ENTRIES_MAX as u64 + 1, ..Range::under(&self.full_key(prefix)) };
        let reply = self.range(all)?;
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
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_change_that_could_not_be_sent_has_failed_and_is_not_unknown() {
        // Nothing can be sent to port 0.
        let store = EtcdStore::new("etcd://127.0.0.1:0").unwrap();
        let error = store.compare_and_set("a", Expected::At(Revision(3)), b"").unwrap_err();
        assert_matches!(error, CasError::Failed(MetaError::Etcd { .. }), "{error}");
    }
}
