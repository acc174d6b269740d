//! Sends commands, and says what their errors mean. The driver's own methods for writes cannot set a time
//! limit, without which a router waits long for a shard that is away.

use halfmoon_roots::stores::contract::StoreError;
use mongodb::bson::{Bson, Document, Timestamp, doc};
use mongodb::error::{Error, ErrorKind};
use mongodb::{ClientSession, Database};

use crate::stores::DAMAGED;
use crate::stores::gates::{Failure, Tried};

/// How long a server may work on a command, in ms.
pub(super) const COMMAND_WITHIN_MS: u16 = 4000;
/// More documents than any `find` asks for. So its first answer has them all.
pub(super) const BATCH_DOCUMENTS: i32 = 1 << 16;
/// The code of the error that a user lacks a right.
const UNAUTHORIZED: i32 = 13;
/// The code of the error that a collection has another id than the command names, or none.
const OTHER_COLLECTION: i32 = 361;
/// The words of the error that a collection lacks the index that the command names.
const NO_SUCH_INDEX: &str = "hint provided does not correspond to an existing index";
/// How long a server may work on a command that reads a whole table, in ms.
pub(super) const SCAN_WITHIN_MS: i32 = 24 * 3_600_000;

/// The answer to a `find`.
pub(super) struct Found {
    pub(super) documents: Vec<Document>,
    pub(super) snapshot: Option<Timestamp>,
}

/// Runs a future in a task of its own. The driver does not allow that its futures are dropped.
pub(super) fn to_the_end<T: Send + 'static>(
    future: impl Future<Output = Tried<T>> + Send + 'static,
) -> impl Future<Output = Tried<T>> {
    let task = tokio::spawn(future);
    async { task.await.map_err(|_| unusable("the driver has failed"))? }
}

/// Runs a command outside of a transaction.
pub(super) async fn run(database: &Database, command: Document) -> Tried<Document> {
    let database = database.clone();
    to_the_end(async move { run_in(&database, None, command).await }).await
}

pub(super) async fn run_in(
    database: &Database,
    session: Option<&mut ClientSession>,
    mut command: Document,
) -> Tried<Document> {
    command.entry("maxTimeMS").or_insert(i32::from(COMMAND_WITHIN_MS).into());
    let reply = match session {
        Some(session) => database.run_command(command).session(session).await?,
        None => database.run_command(command).await?,
    };

    // The texts of these errors quote users' keys.
    let of_write = reply.get_array("writeErrors").ok().and_then(|errors| errors.first());
    if let Some(error) = of_write.or(reply.get("writeConcernError")).and_then(Bson::as_document) {
        let code = error.get_i32("code").unwrap_or_default();
        return Err(Failure::Passing(format!("a write has failed with the code {code}")));
    }
    Ok(reply)
}

impl Found {
    /// Fails unless the reply has all documents. Otherwise, the others would seem not to exist.
    pub(super) fn parse(mut reply: Document) -> Tried<Self> {
        let cursor = reply.get_document_mut("cursor").map_err(|_| damaged())?;
        let (Some(Bson::Array(batch)), Ok(0)) = (cursor.remove("firstBatch"), cursor.get_i64("id"))
        else {
            return Err(Failure::Passing("an answer is not complete".to_owned()));
        };

        let document = |it| if let Bson::Document(it) = it { Ok(it) } else { Err(damaged()) };
        let documents = batch.into_iter().map(document).collect::<Tried<_>>()?;
        Ok(Self { documents, snapshot: cursor.get_timestamp("atClusterTime").ok() })
    }
}

impl From<Error> for Failure {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the driver may get more kinds")]
    fn from(error: Error) -> Self {
        let why = error.kind.to_string();
        match &*error.kind {
            // Its text quotes the whole command, with users' values.
            ErrorKind::Command(error) if error.code == UNAUTHORIZED => unusable(
                "the user lacks a right. It needs the role readWrite, and with shards also \
                 enableSharding, and read on the database config",
            ),
            ErrorKind::Command(error)
                if error.code == OTHER_COLLECTION || error.message.contains(NO_SUCH_INDEX) =>
            {
                Self::Final(StoreError::GoneBack) // E14
            }
            // A server has answered, or one connection is lost. So the database as a whole is not away.
            ErrorKind::Command(_)
            | ErrorKind::Write(_)
            | ErrorKind::Io(_)
            | ErrorKind::ConnectionPoolCleared { .. } => Self::Passing(why),
            _ => unusable(&why),
        }
    }
}

/// The database serves no request, for this reason.
pub(super) fn unusable(why: &str) -> Failure {
    Failure::Final(StoreError::Unavailable(why.to_owned()))
}

pub(super) fn damaged() -> Failure {
    Failure::Final(StoreError::Hindered(DAMAGED.to_owned()))
}

/// Makes a command wait for the disks of a majority.
pub(super) fn durable(mut command: Document) -> Document {
    command.insert("writeConcern", doc! { "w": "majority", "j": true });
    command
}
