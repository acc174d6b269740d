//! The last SQL step that the cluster knows of in each database. A secret names the database.
//!
//! The next step looks for it there, and so notices a database that has gone back (Q9 in `ffi/postgres`).
//! Only SDKs know what the bytes of a step mean.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use halfmoon_host::value::Value;
use halfmoon_protocol::{Object, guarded};
use halfmoon_wire::broken;

use super::cache::Cache;
use super::secret_object;
use crate::base::ops::Halt;
use crate::base::{Base, Look};

const TABLE: &str = "halfmoon.sql";
/// The pause after an engine has written a step, in ns. So steps add next to nothing to the log.
const PAUSE_NS: u64 = 1_000_000_000;
/// The most databases with a step in the last pause. An application has a few.
const DATABASES_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct LastSteps {
    written: Cache,
    /// The databases that have a task, by the keys of their objects. Each has the step that is written next.
    unwritten: RefCell<BTreeMap<Vec<u8>, Option<Bytes>>>,
}

/// The last step in the database of a secret.
pub(crate) async fn last(
    base: &Rc<Base>,
    namespace: &str,
    secret: &str,
) -> Result<Option<Bytes>, Halt> {
    let (steps, object) = (&base.secrets.sql_steps, step_object(namespace, secret));
    let unwritten = steps.unwritten.borrow().get(&*object.key).cloned().flatten();
    match unwritten {
        Some(step) => Ok(Some(step)),
        None => Ok(steps.written.read(base, &object).await?.map(|(step, _)| step)),
    }
}

/// Notes a step that has committed. It is written at once, or after the pause, unless a later one follows.
pub(crate) fn note(base: &Rc<Base>, namespace: &str, secret: &str, step: Bytes) {
    if broken!(SqlStepForgotten) {
        return;
    }
    let mut unwritten = base.secrets.sql_steps.unwritten.borrow_mut();
    let objects = [secret_object(namespace, secret), step_object(namespace, secret)];
    if let Some(next) = unwritten.get_mut(&*objects[1].key) {
        *next = Some(step);
    } else if unwritten.len() < DATABASES_MAX {
        let key = objects[1].key.clone();
        // An engine without room for a task writes a later step.
        if base.executor.spawn(keep_writing(Rc::clone(base), objects)).is_ok() {
            unwritten.insert(key.to_vec(), Some(step));
        }
    }
}

/// Writes the steps in one database, until a pause has had none.
async fn keep_writing(base: Rc<Base>, [secret, object]: [Object; 2]) {
    let unwritten = &base.secrets.sql_steps.unwritten;
    let next = || unwritten.borrow().get(&*object.key).cloned().flatten();
    while let Some(step) = next() {
        let is_written = write(&base, &secret, &object, step.clone()).await.is_ok();
        if is_written && next() == Some(step) {
            unwritten.borrow_mut().insert(object.key.to_vec(), None);
        }
        base.executor.sleep(PAUSE_NS).await;
    }
    unwritten.borrow_mut().remove(&*object.key);
}

/// Only a secret that is set has a step. So the limit of secrets holds for these objects, too.
async fn write(base: &Rc<Base>, secret: &Object, object: &Object, step: Bytes) -> Result<(), Halt> {
    let look = Look::new(base);
    if base.secrets.cache.read(base, secret).await?.is_some() {
        guarded::write(&look.ops, secret, &[(object, Some(Value::Bytes(step)))], look.at()).await?;
    }
    Ok(())
}

pub(super) fn step_object(namespace: &str, secret: &str) -> Object {
    Object { table: TABLE.into(), ..secret_object(namespace, secret) }
}
