//! The engine for tests, with the types of functions and tables.

use std::collections::BTreeMap;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, PoisonError};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Ended, FakeEngine, FakeError, harness};
use crate::json::encode;
use crate::{App, Error, JsonFunction, JsonTable, Like, Result};

type Replacement = Option<Box<dyn FnMut(&str) -> Result<Vec<u8>> + Send>>;

/// An engine in memory that takes and returns typed values. The methods of [`FakeEngine`] work on it, too.
pub struct Engine {
    untyped: FakeEngine,
    /// What replaces the side effects of each function.
    replacements: BTreeMap<String, Arc<Mutex<Replacement>>>,
}

/// Why a call in a test has no result.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The function has returned this error.
    #[error("{0}")]
    Failed(String),
    /// The call has not ended.
    #[error(transparent)]
    Engine(#[from] FakeError),
    /// A value has no JSON, or that of another type.
    #[error(transparent)]
    Json(#[from] Error),
}

impl Engine {
    /// An engine that runs the functions of `app`, as [`harness`] does.
    pub fn new(app: &App) -> io::Result<Self> {
        let (mut app, mut replacements) = (app.clone(), BTreeMap::new());
        for function in &mut app.functions {
            let replacement = Arc::<Mutex<Replacement>>::default();
            replacements.insert(function.name.clone(), Arc::clone(&replacement));
            function.stand_in = Some(Arc::new(move |name| {
                let mut replacement = replacement.lock().unwrap_or_else(PoisonError::into_inner);
                replacement.as_mut().map(|effect| effect(&String::from_utf8_lossy(name)))
            }));
        }
        Ok(Self { untyped: harness(&app)?, replacements })
    }

    /// Runs `effect` in place of each side effect of `function`, and records its result as JSON. It gets the
    /// [name](crate::Ctx::name_next_effect) of the side effect, or an empty text. An error is a failed try.
    ///
    /// # Panics
    /// If the program has no such function.
    pub fn replace_effects<In: 'static, Out: 'static, T: Serialize>(
        &mut self,
        function: JsonFunction<In, Out>,
        mut effect: impl FnMut(&str) -> Result<T> + Send + 'static,
    ) {
        let Some(replacement) = self.replacements.get(function.name()) else {
            panic!("the program has no function {:?}", function.name())
        };
        *replacement.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Box::new(move |name| encode(&effect(name)?)));
    }

    /// Runs a function to its end, as [`FakeEngine::invoke`] does.
    pub fn call<In: 'static, Out: DeserializeOwned + 'static>(
        &mut self,
        function: JsonFunction<In, Out>,
        input: impl Like<In>,
    ) -> Result<Out, CallError> {
        decode(&self.untyped.invoke(function.name(), &encode(&input)?)?)
    }

    /// Runs a function with a crash at each operation, as [`FakeEngine::call_with_crashes`] does.
    pub fn call_with_crashes<In: 'static, Out: DeserializeOwned + 'static>(
        &mut self,
        function: JsonFunction<In, Out>,
        input: impl Like<In>,
    ) -> Result<Out, CallError> {
        decode(&self.untyped.call_with_crashes(function.name(), &encode(&input)?)?)
    }

    /// Runs a function until it has ended or waits. Returns the id of the call.
    pub fn start<In: 'static, Out: 'static>(
        &mut self,
        function: JsonFunction<In, Out>,
        input: impl Like<In>,
    ) -> Result<u128, CallError> {
        Ok(self.untyped.start(function.name(), &encode(&input)?)?)
    }

    /// The result of a call of this function that was started or spawned. `None` while it waits.
    pub fn result<In, Out: DeserializeOwned>(
        &self,
        _function: JsonFunction<In, Out>,
        id: u128,
    ) -> Result<Option<Out>, CallError> {
        self.untyped.result(id).map(decode).transpose()
    }

    /// The value of an object.
    pub fn get<T: DeserializeOwned>(
        &self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        Ok(self.object(table.name(), key.as_ref()).map(serde_json::from_slice).transpose()?)
    }

    /// Sets the value of an object.
    pub fn put<T>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: impl Like<T>,
    ) -> Result<()> {
        encode(&value).map(|value| self.set_object(table.name(), key.as_ref(), &value))
    }

    /// Gives a promise a value, unless it has one. The functions that wait for it go on.
    pub fn resolve<T>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: impl Like<T>,
    ) -> Result<(), CallError> {
        Ok(self.untyped.resolve(table.name(), key.as_ref(), &encode(&value)?)?)
    }
}

fn decode<Out: DeserializeOwned>(ended: &Ended) -> Result<Out, CallError> {
    match ended {
        Ended::Returned(result) => Ok(serde_json::from_slice(result).map_err(Error::from)?),
        Ended::Failed(error) => Err(CallError::Failed(String::from_utf8_lossy(error).into_owned())),
    }
}

impl Deref for Engine {
    type Target = FakeEngine;

    fn deref(&self) -> &FakeEngine {
        &self.untyped
    }
}

impl DerefMut for Engine {
    fn deref_mut(&mut self) -> &mut FakeEngine {
        &mut self.untyped
    }
}
