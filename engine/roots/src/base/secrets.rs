//! The secrets of namespaces. They are objects of a table that no function can name.
//!
//! The key `NAMESPACE.NAME` has a sealed value, and the key `NAMESPACE` has the list of the namespace's
//! secrets, as JSON. The list is the [guard](halfmoon_protocol::guarded) of every change. So the limit of
//! secrets holds, however many engines set some at once.

mod cache;
mod key;
pub(crate) mod sql_steps;
pub(crate) mod survey;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use halfmoon_api::secrets::{Secret, SecretChanged, Secrets};
use halfmoon_host::value::Value;
use halfmoon_protocol::{Object, Stop, guarded};
use halfmoon_wire::SeqNum;
use serde::{Deserialize, Serialize};

use crate::base::ops::Halt;
use crate::base::{Base, Look, NotDone, tail_lease};
use cache::Cache;
use key::Unopened;
pub use key::{BadKey, SecretsKey};

/// The most secrets of a namespace. Each change writes the list of all.
pub const SECRETS_MAX: usize = 256;

const TABLE: &str = "halfmoon.secrets";

/// How often a change is tried while others of the same namespace come first.
const TRIES_MAX: u32 = 64;

const NO_KEY: &str =
    "this engine has no key for secrets; name its file with the setting `secrets_key`";

/// What an engine has for reading secrets.
pub(crate) struct Keyring {
    key: Option<SecretsKey>,
    cache: Cache,
    sql_steps: sql_steps::LastSteps,
    /// What the status says of secrets that this engine cannot read, if there are any.
    pub(crate) problem: RefCell<Option<String>>,
}

impl Keyring {
    pub(super) fn new(key: Option<SecretsKey>) -> Self {
        let (cache, sql_steps, problem) = Default::default();
        Self { key, cache, sql_steps, problem }
    }
}

/// A request to set or remove a secret.
pub struct Change {
    /// The namespace.
    pub namespace: String,
    /// The secret's name within the namespace.
    pub name: String,
    /// The value; `None` removes the secret.
    pub value: Option<Vec<u8>>,
}

/// The secrets of a namespace, by name.
type List = BTreeMap<String, Listed>;

#[derive(Serialize, Deserialize)]
struct Listed {
    /// When the secret was set, in seconds since 1970.
    time_s: u64,
    /// The id of the key that has sealed it.
    key: u64,
}

/// Sets or removes a secret.
pub(crate) async fn change(base: &Rc<Base>, change: Change) -> Result<SecretChanged, NotDone> {
    tail_lease::renew(base).await?;

    let changed = base.append_until_first(TRIES_MAX, || try_change(base, &change)).await?;
    changed.ok_or_else(|| NotDone::unavailable("other changes of secrets came first each time"))
}

/// `None`: another change has come first.
async fn try_change(
    base: &Rc<Base>,
    Change { namespace, name, value }: &Change,
) -> Result<Option<SecretChanged>, NotDone> {
    let look = Look::new(base);
    let mut list = read_list(&look, namespace).await.map_err(NotDone::unavailable)?;
    let existed = list.remove(name).is_some();
    let (guard, secret) = (list_object(namespace), secret_object(namespace, name));

    let sealed = match (value, &base.secrets.key) {
        (None, _) if !existed => return Ok(Some(SecretChanged { existed, cursor: look.at().0 })),
        (None, _) => None,
        (Some(_), None) => return Err(NotDone::Refused(NO_KEY.to_owned())),
        (Some(_), Some(_)) if list.len() >= SECRETS_MAX => {
            return Err(NotDone::Refused(format!(
                "the namespace {namespace} has {SECRETS_MAX} secrets, and may have no more"
            )));
        }
        (Some(value), Some(key)) => {
            let time_s = (base.clock_ns)() / 1_000_000_000;
            list.insert(name.clone(), Listed { time_s, key: key.id() });
            Some(Value::from(key.seal(&secret.key, value, base.random.draw())))
        }
    };

    let text = serde_json::to_vec(&list).expect("a list has only names and numbers");
    let mut writes = vec![(&guard, (!list.is_empty()).then(|| text.into())), (&secret, sealed)];
    let last_step = sql_steps::step_object(namespace, name);
    if value.is_none() {
        writes.push((&last_step, None));
    }
    match guarded::write(&look.ops, &guard, &writes, look.at()).await {
        Ok(written) => Ok(written.map(|cursor| SecretChanged { existed, cursor: cursor.0 })),
        Err(Stop::Ops(error)) => Err(NotDone::unsure(error)),
        Err(stop) => Err(NotDone::unavailable(stop)),
    }
}

/// Lists the secrets of a namespace. The error says why that is not possible now.
pub(crate) async fn list(base: &Rc<Base>, namespace: &str) -> Result<Secrets, String> {
    tail_lease::renew(base).await.map_err(|error| error.to_string())?;
    let own_key = base.secrets.key.as_ref().map(SecretsKey::id);
    let describe = |(name, Listed { time_s, key })| {
        let time = time_s.try_into().ok().and_then(|s| jiff::Timestamp::from_second(s).ok());
        Secret { name, set: time.unwrap_or_default().to_string(), readable: own_key == Some(key) }
    };

    let list = read_list(&Look::new(base), namespace).await?;
    Ok(Secrets { secrets: list.into_iter().map(describe).collect() })
}

/// The value of a secret, or why a person has to do something first.
pub(crate) async fn reveal(
    base: &Rc<Base>,
    namespace: &str,
    name: &str,
) -> Result<Result<Vec<u8>, String>, Halt> {
    let sealed = read(base, namespace, name).await?;
    Ok(open(base, namespace, name, sealed.as_ref().map(|(sealed, _)| &**sealed)))
}

/// The sealed value of a secret, if it is set.
pub(crate) async fn read(
    base: &Rc<Base>,
    namespace: &str,
    name: &str,
) -> Result<Option<(Bytes, SeqNum)>, Halt> {
    let secret = secret_object(namespace, name);
    let sealed = base.secrets.cache.read(base, &secret).await?;
    // The secret may have been set through another engine a moment ago.
    if sealed.is_none() && tail_lease::renew(base).await.is_ok() {
        return base.secrets.cache.read(base, &secret).await;
    }
    Ok(sealed)
}

/// Opens what [`read`] has found. The error says what a person has to do first.
pub(crate) fn open(
    base: &Base,
    namespace: &str,
    name: &str,
    sealed: Option<&[u8]>,
) -> Result<Vec<u8>, String> {
    let set = format!("`halfmoon secret set {name} --namespace {namespace}`");
    let sealed = sealed.ok_or_else(|| format!("the secret {name} is not set; {set} sets it"))?;
    let key = base.secrets.key.as_ref().ok_or(NO_KEY)?;
    key.open(&secret_object(namespace, name).key, sealed).map_err(|unopened| match unopened {
        Unopened::OtherKey => format!(
            "the secret {name} was encrypted with another key than this engine's; name the file of that \
             key with the setting `secrets_key`, or set the secret again with {set}"
        ),
        Unopened::Damaged => format!("the secret {name} is damaged; set it again with {set}"),
    })
}

async fn read_list(look: &Look, namespace: &str) -> Result<List, String> {
    match guarded::read(&look.ops, &list_object(namespace), look.at()).await {
        Ok(Some(text)) => serde_json::from_slice(&text.bytes())
            .map_err(|error| format!("the list of secrets does not parse: {error}")),
        Ok(None) => Ok(List::new()),
        Err(stop) => Err(stop.to_string()),
    }
}

fn list_object(namespace: &str) -> Object {
    Object { table: TABLE.into(), key: namespace.as_bytes().into() }
}

fn secret_object(namespace: &str, name: &str) -> Object {
    Object { table: TABLE.into(), key: format!("{namespace}.{name}").into_bytes().into() }
}

/// Leaves out the value.
impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Change").field("name", &self.name).finish_non_exhaustive()
    }
}
