//! What an engine needs of a *store*: a database outside the cluster that holds external tables.
//!
//! A table has a [`Header`], and one [`Row`] for each object. A store keeps these rules, which the module
//! `conformance` tests:
//!
//! - An answer is sent only when the request's effect is durable. A read sees all answered requests. In a
//!   store without cells, it need only see the export that it expects, and all before that.
//! - A row keeps the write with the highest rank (E3).
//! - A put that is dated below the floor changes nothing, even if a prune runs at the same time (E3, E8).
//! - A request of another owner changes nothing. Once a transfer is answered, no request of the earlier owner
//!   takes effect (E9).
//! - A request that expects a later export than the table has changes nothing (E12).
//! - A table that may lack some of its rows is not read, because a restore brings the header back first
//!   (E14).
//! - After [`StoreError::Unavailable`], or without an answer, a request may take effect at any later time.
//!   But it is sent to the database only after its [`Ticket`] is punched (E13).

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use halfmoon_registry::Owner;
use halfmoon_wire::{InstanceId, SeqNum, WriteRank, broken};

/// The most keys in the answer to [`Action::Keys`].
pub const KEYS_MAX: usize = 1024;

/// Carries out requests in the databases of one kind.
pub trait Store {
    /// Sends a request to the database at `address`, which is the value of a secret. No error quotes it.
    fn send(&self, address: &[u8], request: Request) -> Answering;

    /// Whether the rows of the database at `address` can be cells.
    fn takes_cells(&self, _address: &[u8]) -> bool {
        true
    }
}

/// The wait for an answer. Dropping it frees what the request has taken.
pub type Answering = Pin<Box<dyn Future<Output = Result<Answer, StoreError>>>>;

/// A request about one table.
#[derive(Clone, Debug)]
pub struct Request {
    /// The table's full name.
    pub table: String,
    /// Who asks. Only [open](Action::is_open) actions work for others than the table's owner.
    pub owner: Owner,
    /// What the store has to do.
    pub action: Action,
    /// If [`Header::exports`] is lower, the table has gone back.
    pub exports_min: u64,
    /// Says whether the request was sent. All its tries have the same ticket.
    pub ticket: Ticket,
}

/// Settles whether a request may have reached its database. The store *punches* it before it sends anything,
/// or the engine *withdraws* it. Whichever comes first counts, also if they are on different threads.
#[derive(Clone, Default, Debug)]
pub struct Ticket(Arc<OnceLock<Fate>>);

#[derive(PartialEq, Eq, Debug)]
enum Fate {
    Punched,
    Withdrawn,
}

/// What a request asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Only answer with the header. No other action checks more of the table (E15).
    Look,
    /// Make the table, with the request's owner, unless it exists.
    Create,
    /// Like [`Self::Create`]. A table that lacks rows goes on with those that it has. Its floor and its
    /// exports begin at 0 again.
    Salvage,
    /// Give the table to this owner. If the era changes, the floor begins at 0 again.
    Transfer(Owner),
    /// Answer with the row of this key, if there is one. The row and the header are of one moment.
    Get(Vec<u8>),
    /// Answer with the first [`KEYS_MAX`] keys in this range that have a value, in order.
    Keys(Range<Vec<u8>>),
    /// Write rows. Their keys ascend. The table gets the number of an export only when it has all rows.
    Put {
        /// The rows.
        rows: Vec<Row>,
        /// The position that must not be below the floor.
        as_of: SeqNum,
        /// The number of the export, if the put is one.
        export: Option<u64>,
    },
    /// Raise the floor, and delete tombstones. The store may leave some for the next prune.
    Prune {
        /// The new floor, unless it is higher already.
        floor: SeqNum,
        /// The tombstones with a lower rank are deleted.
        below: Rank,
    },
}

/// What a store knows of a table, besides its rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The only one whose requests count.
    pub owner: Owner,
    /// The *floor*: tombstones from before this position may be deleted.
    pub floor: SeqNum,
    /// The highest number of an export, in all eras.
    pub exports: u64,
}

/// An object in a store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// The object's key.
    pub key: Vec<u8>,
    /// The rank of the write.
    pub rank: Rank,
    /// The value. `None`: the row is a tombstone.
    pub value: Option<Bytes>,
}

/// The place of a write among all writes to its row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rank {
    /// The era of the writer.
    pub era: u32,
    /// The rank within that era.
    pub write: WriteRank,
}

/// The answer to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    /// The header, after the request.
    pub header: Header,
    /// The row that [`Action::Get`] has found.
    pub row: Option<Row>,
    /// The keys that [`Action::Keys`] has found.
    pub keys: Vec<Vec<u8>>,
    /// Whether [`Action::Prune`] may have left tombstones for the next one.
    pub has_more: bool,
    /// What [`Action::Look`] has found to be wrong, although the table works.
    pub warning: Option<String>,
}

/// Why a request has no answer.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreError {
    /// The store does not have the table. Nothing was changed.
    #[error("the database does not have the table; does the secret name another database?")]
    Missing,
    /// The table has another owner. Nothing was changed.
    #[error("another cluster owns the table; `halfmoon table adopt` takes it over")]
    Foreign,
    /// The table lacks the export that the request expects, or some rows. Nothing was changed.
    #[error(
        "the database has gone back, and lacks writes; has a standby taken over, or is it being restored? \
         Bring back all of its later state, or go on with `halfmoon table adopt --accept-loss`"
    )]
    GoneBack,
    /// The put is dated below the floor. Nothing was changed.
    #[error("a write has come too late")]
    Late,
    /// The store cannot be used now, for this reason. The request may take effect.
    #[error("{0}")]
    Unavailable(String),
    /// The store works, but not for this request: perhaps one of its shards is away. The request may take
    /// effect.
    #[error("{0}")]
    Hindered(String),
}

impl Request {
    /// A request with a new ticket, which expects no exports.
    #[must_use]
    pub fn new(table: &str, owner: Owner, action: Action) -> Self {
        Self { table: table.to_owned(), owner, action, exports_min: 0, ticket: Ticket::default() }
    }
}

impl Action {
    /// Whether anybody may ask for this.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self, Self::Look | Self::Create | Self::Salvage)
    }
}

impl Ticket {
    /// Notes that the request is about to be sent. After an error, it must not be.
    pub fn punch(&self) -> Result<(), StoreError> {
        match self.0.get_or_init(|| Fate::Punched) {
            Fate::Punched => Ok(()),
            Fate::Withdrawn => Err(StoreError::Unavailable("the request is withdrawn".to_owned())),
        }
    }

    /// Returns true if the request was never sent. Then it never will be.
    #[must_use]
    pub fn withdraw(&self) -> bool {
        *self.0.get_or_init(|| Fate::Withdrawn) == Fate::Withdrawn || broken!(SentIsWithdrawn)
    }
}

impl Rank {
    /// The lowest rank at a position.
    #[must_use]
    pub const fn at(era: u32, cursor: SeqNum) -> Self {
        Self { era, write: WriteRank { cursor, counter: 0, instance: InstanceId(0) } }
    }

    /// Bytes that sort as the ranks do.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        let WriteRank { cursor, counter, instance } = self.write;
        let (era, cursor) = (self.era.to_be_bytes(), cursor.0.to_be_bytes());
        [&era[..], &cursor, &counter.to_be_bytes(), &instance.0.to_be_bytes()].concat()
    }

    /// Parses what [`Self::to_bytes`] has returned.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (era, rest) = bytes.split_first_chunk()?;
        let (cursor, rest) = rest.split_first_chunk()?;
        let (counter, instance) = rest.split_first_chunk()?;
        let write = WriteRank {
            cursor: SeqNum(u64::from_be_bytes(*cursor)),
            counter: u32::from_be_bytes(*counter),
            instance: InstanceId(u128::from_be_bytes(instance.try_into().ok()?)),
        };
        Some(Self { era: u32::from_be_bytes(*era), write })
    }
}

impl Answer {
    /// An answer that has only the header.
    #[must_use]
    pub const fn of(header: Header) -> Self {
        Self { header, row: None, keys: Vec::new(), has_more: false, warning: None }
    }
}
