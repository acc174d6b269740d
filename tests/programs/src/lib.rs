//! Programs as data. `cargo xtask chaos --programs` draws them from a seed, and sends them to the functions
//! in `examples/programs.rs`. Those carry them out, and report what they have seen.
//!
//! Each client has objects of its own, and runs one program after the other. So a map predicts every read.

#![forbid(unsafe_code)]

pub mod orders;

use serde::{Deserialize, Serialize};

/// Every value begins with this byte, [`MARK_LEN`] times, so that a search of a file finds it.
const MARK: u8 = 0xa7;
/// The length of the mark. A backup also has the function binary, in which no run is that long.
const MARK_LEN: usize = 72;

/// The function binary has this text, and so declares that its functions wait. A copy in which the last byte
/// is another one does not, and runs on releases without waits.
pub static WAITS: [u8; 24] = *b"the programs may wait: 1";

/// If this variable has an address, the function binary starts only on the host that has it. It then has one
/// function, `count`.
pub const ONLY_AT: &str = "ONLY_AT";

/// If this variable has a number of seconds, the function binary only declares feeds with that time, and has
/// one function, `next_number`.
pub const FEEDS_S: &str = "FEEDS_S";
/// The table of that function.
pub const NUMBERS: &str = "numbers";

/// The number of a client's objects in each table. They are few, so that programs read what others wrote.
pub const KEYS: u8 = 6;

/// Whether a file has the value of an object.
#[must_use]
pub fn has_value(file: &[u8]) -> bool {
    file.split(|byte| *byte != MARK).any(|run| run.len() >= MARK_LEN)
}

/// A table. There is one for each way in which a table can be logged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Table {
    /// `halfmoon-read`, until an operator switches it.
    ReadsFree,
    /// `halfmoon-write`, until an operator switches it.
    WritesFree,
    /// `halfmoon-write`, with the relaxed order.
    Relaxed,
    /// The system chooses the protocol.
    Chosen,
    /// `boki`.
    Boki,
    /// `unlogged`. It does not protect effects, so its values only have to be whole.
    Unlogged,
    /// The table of transactions.
    Transactional,
}

impl Table {
    /// All tables.
    pub const ALL: [Self; 7] = [
        Self::ReadsFree,
        Self::WritesFree,
        Self::Relaxed,
        Self::Chosen,
        Self::Boki,
        Self::Unlogged,
        Self::Transactional,
    ];

    /// The name under which the table is declared.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ReadsFree => "reads_free",
            Self::WritesFree => "writes_free",
            Self::Relaxed => "relaxed",
            Self::Chosen => "chosen",
            Self::Boki => "boki",
            Self::Unlogged => "unlogged",
            Self::Transactional => "transactional",
        }
    }
}

/// One of a client's objects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Object(pub Table, pub u8);

/// Stands for a value, so that long values need not be sent or kept: an id, and the length of the filling.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Stamp(pub u32, pub usize);

impl Stamp {
    /// The value: the mark, the id, and a filling that follows from the id. The next id usually changes only
    /// two bytes of the filling, so that a long value is patched.
    #[must_use]
    pub fn value(self) -> Vec<u8> {
        let Self(id, len) = self;
        let mut filling = (id >> 4).to_le_bytes().repeat(len / 4 + 1);
        filling[(id as usize).wrapping_mul(7919) % (len + 1)] ^= 0xff;
        // A constant would put the mark into the function binary.
        let mark = [MARK].repeat(MARK_LEN);
        [&mark[..], &id.to_le_bytes(), &filling[..len]].concat()
    }

    /// The stamp of a value. `None` if the value is damaged.
    #[must_use]
    pub fn of(value: &[u8]) -> Option<Self> {
        let (id, filling) = value.get(MARK_LEN..)?.split_first_chunk()?;
        Some(Self(u32::from_le_bytes(*id), filling.len())).filter(|stamp| stamp.value() == value)
    }
}

/// What is done with an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Reads it.
    Read,
    /// Writes this value.
    Write(Stamp),
    /// Deletes it.
    Delete,
    /// Reads it, and writes the value with the next id. If that happens twice, later reads show it.
    Bump,
    /// Is like [`Action::Bump`], and lets the value grow. A transaction writes only the ranges that differ.
    Amend,
    /// Is like [`Action::Bump`], and changes the value all over. A transaction writes it in many ranges, from
    /// the end to the front.
    Scatter,
}

impl Action {
    /// The value that this action writes, if it has read `old`.
    #[must_use]
    pub fn after(self, old: Option<Stamp>) -> Stamp {
        let Stamp(id, len) = old.unwrap_or_default();
        let step = if self == Self::Scatter { 16 } else { 1 };
        Stamp(id.wrapping_add(step), len + if self == Self::Amend { id as usize % 64 } else { 0 })
    }
}

/// An action, and its object.
pub type Access = (Object, Action);

/// One operation of a program.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Op {
    /// Reads, writes or deletes an object.
    Access(Access),
    /// Reads an object with `read_latest`.
    ReadLatest(Object),
    /// Reads these keys of a table with `read_many`.
    ReadMany(Table, Vec<u8>),
    /// Writes an object from a draft.
    WriteDraft(Object, Stamp),
    /// Appends a fence.
    Fence,
    /// Does all of this in one transaction, which also counts itself in an object of all clients.
    Transaction(Vec<Access>),
    /// Does the same, but the body ignores a write that the SDK refuses. So nothing of it happens.
    Refused(Vec<Access>),
    /// Counts itself as a transaction, and writes the new number into hundreds of objects of all clients.
    /// They have to be equal before.
    WideTransaction,
    /// Reads a counter of all clients, does this, and writes the next number. It uses no transaction, and
    /// reads the counter again after a conflict.
    Tally(Vec<Self>),
    /// Has a blocking function carry out these operations.
    Call(Vec<Self>),
    /// Calls an async function for each list, all at once. No two lists have an object in common.
    Parallel(Vec<Vec<Access>>),
    /// Counts a message as sent, and spawns a function that counts it as received.
    Spawn,
    /// Asks for the time.
    Now,
    /// Draws a number with `random`.
    Random,
    /// Draws a UUID.
    Uuid,
    /// Draws a number in a side effect.
    SideEffect,
    /// Draws a number in a side effect with a name.
    NamedEffect,
    /// In one attempt of two, asks for another attempt.
    Retry,
    /// In one attempt of two, asks for another attempt after so long that the call is suspended.
    RetryLater,
    /// Sleeps for this many ms. Only the function `run` can.
    Sleep(u16),
    /// Spawns a function that resolves a promise after this many ms, and waits for that. Only `run` can.
    Promise(u16),
    /// Lists the client's keys in a table. Each counts as a read of a stamp with the key as its id.
    Scan(Table),
    /// Has a child sleep for this many ms, and then carry out these operations. Only `run` can. It then reads
    /// what the child may have changed in tables that check writes.
    Child(u16, Vec<Self>),
    /// Is like [`Op::Spawn`], with a child that sleeps for this many ms, and that is not joined. It counts
    /// the message even if it is cancelled. Only `run` can.
    Unjoined(u16),
    /// Is like [`Op::Spawn`], with a start after this many ms.
    SpawnAt(u16),
    /// In one attempt of two, ends the worker process.
    Crash,
}

/// The input of the function `run`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Program {
    /// The client whose objects are meant.
    pub client: u32,
    /// Counts the programs of the client, from 1.
    pub number: u64,
    /// The operations.
    pub ops: Vec<Op>,
    /// How the program ends.
    pub end: End,
    /// Makes the input long.
    pub padding: String,
}

/// How a program ends.
///
/// A request whose key has expired is a new call. So a program with effects ends by recording its report as
/// the client's *turn*. If it finds that its turn has been taken, it only returns that report.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum End {
    /// The program only reads. It takes no turn, and returns its report.
    Look,
    /// It takes its turn, and returns its report.
    Succeed,
    /// It takes its turn, and returns an error whose text is its report.
    Fail,
}

/// What a program has seen.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The number of the program.
    pub number: u64,
    /// Whether an earlier call has run the program.
    pub is_repeat: bool,
    /// What each read has found, but for those of [`Table::Unlogged`].
    pub values: Vec<Option<Stamp>>,
    /// The random numbers and UUIDs.
    pub drawn: Vec<String>,
    /// The times, in ns since 1970.
    pub times_ns: Vec<u64>,
}

/// The result of the function `books`: the counters of one client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Books {
    /// The number of the client's last program with effects. 0 if there was none.
    pub turn: u64,
    /// How often the client has done [`Op::Spawn`].
    pub sent: u64,
    /// How many of the spawned functions have run.
    pub received: u64,
    /// The number of transactions of all clients in the namespace.
    pub transactions: u64,
    /// How often they have done [`Op::Tally`].
    pub tallies: u64,
    /// The number of scheduled runs in the namespace that began early, or for a time that had a run.
    pub wrong_runs: u64,
}
