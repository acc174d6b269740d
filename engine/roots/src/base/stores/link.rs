//! An engine's link to one store: its address, the requests under way, and whether it answers.
//!
//! While a store is away, no request of a function is sent. So such a call fails at once, has no write with
//! an unknown outcome, and can be suspended. Only the task that tends the store goes on
//! asking.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use halfmoon_protocol::TableSpec;

use super::contract::{Action, Answer, Request, StoreError};
use crate::base::Base;
use crate::base::secrets;

/// How long a request may take with all its tries, in ns.
const ANSWER_WITHIN_NS: u64 = 10_000_000_000;
/// How often a request is sent before its store counts as away. A single connection may break at any time.
const TRIES_MAX: u32 = 3;
/// The most requests under way to one store. Imports make nearly as many.
const REQUESTS_MAX: usize = 4096;
/// The most bytes of values in these requests.
const BYTES_MAX: usize = 256 << 20;
/// For how long a request that was hindered is reported, in ns. A hindered export is tried again sooner.
const HINDRANCE_SHOWN_NS: u64 = ANSWER_WITHIN_NS;

pub(crate) struct Link {
    namespace: String,
    secret: String,
    /// The value of the secret, as it was last read.
    address: RefCell<Option<Rc<[u8]>>>,
    /// Why the store is away. `None`: it is not.
    outage: RefCell<Option<StoreError>>,
    /// When a request was last hindered, in ns, and why. Unlike an outage, this holds no request back.
    hindrance: RefCell<Option<(u64, StoreError)>>,
    /// The number of requests under way, and the bytes of their values.
    load: Cell<(usize, usize)>,
}

/// A request under way, with the bytes of its values.
struct UnderWay<'a>(&'a Link, usize);

impl Link {
    pub(crate) fn new(namespace: &str, secret: &str) -> Self {
        let (address, outage, hindrance, load) = Default::default();
        let (namespace, secret) = (namespace.to_owned(), secret.to_owned());
        Self { namespace, secret, address, outage, hindrance, load }
    }

    pub(crate) fn outage(&self) -> Option<StoreError> {
        self.outage.borrow().clone()
    }

    /// What is wrong with the store, or with a part of it.
    pub(crate) fn problem(&self) -> Option<StoreError> {
        self.outage().or_else(|| self.hindrance.borrow().clone().map(|(_, error)| error))
    }

    /// Checks that the store can hold a table with this protocol.
    pub(crate) async fn check_protocol(
        &self,
        base: &Rc<Base>,
        table: &TableSpec,
    ) -> Result<(), StoreError> {
        let store = &base.stores.parts.store;
        if table.is_in_log() || store.takes_cells(&self.read_address(base).await?) {
            return Ok(());
        }
        let why =
            "this database holds only tables with the protocol halfmoon-read; PostgreSQL holds all";
        Err(StoreError::Unavailable(why.to_owned()))
    }

    /// Checks that the store is not away, and has room for a request with this many bytes.
    pub(crate) fn check(&self, len_bytes: usize) -> Result<(), StoreError> {
        let (requests, bytes) = self.load.get();
        if requests >= REQUESTS_MAX || bytes + len_bytes > BYTES_MAX {
            return Err(StoreError::Unavailable(format!("{requests} requests wait for it")));
        }
        self.outage().map_or(Ok(()), Err)
    }

    /// Sends a request until it is answered, or the store counts as away.
    pub(crate) async fn send(
        &self,
        base: &Rc<Base>,
        request: Request,
    ) -> Result<Answer, StoreError> {
        let _under_way = UnderWay::begin(self, len_bytes(&request.action));
        let tries = async {
            let known = self.address.borrow().clone();
            let address = match known {
                Some(address) => address,
                None => self.read_address(base).await?,
            };
            for tries in 1..TRIES_MAX {
                match base.stores.parts.store.send(&address, request.clone()).await {
                    Err(StoreError::Unavailable(_)) => {}
                    answer => return answer,
                }
                base.executor.sleep(base.backoff_ns(tries)).await;
            }
            base.stores.parts.store.send(&address, request.clone()).await
        };

        let deadline_ns = base.now_ns() + ANSWER_WITHIN_NS;
        let answer = base.executor.timeout_at(deadline_ns, tries).await.unwrap_or_else(|_| {
            let within_s = ANSWER_WITHIN_NS / 1_000_000_000;
            Err(StoreError::Unavailable(format!("no answer within {within_s} s")))
        });
        self.note(&request.action, &answer, base.now_ns());
        answer
    }

    /// Reads the secret again. If the cluster cannot tell it now, the known address stays.
    pub(crate) async fn read_address(&self, base: &Rc<Base>) -> Result<Rc<[u8]>, StoreError> {
        let revealed = Box::pin(secrets::reveal(base, &self.namespace, &self.secret)).await;
        let unread = |_| StoreError::Unavailable("its secret cannot be read now".to_owned());
        let address = revealed.map_err(unread)?.map(Rc::from);
        self.address.replace(address.clone().ok());
        address.map_err(StoreError::Unavailable)
    }

    /// Notes whether the store is away. A store may answer reads and take no writes, so only a write shows
    /// that it is back.
    fn note(&self, action: &Action, answer: &Result<Answer, StoreError>, now_ns: u64) {
        let (namespace, store) = (&self.namespace, &self.secret);
        let hindrance = match answer {
            Ok(answer) => answer.warning.clone().map(StoreError::Hindered),
            Err(error) => matches!(error, StoreError::Hindered(_)).then(|| error.clone()),
        };
        if let Some(error) = hindrance
            && self.hindrance.replace(Some((now_ns, error.clone()))).is_none()
        {
            tracing::warn!(namespace, store, %error, "a store does not serve all requests");
        }
        self.hindrance.borrow_mut().take_if(|(at_ns, _)| *at_ns + HINDRANCE_SHOWN_NS < now_ns);

        let is_read = matches!(action, Action::Look | Action::Get(_) | Action::Keys(_));
        if let Err(error @ StoreError::Unavailable(_)) = answer {
            if self.outage.replace(Some(error.clone())).is_none() {
                tracing::warn!(namespace, store, %error, "a store is away");
            }
        } else if !is_read && self.outage.take().is_some() {
            tracing::info!(namespace, store, "a store is back");
        }
    }
}

impl<'a> UnderWay<'a> {
    fn begin(link: &'a Link, len_bytes: usize) -> Self {
        link.load.update(|(requests, bytes)| (requests + 1, bytes + len_bytes));
        Self(link, len_bytes)
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.load.update(|(requests, bytes)| (requests - 1, bytes - self.1));
    }
}

/// The bytes of the values that an action writes.
pub(crate) fn len_bytes(action: &Action) -> usize {
    let Action::Put { rows, .. } = action else { return 0 };
    rows.iter().filter_map(|row| row.value.as_ref()).map(|value| value.len()).sum()
}
