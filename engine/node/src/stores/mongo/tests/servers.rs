//! Real servers of MongoDB for one test, on loopback. `tests/cluster` uses this file, too.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use mongodb::Client;
use mongodb::bson::{Document, doc};
use tokio::runtime::{Builder, Runtime};

use super::server::{becomes_true, free_port, installed};

/// The database of the tests.
pub(crate) const DATABASE: &str = "shop";
/// How long a command may fail. It may need a server that is starting again.
const COMMAND_WITHIN: Duration = Duration::from_mins(4);

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

/// One `mongod` or `mongos`.
pub(crate) struct Process {
    pub(crate) host: String,
    command: Command,
    child: Option<Child>,
    directory: tempfile::TempDir,
}

/// The members of a replica set.
pub(crate) struct Set {
    pub(crate) name: String,
    pub(crate) members: Vec<Process>,
}

/// The shards `a` and `b`, behind routers. New tables begin on `a`.
pub(crate) struct Sharded {
    pub(crate) shards: [Set; 2],
    pub(crate) routers: Vec<Process>,
    pub(crate) admin: Admin,
    _config: Set,
}

/// A client for the test itself.
pub(crate) struct Admin(Client);

/// Whether MongoDB is installed. If not, this notes that the test is skipped.
pub(crate) fn are_installed() -> bool {
    ["mongod", "mongos"].iter().all(|program| installed(program, "mongodb").is_some())
}

/// Writes the key by which servers know each other. With it, they ask clients for passwords.
pub(crate) fn key_file(directory: &Path) -> PathBuf {
    let path = directory.join("key");
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path).unwrap();
    file.write_all(b"onlyfortests").unwrap();
    path
}

/// The `_id` of the row with this key.
pub(crate) fn id(key: &[u8]) -> String {
    key.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

impl Process {
    fn start(program: &str, options: &str) -> Self {
        let (port, directory) = (free_port(), tempfile::tempdir().unwrap());
        let options = format!(
            "--pdeathsig KILL {program} --port {port} --bind_ip 127.0.0.1 --nounixsocket --quiet \
             --logpath log --logappend --setParameter diagnosticDataCollectionEnabled=false {options}"
        );
        let mut command = Command::new("setpriv");
        command.args(options.split_whitespace()).current_dir(&directory).stdin(Stdio::null());
        let child = Some(command.stdout(Stdio::null()).spawn().unwrap());
        Self { host: format!("127.0.0.1:{port}"), command, child, directory }
    }

    pub(crate) fn mongod(options: &str) -> Self {
        // The transaction of a client that is killed keeps its documents for this long.
        let usual = "--dbpath . --wiredTigerCacheSizeGB 0.5 --setParameter enableTestCommands=1 \
            --setParameter transactionLifetimeLimitSeconds=10";
        Self::start("mongod", &format!("{usual} {options}"))
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().ok();
            child.wait().unwrap();
        }
    }

    /// Kills the process if it runs, and starts it again.
    pub(crate) fn restart(&mut self) {
        self.kill();
        self.child = Some(self.command.spawn().unwrap());
    }

    /// Waits until the process answers.
    pub(crate) fn admin(&self) -> Admin {
        let admin = Admin::new(&format!("mongodb://{}/?directConnection=true", self.host));
        let log = || fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
        assert!(becomes_true(|| admin.try_run("admin", doc! { "ping": 1 }).is_ok()), "{}", log());
        admin
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Set {
    pub(crate) fn start(name: &str, members: usize, options: &str) -> Self {
        let options = format!("--replSet {name} --oplogSize 200 {options}");
        let members: Vec<_> = (0..members).map(|_| Process::mongod(&options)).collect();
        let admins: Vec<_> = members.iter().map(Process::admin).collect();

        let listed = members.iter().zip(0..).map(|(it, id)| doc! { "_id": id, "host": &it.host });
        let settings = doc! { "electionTimeoutMillis": 5000 };
        let config = doc! { "_id": name, "members": Vec::from_iter(listed), "settings": settings };
        admins[0].run("admin", &doc! { "replSetInitiate": config });

        let mut set = Self { name: name.to_owned(), members };
        set.primary();
        set
    }

    /// Waits until there is a primary.
    pub(crate) fn primary(&mut self) -> &mut Process {
        let admins: Vec<_> = self.members.iter().map(Process::admin).collect();
        let is_primary = |admin: &Admin| {
            admin.run("admin", &doc! { "hello": 1 }).get_bool("isWritablePrimary").unwrap()
        };
        let mut found = None;
        assert!(becomes_true(|| {
            found = admins.iter().position(is_primary);
            found.is_some()
        }));
        &mut self.members[found.unwrap()]
    }

    pub(crate) fn address(&self) -> String {
        format!("mongodb://{}/{DATABASE}", hosts(&self.members))
    }

    fn seeds(&self) -> String {
        format!("{}/{}", self.name, hosts(&self.members))
    }
}

impl Sharded {
    /// Starts shards with so many members. All processes get `options`.
    pub(crate) fn start([a, b]: [usize; 2], routers: usize, options: &str) -> Self {
        let config = Set::start("config-set", 1, &format!("--configsvr {options}"));
        let of_router = format!("--configdb {} {options}", config.seeds());
        let routers: Vec<_> = (0..routers).map(|_| Process::start("mongos", &of_router)).collect();
        // A range moves only between transactions, which take seconds on a busy machine.
        let of_shard = format!(
            "--shardsvr --setParameter orphanCleanupDelaySecs=10 \
             --setParameter migrationLockAcquisitionMaxWaitMS=30000 {options}"
        );
        let shards = [("a", a), ("b", b)].map(|(name, len)| Set::start(name, len, &of_shard));

        let root = doc! { "createUser": "root", "pwd": "root", "roles": ["root"] };
        routers[0].admin().run("admin", &root);
        let admin = Admin::new(&format!("mongodb://root:root@{}", hosts(&routers)));
        for shard in &shards {
            admin.run("admin", &doc! { "addShard": shard.seeds(), "name": &shard.name });
        }
        admin.run("admin", &doc! { "enableSharding": DATABASE, "primaryShard": "a" });

        // These are the roles that the manual names.
        let user = doc! {
            "createUser": "ada",
            "pwd": "sesame",
            "roles": ["readWrite", "enableSharding", { "role": "read", "db": "config" }],
        };
        admin.run(DATABASE, &user);
        Self { shards, routers, admin, _config: config }
    }

    pub(crate) fn address(&self) -> String {
        format!("mongodb://ada:sesame@{}/{DATABASE}", hosts(&self.routers))
    }

    /// Moves the range of a table that begins with this key.
    pub(crate) fn move_range(&self, table: &str, from: &[u8], shard: &str) {
        let name = format!("{DATABASE}.halfmoon.rows.{table}");
        self.admin.run(
            "admin",
            &doc! { "moveRange": name, "min": { "_id": id(from) }, "toShard": shard },
        );
    }

    /// The number of rows of a table that each shard owns, if it has any.
    pub(crate) fn rows_of_shards(&self, table: &str) -> Vec<i64> {
        let pipeline = vec![
            doc! { "$shardedDataDistribution": {} },
            doc! { "$match": { "ns": format!("{DATABASE}.halfmoon.rows.{table}") } },
            doc! { "$unwind": "$shards" },
            doc! { "$project": { "rows": { "$toLong": "$shards.numOwnedDocuments" } } },
        ];
        let found =
            self.admin.run("admin", &doc! { "aggregate": 1, "pipeline": pipeline, "cursor": {} });
        let shards = found.get_document("cursor").unwrap().get_array("firstBatch").unwrap();
        shards.iter().map(|shard| shard.as_document().unwrap().get_i64("rows").unwrap()).collect()
    }
}

impl Admin {
    pub(crate) fn new(address: &str) -> Self {
        Self(RUNTIME.block_on(Client::with_uri_str(address)).unwrap())
    }

    /// Repeats a command until it succeeds.
    pub(crate) fn run(&self, database: &str, command: &Document) -> Document {
        let (began, mut reply) = (Instant::now(), self.try_run(database, command.clone()));
        while reply.is_err() && began.elapsed() < COMMAND_WITHIN {
            std::thread::sleep(Duration::from_millis(200));
            reply = self.try_run(database, command.clone());
        }
        reply.unwrap_or_else(|why| panic!("{command}: {why}"))
    }

    /// The number of documents that a filter selects.
    pub(crate) fn count(&self, collection: &str, filter: &Document) -> usize {
        let count = doc! { "count": collection, "query": filter };
        self.run(DATABASE, &count).get("n").unwrap().to_string().parse().unwrap()
    }

    fn try_run(&self, database: &str, command: Document) -> Result<Document, String> {
        let run = async { self.0.database(database).run_command(command).await };
        RUNTIME.block_on(run).map_err(|error| error.kind.to_string())
    }
}

fn hosts(processes: &[Process]) -> String {
    processes.iter().map(|process| &*process.host).collect::<Vec<_>>().join(",")
}
