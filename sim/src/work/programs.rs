//! The functions of the simulated applications, and the programs that they run. A program uses the operations
//! that an engine offers to workers.

use std::rc::Rc;

use halfmoon_registry::manifest::{Manifest, Protocol, Version};
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_registry::{Consent, LeftBehind};
use halfmoon_roots::command::DeployBinary;
use halfmoon_wire::{FunctionName, InstanceId};

use super::caller::{Caller, Stopped};
use super::counters::{self, Look, Way};
use super::payroll::{self, PAYROLL, WAGE};
use super::queues::{self, QUEUED, SENDER};
use super::{book, sagas, second_store, waits, webhook, wide};
use crate::check::functions::{Bank, decode};
use crate::check::lineage::{FOUNDER, HEIR};
use crate::check::queues::{CLERK, PACED, PAIR, PERIOD_MS, QUICK, SINGLE};
use crate::check::schedule::{BEAT, RARE};
use crate::check::waits::{LOOP, SAGA};
use crate::time::MILLI;

/// The accounts and counters that all roots share.
pub(super) const BANK: Bank = Bank { accounts: 5, balance: 100, counters: 3 };

/// The namespace whose tables use the protocol `boki`.
const BOKI: &str = "boki";

/// The namespace whose tables are external.
pub(super) const STORED: &str = "stored";
/// The number of the first table for objects of workflows in that namespace, and of all such tables.
pub(super) const FIRST_STORED: u8 = 3;
pub(super) const OWN_TABLES: u8 = 6;

/// The table of accounts and counters. Transactions use it.
pub(super) const SHARED: &str = "shared";

/// The key of an object in that table which is written from outside all the time.
pub(super) const BATCH: &[u8] = b"batch";

/// The function whose attempts often fail, and ask for a long pause. So do those of its callees.
pub(super) const FLAKY: &str = "flaky-sleeper";

/// The function that has only one attempt. Its workers do not die.
pub(super) const STRICT: &str = "strict-keeper";

/// The function that writes to the second store.
pub(super) const PUT: &str = "put";

/// Bytes of a long value: more than most simulated engines put into a record.
pub(super) const LONG_BYTES: usize = 5000;

/// How long the body of [`Program::IncrementSlowly`] takes, in ns. This is many times as long as a commit.
const SLOW_NS: u64 = 10 * MILLI;

/// What a root does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Program {
    /// Moves money, by a transaction.
    Transfer { from: u8, to: u8, amount: u8 },
    /// Adds up all accounts, in a transaction that only reads.
    Audit,
    /// Adds one to a counter.
    Increment { counter: u8 },
    /// Adds one to a counter, and takes long between reading and writing it.
    IncrementSlowly { counter: u8 },
    /// The same after some work. Its body also reads a setting, the [`BATCH`], and many entries of that
    /// batch.
    Settle { counter: u8 },
    /// Adds one to a counter, without a transaction around the read and the write.
    Count { counter: u8, way: Way },
    /// Returns the number in a counter.
    Peek { counter: u8, look: Look },
    /// Writes an object of its own twice. After each write, it calls two functions at once: one reads the
    /// object, and the other one increments a counter. At the end, it reads the object itself.
    Workflow { first: u8, second: u8, table: u8 },
    /// Starts a root that adds one to a counter, and does not wait for it.
    Delegate { counter: u8 },
    /// Writes an object of its own, increments a counter, and sleeps for this many ms.
    Sleeper { counter: u8, table: u8, ms: u8, is_flaky: bool },
    /// Waits for its promise, for this many ms. 0 is for ever.
    Order { ms: u8 },
    /// Follows the writes that another root makes to a watched object.
    Listener { pause: u8 },
    /// Scans objects of its own, before and after a sleep of this many ms.
    Lister { table: u8, ms: u8 },
    /// Waits `ms` for a child that sleeps for `child_ms`.
    Parent { child_ms: u8, ms: u8 },
    /// Has another root started after this many ms.
    Postpone { ms: u8 },
    /// Sleeps for this many ms between two calls, and then starts a child or spawns a root.
    Founder { ms: u8, is_parent: bool },
    /// Pays at a provider that fails, with this limit. 0 is none.
    Saga { table: u8, max_attempts: u8, by_callee: bool },
    /// Fails outside of side effects, and undoes its writes if a cancel stops it.
    Fragile { table: u8 },
    /// Pays wages, in the way and the order of its release.
    Payroll { table: u8 },
    /// Spawns a root with this key.
    Announce { key: u8 },
    /// Runs this many rounds after the first.
    Loop { rounds: u8 },
    /// Writes a counter's value between two other writes, and pauses for this many ms after each part.
    Copier { table: u8, ms: u8 },
    /// Reads a secret of its own, and then sleeps for this many ms.
    Keeper { ms: u8, is_strict: bool },
    /// Waits for its promise, and then at the gate.
    Occupier,
    /// Waits for its promise, and then spawns a `Put` with its own id as the key.
    Relay,
    /// Writes an object in a table of the second store.
    Put { table: u8, key: InstanceId },
    /// Runs a function of a queue, or one that starts such a root.
    Queued { function: &'static str, key: u8, number: u8 },
    /// The webhook gets a request. Only one with a `delivery` is signed.
    Hook { event: u8, delivery: Option<u8> },
    /// Keeps a long input for this many ms. If that number is odd, it spawns another one first.
    Greedy { ms: u8 },
    /// Does nothing, in a namespace of its own.
    Modest,
    /// Reads all counters and accounts without a transaction.
    ReadShared,
    /// Reads the object of a workflow.
    ReadObject { workflow: InstanceId, table: u8 },
    /// Writes a number to an object. 0 deletes it.
    WriteObject { key: InstanceId, table: u8, number: u8 },
}

/// The numbers that a program returns.
pub(super) type Reply = Vec<i64>;

type ProgramResult<T> = Result<T, Stopped>;

impl Program {
    /// The function that runs the program.
    pub(super) fn function(self) -> FunctionName {
        // The table `own-2` is in the namespace `boki`, and later ones are external. All other tables are in
        // the default namespace.
        let (namespace, name) = match self {
            Self::Workflow { table: FIRST_STORED.., .. } => (STORED, "workflow"),
            Self::Lister { table: FIRST_STORED.., .. } => (STORED, "lister"),
            Self::Copier { table: FIRST_STORED.., .. } => (STORED, "copier"),
            Self::ReadObject { table: FIRST_STORED.., .. } => (STORED, "read-object"),
            Self::WriteObject { table: FIRST_STORED.., .. } => (STORED, "write-object"),
            Self::Transfer { .. } => (DEFAULT_NAMESPACE, "transfer"),
            Self::Audit => (DEFAULT_NAMESPACE, "audit"),
            Self::Increment { .. } => (DEFAULT_NAMESPACE, "increment"),
            Self::IncrementSlowly { .. } => (DEFAULT_NAMESPACE, "increment-slowly"),
            Self::Settle { .. } => (DEFAULT_NAMESPACE, "settle"),
            Self::Count { way, .. } => (DEFAULT_NAMESPACE, way.function()),
            Self::Peek { .. } => (DEFAULT_NAMESPACE, "peek"),
            Self::Workflow { table: 2, .. } => (BOKI, "workflow"),
            Self::Workflow { .. } => (DEFAULT_NAMESPACE, "workflow"),
            Self::Delegate { .. } => (DEFAULT_NAMESPACE, "delegate"),
            Self::Sleeper { is_flaky: true, .. } => (DEFAULT_NAMESPACE, FLAKY),
            Self::Sleeper { .. } => (DEFAULT_NAMESPACE, "sleeper"),
            Self::Order { .. } => (DEFAULT_NAMESPACE, "order"),
            Self::Listener { .. } => (DEFAULT_NAMESPACE, "listener"),
            Self::Lister { .. } => (DEFAULT_NAMESPACE, "lister"),
            Self::Parent { .. } => (DEFAULT_NAMESPACE, "parent"),
            Self::Postpone { .. } => (DEFAULT_NAMESPACE, "postpone"),
            Self::Founder { .. } => (DEFAULT_NAMESPACE, FOUNDER),
            Self::Copier { .. } => (DEFAULT_NAMESPACE, "copier"),
            Self::Keeper { is_strict: true, .. } => (DEFAULT_NAMESPACE, STRICT),
            Self::Keeper { .. } => (DEFAULT_NAMESPACE, "keeper"),
            Self::Saga { .. } | Self::Fragile { .. } => (DEFAULT_NAMESPACE, SAGA),
            Self::Payroll { .. } => (DEFAULT_NAMESPACE, PAYROLL),
            Self::Announce { .. } => (DEFAULT_NAMESPACE, "announce"),
            Self::Loop { .. } => (DEFAULT_NAMESPACE, LOOP),
            Self::Occupier => (DEFAULT_NAMESPACE, "occupier"),
            Self::Relay => (DEFAULT_NAMESPACE, "relay"),
            Self::Put { .. } => (DEFAULT_NAMESPACE, PUT),
            Self::Queued { function, .. } => (DEFAULT_NAMESPACE, function),
            Self::Greedy { .. } => ("greedy", "hoard"),
            Self::Modest => ("modest", "nothing"),
            Self::Hook { .. } => (DEFAULT_NAMESPACE, "hook"),
            Self::ReadShared => (DEFAULT_NAMESPACE, "read-shared"),
            Self::ReadObject { table: 2, .. } => (BOKI, "read-object"),
            Self::ReadObject { .. } => (DEFAULT_NAMESPACE, "read-object"),
            Self::WriteObject { table: 2, .. } => (BOKI, "write-object"),
            Self::WriteObject { .. } => (DEFAULT_NAMESPACE, "write-object"),
        };
        FunctionName::new(namespace, name).expect("the names of programs keep the rules")
    }

    pub(super) fn input(self) -> Vec<u8> {
        match self {
            Self::Transfer { from, to, amount } => vec![from, to, amount],
            Self::Audit | Self::ReadShared | Self::Occupier | Self::Relay | Self::Modest => vec![],
            Self::Greedy { ms } => vec![ms; LONG_BYTES],
            Self::Increment { counter }
            | Self::IncrementSlowly { counter }
            | Self::Settle { counter }
            | Self::Delegate { counter } => vec![counter],
            Self::Count { counter, way } => vec![counter, way as u8],
            Self::Peek { counter, look } => vec![counter, look as u8],
            Self::Workflow { first, second, table } => vec![first, second, table],
            Self::Sleeper { counter, table, ms, .. } => vec![counter, table, ms],
            Self::Order { ms } | Self::Postpone { ms } | Self::Keeper { ms, .. } => vec![ms],
            Self::Lister { table, ms } | Self::Copier { table, ms } => vec![table, ms],
            Self::Parent { child_ms, ms } => vec![child_ms, ms],
            Self::Founder { ms, is_parent } => vec![ms, is_parent.into()],
            Self::Listener { pause } => vec![pause],
            Self::Saga { table, max_attempts, by_callee } => {
                vec![table, max_attempts, by_callee.into()]
            }
            Self::Fragile { table: number }
            | Self::Payroll { table: number }
            | Self::Announce { key: number } => vec![number],
            Self::Loop { rounds } => vec![rounds, 0],
            Self::ReadObject { workflow: key, table } | Self::Put { table, key } => {
                object_input(key, table)
            }
            Self::Queued { key, number, .. } => queues::input(key, number),
            Self::Hook { event, delivery } => webhook::request(event, delivery),
            Self::WriteObject { key, table, number } => {
                [vec![number], object_input(key, table)].concat()
            }
        }
    }
}

/// The input of the function that reads the object of a workflow.
pub(super) fn object_input(workflow: InstanceId, table: u8) -> Vec<u8> {
    [&[table][..], &workflow.0.to_le_bytes()].concat()
}

/// What is in the object of a workflow at the end. One workflow in four deletes its object, which then reads
/// as 0.
pub(super) fn final_value(workflow: InstanceId) -> i64 {
    if (workflow.0 >> 8).is_multiple_of(4) { 0 } else { 2 }
}

/// The applications to deploy: one in the default namespace, one in `boki`, one that waits, and one with
/// external tables. The last two need the newest lane version, and the others run before that is active.
/// Different texts in `salt` make different binaries. With `is_bank_stored`, accounts and counters are
/// external, too.
pub(super) fn applications(salt: &str, is_bank_stored: bool) -> Vec<DeployBinary> {
    let shared_functions = r#"
        {"name":"transfer"},
        {"name":"increment"},
        {"name":"increment-slowly"},
        {"name":"settle"},
        {"name":"write-copies"},
        {"name":"delegate"},
        {"name":"count"},
        {"name":"count-batched","batched":true},
        {"name":"peek"},
        {"name":"audit","read_only":true},
        {"name":"read-shared","read_only":true},"#;
    let workflow_functions = r#"
        {"name":"workflow","batched":true},
        {"name":"write-object","batched":true},
        {"name":"read-object","read_only":true}"#;
    let store = if is_bank_stored { r#","store":"db""# } else { "" };
    let tables = format!(
        r#"{{"name":"shared","transactional":true{store}}},
        {{"name":"own-0"}},
        {{"name":"own-1","protocol":"halfmoon-write"}}"#
    );
    let stored_manifest = format!(
        r#"{{"functions":[{workflow_functions},
        {{"name":"lister","waits":true,"batched":true}},
        {{"name":"copier","batched":true}}],"tables":[
        {{"name":"promises","transactional":true,"watched":true}},
        {{"name":"shared","store":"db"}},
        {{"name":"own-3","store":"db"}},
        {{"name":"own-4","store":"db","protocol":"halfmoon-write"}},
        {{"name":"own-5","store":"db","protocol":"boki"}}]}}"#
    );
    let waiting_manifest = r#"{"functions":[
        {"name":"sleeper","waits":true,"batched":true},
        {"name":"flaky-sleeper","waits":true,"batched":true},
        {"name":"add-one","batched":true},
        {"name":"count-later","waits":true},
        {"name":"order","waits":true},
        {"name":"listener","waits":true},
        {"name":"lister","waits":true,"batched":true},
        {"name":"parent","waits":true},
        {"name":"child","waits":true},
        {"name":"postpone"},
        {"name":"founder","waits":true},
        {"name":"heir","waits":true},
        {"name":"probe"},
        {"name":"saga","waits":true},
        {"name":"pay"},
        {"name":"refund"},
        {"name":"announce"},
        {"name":"loop","waits":true},
        {"name":"copier","batched":true},
        {"name":"later"},
        {"name":"keeper","waits":true},
        {"name":"strict-keeper","waits":true,"max_attempts":1},
        {"name":"occupier","waits":true},
        {"name":"hook","webhook":{"headers":["signature"]}},
        {"name":"tick"}],"tables":[
        {"name":"promises","transactional":true,"watched":true},
        {"name":"signals","transactional":true,"watched":true}]}"#;
    let default_manifest =
        format!(r#"{{"functions":[{shared_functions}{workflow_functions}],"tables":[{tables}]}}"#);
    let boki_manifest =
        format!(r#"{{"functions":[{workflow_functions}],"tables":[{{"name":"own-2"}}]}}"#);

    vec![
        application(DEFAULT_NAMESPACE, Protocol::Auto, &default_manifest, salt),
        application(BOKI, Protocol::Boki, &boki_manifest, salt),
        application(DEFAULT_NAMESPACE, Protocol::Auto, waiting_manifest, &format!("{salt}, waits")),
        application(STORED, Protocol::Auto, &stored_manifest, salt),
    ]
}

/// The full names of the external tables under `halfmoon-read`.
pub(super) fn exported_tables(is_bank_stored: bool) -> impl Iterator<Item = String> {
    let bank = is_bank_stored.then(|| format!("{DEFAULT_NAMESPACE}/{SHARED}"));
    [format!("{STORED}/{SHARED}"), full_own_table(FIRST_STORED)].into_iter().chain(bank)
}

/// The application with one function, which has a schedule if there is an expression.
pub(super) fn scheduled(function: &str, cron: Option<&str>, salt: &str) -> DeployBinary {
    let schedule = cron.map(|cron| serde_json::json!({"cron": cron, "zone": "UTC"}));
    let function = serde_json::json!({"name": function, "waits": true, "schedule": schedule});
    let manifest = format!(r#"{{"functions":[{function}]}}"#);
    application(DEFAULT_NAMESPACE, Protocol::Auto, &manifest, &format!("{salt}, {function}"))
}

/// The application with the tables of the second store.
pub(super) fn with_second_store() -> DeployBinary {
    let manifest = r#"{"functions":[{"name":"relay","waits":true},{"name":"put"}],"tables":[
        {"name":"second-0","store":"second"},
        {"name":"second-1","store":"second","protocol":"halfmoon-write"},
        {"name":"second-2","store":"second","protocol":"halfmoon-write"}]}"#;
    application(DEFAULT_NAMESPACE, Protocol::Auto, manifest, second_store::NAME)
}

/// The application that declares feeds, with their times in seconds.
pub(super) fn with_feeds(of_fed_s: u64, of_shared_s: Option<u64>) -> DeployBinary {
    let table =
        |name, feed_s| serde_json::json!({"name": name, "transactional": true, "feed_s": feed_s});
    let tables = Vec::from_iter(
        of_shared_s.map(|it| table(SHARED, it)).into_iter().chain([table("fed", of_fed_s)]),
    );
    let manifest =
        serde_json::json!({"functions": [{"name": "unused"}], "tables": tables}).to_string();
    application(DEFAULT_NAMESPACE, Protocol::Auto, &manifest, &format!("feeds for {of_fed_s} s"))
}

/// The application with queues.
pub(super) fn with_queues(salt: &str) -> DeployBinary {
    let queue = |name, at_once| serde_json::json!({"name": name, "by": "/0", "at_once": at_once});
    let mut paced = queue(PACED, 2);
    paced["rate"] = serde_json::json!({"calls": 1, "period_ms": PERIOD_MS});
    let manifest = serde_json::json!({"functions": [
        {"name": SINGLE, "waits": true, "queue": queue(SINGLE, 1)},
        {"name": QUICK, "batched": true, "queue": queue(SINGLE, 1)},
        {"name": PAIR, "waits": true, "queue": queue(PAIR, 2)},
        {"name": PACED, "queue": paced},
        {"name": SENDER, "waits": true},
    ]});
    application(
        DEFAULT_NAMESPACE,
        Protocol::Auto,
        &manifest.to_string(),
        &format!("{salt}, queues"),
    )
}

/// The applications of the greedy namespace and of the modest one.
pub(super) fn with_greed() -> [DeployBinary; 2] {
    [Program::Greedy { ms: 0 }, Program::Modest].map(Program::function).map(|function| {
        let manifest = serde_json::json!({"functions": [{"name": function.name()}]});
        application(function.namespace(), Protocol::Auto, &manifest.to_string(), "greed")
    })
}

/// A release of the payroll. Its number decides whether a wage is a callee, waits, or is in a queue.
pub(super) fn with_payroll(release: u64) -> DeployBinary {
    let queue = (release % 4 == 1).then(|| serde_json::json!({"name": WAGE, "at_once": 2}));
    let manifest = serde_json::json!({"functions": [
        {"name": PAYROLL, "waits": true},
        {"name": WAGE, "waits": release % 4 == 2, "queue": queue},
    ]});
    let salt = format!("{release:x}, {PAYROLL}");
    application(DEFAULT_NAMESPACE, Protocol::Auto, &manifest.to_string(), &salt)
}

/// A release of the clerk. Its number decides which part of an input is the key.
pub(super) fn with_clerk(release: u64) -> DeployBinary {
    let queue = serde_json::json!({"name": CLERK, "by": format!("/{}", release % 2), "at_once": 2});
    let manifest = serde_json::json!({"functions": [{"name": CLERK, "queue": queue}]});
    let salt = format!("{release:x}, {CLERK}");
    application(DEFAULT_NAMESPACE, Protocol::Auto, &manifest.to_string(), &salt)
}

/// The name of the secret that a [`Program::Keeper`] reads.
pub(super) fn secret_name(keeper: InstanceId) -> String {
    format!("of-{:x}", keeper.0)
}

fn application(namespace: &str, protocol: Protocol, manifest: &str, salt: &str) -> DeployBinary {
    let binary = format!("the programs of {namespace}, {salt}");
    DeployBinary {
        namespace: namespace.to_owned(),
        protocol: Some(protocol),
        reach: None,
        manifest: Manifest::parse(manifest.as_bytes()).expect("the manifest keeps the rules"),
        version: Version::of(binary.as_bytes()),
        binary: binary.into_bytes().into(),
        consent: Consent::to_all(LeftBehind::Kept),
    }
}

/// The name of a table for the objects of workflows. Each object is written by one root only. There is one
/// such table for each protocol.
pub(super) fn own_table(table: u8) -> String {
    format!("own-{table}")
}

/// The full name of such a table.
pub(super) fn full_own_table(table: u8) -> String {
    let namespace = match table {
        0 | 1 => DEFAULT_NAMESPACE,
        2 => BOKI,
        FIRST_STORED.. => STORED,
    };
    format!("{namespace}/{}", own_table(table))
}

/// The key of an account.
fn account(number: u8) -> [u8; 2] {
    [b'a', number]
}

/// The key of a counter.
pub(super) fn counter(number: u8) -> [u8; 2] {
    [b'c', number]
}

/// The number at the front of a stored value. If there is no value, the number is `default`.
pub(super) fn decode_number(value: Option<&[u8]>, default: i64) -> i64 {
    let word = value.and_then(|value| value.first_chunk().copied());
    word.map_or(default, i64::from_le_bytes)
}

pub(super) fn encode_number(number: i64) -> Vec<u8> {
    number.to_le_bytes().to_vec()
}

/// The value of a root's own object. One root in two writes values that do not fit into records.
pub(super) fn sized_value(root: InstanceId, number: i64) -> Vec<u8> {
    let mut value = encode_number(number);
    if root.0.is_multiple_of(2) {
        value.resize(LONG_BYTES, 7);
    }
    value
}

pub(super) fn encode(reply: &[i64]) -> Vec<u8> {
    reply.iter().flat_map(|number| number.to_le_bytes()).collect()
}

/// Runs a function to its end. Returns its result.
pub(super) async fn run(
    caller: Rc<Caller>,
    name: FunctionName,
    input: Vec<u8>,
) -> ProgramResult<Vec<u8>> {
    let reply = match (name.name(), &input[..]) {
        ("transfer", [from, to, amount]) => transfer(&caller, *from, *to, *amount).await?,
        ("audit", []) => audit(&caller).await?,
        ("increment", [counter]) => increment(&caller, *counter, 0).await?,
        ("increment-slowly", [counter]) => increment(&caller, *counter, SLOW_NS).await?,
        ("count" | "count-batched" | "count-later", [counter, way]) => {
            counters::count(&caller, *counter, *way).await?
        }
        (wide::COPIER, [counter, table]) => {
            wide::write_second_half(&caller, *counter, *table).await?
        }
        ("settle", [counter]) => counters::settle(&caller, *counter).await?,
        ("peek", [counter, look]) => counters::peek(&caller, *counter, *look).await?,
        ("workflow", [first, second, table]) => workflow(&caller, *first, *second, *table).await?,
        ("delegate", [counter]) => delegate(&caller, *counter).await?,
        ("sleeper" | FLAKY, [counter, table, ms]) => {
            waits::sleeper(&caller, *counter, *table, *ms).await?
        }
        ("add-one", [table, key @ ..]) => waits::add_one(&caller, *table, key).await?,
        ("order", [ms]) => waits::order(&caller, *ms).await?,
        ("listener", [pause]) => waits::listener(&caller, *pause).await?,
        ("tick", [pause, key @ ..]) => waits::tick(&caller, *pause, key).await?,
        ("lister", [table, ms]) => waits::lister(&caller, *table, *ms).await?,
        ("parent", [child_ms, ms]) => waits::parent(&caller, *child_ms, *ms).await?,
        ("child", [ms]) => waits::child(&caller, *ms).await?,
        ("postpone", [ms]) => waits::postpone(&caller, *ms).await?,
        ("later", [ms, at @ ..]) => waits::later(&caller, *ms, at).await?,
        (FOUNDER, [ms, is_parent]) => waits::founder(&caller, *ms, *is_parent == 1).await?,
        (HEIR, input) => waits::heir(&caller, &decode(input)).await?,
        ("probe", []) => vec![caller.version(), caller.instance().0 as i64],
        (BEAT, _) => waits::beat(&caller).await?,
        (RARE | "nothing", _) => vec![],
        ("hoard", [ms, ..]) => hoard(&caller, *ms).await?,
        (SAGA, [table, most, by_callee]) => {
            sagas::saga(&caller, *table, *most, *by_callee == 1).await?
        }
        (SAGA, [table]) => sagas::fragile(&caller, *table).await?,
        (PAYROLL, [table]) => payroll::payroll(&caller, *table).await?,
        (WAGE, [table, account @ ..]) => payroll::wage(&caller, *table, account).await?,
        ("announce", [key]) => sagas::announce(&caller, *key).await?,
        ("pay", [table, key @ ..]) => sagas::paying(&caller, *table, key).await?,
        ("refund", _) => sagas::refund(&caller).await?,
        (LOOP, [left, done, last @ ..]) => sagas::looper(&caller, *left, *done, last).await?,
        ("keeper" | STRICT, [ms]) => waits::keeper(&caller, *ms).await?,
        ("occupier", []) => waits::occupier(&caller).await?,
        ("relay", []) => waits::relay(&caller).await?,
        (PUT, [table, key @ ..]) => {
            caller.write(&format!("second-{table}"), key, Vec::new()).await.map(|()| vec![])?
        }
        (name, input) if [SENDER, CLERK].contains(&name) || QUEUED.contains(&name) => {
            queues::run(&caller, name, input).await?
        }
        ("hook", request) => return webhook::hook(&caller, request).await,
        ("copier", [table, ms]) => copier(&caller, *table, *ms).await?,
        ("read-shared", []) => read_shared(&caller).await?,
        ("read-object", [table, key @ ..]) => {
            vec![decode_number(caller.read(&own_table(*table), key).await?.as_deref(), 0)]
        }
        ("write-object", [0, table, key @ ..]) => {
            caller.delete(&own_table(*table), key).await.map(|()| vec![])?
        }
        ("write-object", [number, table, key @ ..]) => {
            let value = encode_number((*number).into());
            caller.write(&own_table(*table), key, value).await.map(|()| vec![])?
        }
        _ => return Err(Stopped::Failed(format!("no program is {name} of {input:?}"))),
    };
    Ok(encode(&reply))
}

async fn delegate(caller: &Caller, counter: u8) -> ProgramResult<Reply> {
    let root = caller.spawn("increment", &[counter]).await?;
    Ok(vec![(root >> 64) as i64, root as i64])
}

async fn hoard(caller: &Caller, ms: u8) -> ProgramResult<Reply> {
    if ms % 2 == 1 {
        caller.spawn("hoard", &Program::Greedy { ms: ms - 1 }.input()).await?;
    }
    caller.sleep(u64::from(ms) * MILLI).await;
    Ok(vec![])
}

/// Runs the body of a transaction until it commits.
pub(super) async fn transaction<T>(
    caller: &Caller,
    body: impl AsyncFn() -> ProgramResult<T>,
) -> ProgramResult<T> {
    for tries in 1.. {
        caller.begin().await?;
        caller.most_tries().note(tries);
        let result = body().await?;
        if caller.commit().await? {
            return Ok(result);
        }
    }
    unreachable!("the loop ends only with a commit")
}

async fn read_balance(caller: &Caller, number: u8) -> ProgramResult<i64> {
    let balance = caller.read(SHARED, &account(number)).await?;
    Ok(decode_number(balance.as_deref(), BANK.balance))
}

pub(super) async fn read_counter(caller: &Caller, number: u8) -> ProgramResult<i64> {
    let value = caller.read(SHARED, &counter(number)).await?;
    let count = decode_number(value.as_deref(), 0);
    if number == book::COUNTER && value.is_some_and(|value| value != book::value(count)) {
        return Err(Stopped::Failed(format!("the book with the count {count} is damaged")));
    }
    Ok(count)
}

/// Writes a counter in a transaction. One instance in two writes only the ranges that change in the book.
pub(super) async fn write_counter(caller: &Caller, number: u8, count: i64) -> ProgramResult<()> {
    let key = counter(number);
    if number != book::COUNTER {
        return caller.write(SHARED, &key, encode_number(count)).await;
    }

    let value = book::value(count);
    let Some(ranges) = book::changes(count).filter(|_| caller.instance().0.is_multiple_of(2))
    else {
        return caller.write(SHARED, &key, value).await;
    };
    for range in ranges {
        caller.write_at(SHARED, &key, range.start, &value[range]).await?;
    }
    Ok(())
}

async fn transfer(caller: &Caller, from: u8, to: u8, amount: u8) -> ProgramResult<Reply> {
    let body = async || {
        let source = read_balance(caller, from).await? - i64::from(amount);
        let target = read_balance(caller, to).await? + i64::from(amount);
        if from != to {
            caller.write(SHARED, &account(from), encode_number(source)).await?;
            caller.write(SHARED, &account(to), encode_number(target)).await?;
        }
        Ok(vec![source, target])
    };
    transaction(caller, body).await
}

async fn audit(caller: &Caller) -> ProgramResult<Reply> {
    let body = async || {
        let mut balances = Vec::new();
        for number in 0..BANK.accounts {
            balances.push(read_balance(caller, number).await?);
        }
        Ok(balances)
    };
    transaction(caller, body).await
}

/// Increments a counter, and pauses between reading and writing it.
async fn increment(caller: &Caller, number: u8, pause_ns: u64) -> ProgramResult<Reply> {
    let body = async || {
        let next = read_counter(caller, number).await? + 1;
        if pause_ns > 0 {
            caller.sleep(pause_ns).await;
        }
        write_counter(caller, number, next).await?;
        Ok(vec![next])
    };
    transaction(caller, body).await
}

/// Reads all counters, and then all accounts.
async fn read_shared(caller: &Caller) -> ProgramResult<Reply> {
    let mut reply = Vec::new();
    for number in 0..BANK.counters {
        reply.push(read_counter(caller, number).await?);
    }
    for number in 0..BANK.accounts {
        reply.push(read_balance(caller, number).await?);
    }
    Ok(reply)
}

/// Reads a counter within a batch, and writes its value. A later attempt has to read what was written.
async fn copier(caller: &Caller, table: u8, ms: u8) -> ProgramResult<Reply> {
    let (table, pause_ns) = (own_table(table), u64::from(ms) * MILLI);
    let key = |part: u8| [&caller.instance().0.to_le_bytes()[..], &[part]].concat();

    caller.write(&table, &key(0), encode_number(-1)).await?;
    let count = read_counter(caller, 0).await?;
    caller.write(&table, &key(1), encode_number(count)).await?;
    caller.sleep(pause_ns).await;
    caller.delete(&table, &key(0)).await?;
    caller.now().await?;
    caller.sleep(pause_ns).await;

    let found = if ms.is_multiple_of(2) {
        caller.read_many(&table, &[&key(0), &key(1)]).await?
    } else {
        vec![caller.read(&table, &key(0)).await?, caller.read(&table, &key(1)).await?]
    };
    if found != [None, Some(encode_number(count))] {
        return Err(Stopped::Failed(format!("{count} was copied as {found:?}")));
    }
    Ok(vec![count])
}

/// Runs a workflow. It returns the replies of its four callees, what it has read of its object itself, and
/// the result of a side effect.
async fn workflow(caller: &Caller, first: u8, second: u8, table: u8) -> ProgramResult<Reply> {
    let id = caller.instance();
    let (table_name, key) = (own_table(table), id.0.to_le_bytes());
    let read_input = object_input(id, table);
    let begun_ns = caller.now().await?;

    // Both applications use the counters of the default namespace.
    let increment = "default.increment";

    caller.write(&table_name, &key, sized_value(id, 1)).await?;
    let callees: [(&str, &[u8]); 2] = [(increment, &[first]), ("read-object", &read_input)];
    let mut replies = caller.call(&callees).await?;

    caller.write(&table_name, &key, sized_value(id, 2)).await?;
    let callees: [(&str, &[u8]); 2] = [("read-object", &read_input), (increment, &[second])];
    replies.extend(caller.call(&callees).await?);

    let own_read = caller.read(&table_name, &key).await?;

    // The effect returns the time, which differs in each attempt. Yet all attempts must get the result that
    // was recorded first.
    let effect = caller.side_effect(|now_ns| encode_number(now_ns.cast_signed())).await?;
    if caller.now().await? < begun_ns {
        return Err(Stopped::Failed("time went back within an execution".to_owned()));
    }
    if final_value(id) == 0 {
        caller.delete(&table_name, &key).await?;
    }

    let mut reply: Reply = replies.iter().map(|reply| decode_number(Some(reply), 0)).collect();
    reply.push(decode_number(own_read.as_deref(), 0));
    reply.push(decode_number(Some(&effect), 0));
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_function_of_every_program_is_deployed() {
        let mut applications = applications("of a test", true);
        applications.push(with_second_store());
        let (counter, first, second, workflow) = (0, 0, 0, InstanceId(7));
        for program in [
            Program::Transfer { from: 0, to: 1, amount: 1 },
            Program::Audit,
            Program::Increment { counter },
            Program::IncrementSlowly { counter },
            Program::Delegate { counter },
            Program::Sleeper { counter, table: 0, ms: 1, is_flaky: true },
            Program::Sleeper { counter, table: 0, ms: 1, is_flaky: false },
            Program::Order { ms: 0 },
            Program::Founder { ms: 1, is_parent: true },
            Program::Listener { pause: 0 },
            Program::Keeper { ms: 1, is_strict: true },
            Program::Keeper { ms: 1, is_strict: false },
            Program::Occupier,
            Program::Relay,
            Program::Put { table: 0, key: workflow },
            Program::Hook { event: 0, delivery: None },
            Program::ReadShared,
            Program::Workflow { first, second, table: 0 },
            Program::Workflow { first, second, table: 1 },
            Program::Workflow { first, second, table: 2 },
            Program::Workflow { first, second, table: FIRST_STORED },
            Program::Lister { table: FIRST_STORED, ms: 1 },
            Program::ReadObject { workflow, table: 0 },
            Program::ReadObject { workflow, table: 2 },
            Program::WriteObject { key: workflow, table: 0, number: 1 },
            Program::WriteObject { key: workflow, table: 2, number: 1 },
        ] {
            let function = program.function();
            let has_function = applications.iter().any(|application| {
                let mut functions = application.manifest.functions.iter();
                application.namespace == function.namespace()
                    && functions.any(|spec| spec.name == function.name())
            });
            assert!(has_function, "no application has the function {function}");
        }
    }
}
