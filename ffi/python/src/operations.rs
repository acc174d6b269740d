//! The operations of a function. Each calls the method of the Rust SDK that has its name.

use std::time::{Duration, SystemTime};

use halfmoon::{Error, Level, Limits, Until, embed};

use crate::app::choose;
use crate::attempt::Attempt;
use crate::buffers::{Copied, Draft, View};
use crate::errors::exception;
use crate::step::Step;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes as Bytes, PyBackedStr as Text};

/// The levels of lines in the log, by their names.
pub(crate) const LEVELS: [(&str, Level); 4] = [
    ("debug", Level::Debug),
    ("info", Level::Info),
    ("warning", Level::Warn),
    ("error", Level::Error),
];

#[pyclass(frozen, module = "halfmoon._native")]
pub(crate) struct Operations(Py<Attempt>);

/// A call that was begun. Python joins it once at most.
#[pyclass(frozen, module = "halfmoon._native")]
pub(crate) struct Pending(halfmoon::Pending);

/// A condition of a wait.
#[derive(FromPyObject)]
enum Condition {
    /// The table, the key, and the value that the function has seen.
    Changed(Text, Bytes, Option<Bytes>),
    Ended(Py<Pending>),
}

/// The fields of an [`embed::Origin`].
type Origin = (Vec<String>, String, Vec<u8>, Vec<String>);

/// The result of a call, or the exception that stands for its error.
struct Joined(halfmoon::Result<halfmoon::Value>);

impl<'py> IntoPyObject<'py> for Joined {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Ok(match self.0 {
            Ok(value) => Copied(value).into_pyobject(py)?.into_any(),
            Err(error) => exception(error).into_value(py).into_bound(py).into_any(),
        })
    }
}

fn time(ns: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_nanos(ns)
}

#[pymethods]
impl Operations {
    #[new]
    const fn new(attempt: Py<Attempt>) -> Self {
        Self(attempt)
    }

    fn read(&self, table: Text, key: Bytes) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| Ok(it.ctx.read(&table, key).await?.map(Copied)))
    }

    fn read_many(&self, table: Text, keys: Vec<Bytes>) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| {
            let values = it.ctx.read_many(&table, &keys).await?;
            Ok(values.into_iter().map(|value| value.map(Copied)).collect::<Vec<_>>())
        })
    }

    fn read_latest(&self, table: Text, key: Bytes) -> PyResult<Step> {
        let attempt = self.0.get();
        attempt.begin(async move |mut it| Ok(it.ctx.read_latest(&table, key).await?.map(Copied)))
    }

    fn view(&self, table: Text, key: Bytes) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| Ok(it.ctx.read(&table, key).await?.map(View)))
    }

    fn write(&self, table: Text, key: Bytes, value: Bytes) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| it.ctx.write(&table, key, value).await)
    }

    /// `rewrite` reads JSON by the table's type, and writes it again. It may raise any exception.
    fn note_read(
        &self,
        table: &str,
        key: &[u8],
        value: &[u8],
        rewrite: Py<PyAny>,
        removed: Vec<String>,
    ) -> PyResult<()> {
        let rewrite = move |json: &[u8]| {
            Python::attach(|py| rewrite.bind(py).call1((json,))?.extract::<Vec<u8>>()).ok()
        };
        self.0.get().with_runner(|it| it.note_read(table, key, value, rewrite, removed))
    }

    fn note_refusal(&self, why: &str) -> PyResult<()> {
        self.0.get().with_runner(|it| it.note_refusal(Error::retry(why)))
    }

    fn note_unread_result(&self, why: &str) -> PyResult<()> {
        self.0.get().with_runner(|it| it.note_unread_result(why))
    }

    fn note_unreadable(&self, why: &str) -> PyResult<()> {
        self.0.get().with_runner(|it| it.note_unreadable(why))
    }

    fn note_call_by_name(&self) -> PyResult<()> {
        self.0.get().with_runner(embed::Runner::note_call_by_name)
    }

    /// `origins` returns the parts of the value that the function has read.
    fn with_unknown_fields(
        &self,
        table: &str,
        key: &[u8],
        json: &[u8],
        origins: &Bound<'_, PyAny>,
    ) -> PyResult<Vec<u8>> {
        let origins = move || {
            // Without origins, only the contents of the parts are compared.
            let found = origins.call0().and_then(|found| found.extract::<Vec<Origin>>());
            let origin =
                |(path, table, key, stored_path)| embed::Origin { path, table, key, stored_path };
            found.unwrap_or_default().into_iter().map(origin).collect()
        };
        let keep =
            |it: &mut embed::Runner| it.with_unknown_fields(table, key, json.to_vec(), origins);
        self.0.get().with_runner(keep)?.map_err(exception)
    }

    fn draft(&self, len: usize) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| it.ctx.draft(len).await.map(Draft::new))
    }

    fn write_draft(&self, table: Text, key: Bytes, draft: &Draft) -> PyResult<Step> {
        let draft = draft.take()?;
        self.0.get().begin(async move |mut it| it.ctx.write_draft(&table, key, draft).await)
    }

    fn delete(&self, table: Text, key: Bytes) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| it.ctx.delete(&table, key).await)
    }

    fn fence(&self) -> PyResult<Step> {
        self.0.get().begin(async |mut it| it.ctx.fence().await)
    }

    fn scan(&self, table: Text, prefix: Bytes, after: Option<Bytes>) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| {
            let page = it.ctx.scan(&table, prefix, after.as_deref()).await?;
            Ok((page.keys, page.next))
        })
    }

    fn begin_transaction(&self) -> PyResult<Step> {
        self.0.get().begin(async |mut it| it.begin_transaction().await)
    }

    fn write_in_transaction(
        &self,
        table: Text,
        key: Bytes,
        value: Option<Bytes>,
    ) -> PyResult<Step> {
        let attempt = self.0.get();
        attempt.begin(async move |mut it| {
            it.write_in_transaction(&table, &key, value.as_deref()).await
        })
    }

    fn write_at(&self, table: Text, key: Bytes, offset: usize, data: Bytes) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| it.write_at(&table, &key, offset, &data).await)
    }

    fn write_draft_in_transaction(&self, table: Text, key: Bytes, draft: &Draft) -> PyResult<Step> {
        let draft = draft.take()?;
        self.0
            .get()
            .begin(async move |mut it| it.write_draft_in_transaction(&table, &key, draft).await)
    }

    /// The step's result is false if the body has to run again.
    fn end_transaction(&self, has_failed: bool) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| {
            let result = if has_failed { Err(Error::App(Vec::new())) } else { Ok(()) };
            match it.end_transaction(result).await {
                // Python has the body's own error.
                Err(Error::App(_)) => Ok(true),
                ended => Ok(ended?.is_some()),
            }
        })
    }

    fn call(&self, function: Text, input: Bytes) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| it.ctx.call(&function, input).await.map(Copied))
    }

    fn begin_call(&self, function: Text, input: Bytes) -> PyResult<Step> {
        let attempt = self.0.get();
        attempt.begin(async move |mut it| it.ctx.begin_call(&function, input).await.map(Pending))
    }

    fn join_all(&self, calls: Vec<Py<Pending>>) -> PyResult<Step> {
        let calls: Vec<_> = calls.iter().map(|call| embed::duplicate(&call.get().0)).collect();
        self.0.get().begin(async move |mut it| {
            let joined = |result| match result {
                Err(error)
                    if embed::is_of_attempt(&error) || matches!(error, Error::InDoubt(_)) =>
                {
                    Err(error)
                }
                result => Ok(Joined(result)),
            };
            let results = it.ctx.join_all(calls).await?;
            results.into_iter().map(joined).collect::<Result<Vec<_>, _>>()
        })
    }

    /// Spawns a function, at once or at a time.
    fn spawn(
        &self,
        function: Text,
        input: Bytes,
        key: Option<Bytes>,
        at_ns: Option<u64>,
    ) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| {
            if let Some(key) = key {
                it.ctx.key_next_spawn(key);
            }
            match at_ns {
                Some(at_ns) => it.ctx.spawn_at(time(at_ns), &function, input).await,
                None => it.ctx.spawn(&function, input).await,
            }
        })
    }

    fn undo(&self, function: &str, input: &[u8]) -> PyResult<()> {
        self.0.get().with_runner(|it| it.ctx.undo(function, input))
    }

    fn now_ns(&self) -> PyResult<Step> {
        self.0.get().begin(async |mut it| it.ctx.now_ns().await)
    }

    fn random_bytes(&self) -> PyResult<Step> {
        self.0.get().begin(async |mut it| it.ctx.random_bytes().await)
    }

    fn random(&self) -> PyResult<Step> {
        self.0.get().begin(async |mut it| it.ctx.random().await)
    }

    fn uuid(&self) -> PyResult<Step> {
        self.0.get().begin(async |mut it| Ok(it.ctx.uuid().await?.0))
    }

    fn limit_next(
        &self,
        max_attempts: u32,
        retry_for: Option<Duration>,
        timeout: Option<Duration>,
    ) -> PyResult<()> {
        let limits = Limits::new().max_attempts(max_attempts);
        let limits = retry_for.map_or(limits, |time| limits.retry_for(time));
        let limits = timeout.map_or(limits, |time| limits.timeout(time));
        self.0.get().with_runner(|it| _ = it.ctx.limit_next(limits))
    }

    fn time_limit_of_next(&self) -> PyResult<Option<Duration>> {
        self.0.get().with_runner(|it| it.time_limit_of_next())
    }

    fn begin_side_effect(&self, name: Bytes, subject: Option<Bytes>) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| {
            it.ctx.name_next_effect(name);
            if let Some(subject) = subject {
                it.ctx.about_next_effect(subject);
            }
            Ok(it.begin_side_effect().await?.map(Copied))
        })
    }

    fn end_side_effect(&self, result: Bytes) -> PyResult<Step> {
        self.0
            .get()
            .begin(async move |mut it| it.end_side_effect(result.to_vec()).await.map(Copied))
    }

    fn earlier_sql_steps(&self, secret: Text) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| {
            let steps = it.earlier_sql_steps(&secret).await?;
            Ok(Vec::from_iter(steps.into_iter().map(|step| (step.id.0, step.at_s))))
        })
    }

    fn note_sql_step(&self, secret: Text, id: u128, at_s: u64, has_run: bool) -> PyResult<Step> {
        let step = embed::SqlStep { id: halfmoon::Uuid(id), at_s };
        self.0.get().begin(async move |mut it| it.note_sql_step(&secret, step, has_run).await)
    }

    fn secret(&self, name: Text) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| Ok(Copied(it.ctx.secret(&name).await?.into())))
    }

    fn after(&self, duration: Duration) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| it.ctx.after(duration).await)
    }

    fn sleep(&self, duration: Duration) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| it.ctx.sleep(duration).await)
    }

    fn wait(&self, conditions: Vec<Condition>, deadline_ns: Option<u64>) -> PyResult<Step> {
        self.0.get().begin(async move |mut it| {
            let conditions: Vec<Until<'_>> = conditions.iter().map(until).collect();
            let changed = it.ctx.wait(&conditions, deadline_ns.map(time)).await?;
            Ok(changed.map(|(index, value)| (index, value.map(Copied))))
        })
    }

    fn log(&self, level: &str, text: &str) -> PyResult<()> {
        let level = choose(level, &LEVELS)?;
        self.0.get().with_runner(|it| it.ctx.log(level, text))?.map_err(exception)
    }
}

fn until(condition: &Condition) -> Until<'_> {
    match condition {
        Condition::Changed(table, key, seen) => Until::changed(table, key, seen.as_deref()),
        Condition::Ended(call) => Until::ended(&call.get().0),
    }
}
