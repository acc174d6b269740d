//! The store in real servers of MongoDB.

#[expect(dead_code, reason = "`tests/cluster` uses the rest")]
mod servers;

mod restores;

use std::assert_matches;
use std::fs;
use std::path::Path;

use futures_util::FutureExt as _;
use halfmoon_connections::RUNTIME;
use halfmoon_registry::Owner;
use halfmoon_roots::stores::conformance;
use halfmoon_roots::stores::contract::{Answering, Store};
use halfmoon_wire::broken;
use mongodb::bson::doc;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use self::servers::{Admin, Process, Set, Sharded};
use super::*;
use crate::stores::Databases;
use crate::stores::tests::{OWNER, put, server};

/// A store that is asked about the table `a/t`.
struct Asked {
    store: Databases,
    address: String,
}

/// Repeats a request that is hindered, as engines do. On a busy machine, any request may be.
struct Patient(Databases);

impl Store for Patient {
    fn send(&self, address: &[u8], request: Request) -> Answering {
        let (store, address) = (Databases(Arc::clone(&self.0.0)), address.to_vec());
        Box::pin(async move {
            for _ in 0..30 {
                match store.send(&address, request.clone()).await {
                    Err(StoreError::Hindered(_)) => sleep(Duration::from_secs(1)).await,
                    answer => return answer,
                }
            }
            store.send(&address, request).await
        })
    }
}

impl Asked {
    /// The address may name files in the directory `shown`.
    fn new(address: &str, shown: Option<&Path>) -> Self {
        let mut sandbox = halfmoon_sandbox::Options::default();
        sandbox.read.extend(shown.map(Path::to_owned));
        Self { store: Databases::new(sandbox, || {}), address: address.to_owned() }
    }

    fn send(&self, action: Action) -> Answering {
        self.store.send(self.address.as_bytes(), Request::new("a/t", OWNER, action))
    }

    fn ask(&self, action: Action) -> Result<Answer, StoreError> {
        RUNTIME.block_on(self.send(action))
    }

    fn until_done(&self, action: &Action) {
        let is_done = server::becomes_true(|| self.ask(action.clone()).is_ok());
        assert!(is_done, "{:?}", self.ask(action.clone()));
    }

    fn conforms(&self) {
        let store = Patient(Databases(Arc::clone(&self.store.0)));
        RUNTIME.block_on(conformance::run(&store, self.address.as_bytes()));
        RUNTIME.block_on(conformance::prune_many(&store, self.address.as_bytes(), 2100));
    }

    fn is_refused_with(&self, words: &str) {
        let error = self.ask(Action::Create).unwrap_err().to_string();
        assert!(error.contains(words) && !error.contains("sesame"), "{words}: {error}");
    }
}

/// Tries a write once on this thread, which has the planted bug.
#[expect(clippy::unwrap_in_result, reason = "only the errors of the write are tested")]
fn write_with(bug: Option<&'static str>, address: &str, action: Action) -> Tried<Answer> {
    let mongo = Arc::new(Mongo::new(address.as_bytes(), &Default::default()).unwrap());
    // The get finds the tie.
    RUNTIME
        .block_on(Arc::clone(&mongo).carry_out(&Request::new(
            "a/t",
            OWNER,
            Action::Get(Vec::new()),
        )))
        .ok();
    let table = RUNTIME.block_on(mongo.table("a/t")).unwrap();
    broken::set(bug);
    let answer = RUNTIME.block_on(gates::write(&table, &Request::new("a/t", OWNER, action)));
    broken::set(None);
    answer
}

/// Writes `ca.pem`, and `server.pem` with a key and a certificate for loopback.
fn write_certificates(directory: &Path) {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "authority");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();

    let (key, server) =
        (KeyPair::generate().unwrap(), CertificateParams::new(["127.0.0.1".into()]));
    let server = server.unwrap().signed_by(&key, &authority).unwrap();
    fs::write(directory.join("ca.pem"), authority.pem()).unwrap();
    fs::write(directory.join("server.pem"), key.serialize_pem() + &server.pem()).unwrap();
}

#[test]
fn a_replica_set_conforms_with_tls_and_a_password() {
    if !servers::are_installed() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let (shown, files) = (Some(directory.path()), directory.path().display());
    write_certificates(directory.path());
    let options = format!(
        "--keyFile {} --tlsMode allowTLS --tlsCertificateKeyFile {files}/server.pem \
         --tlsCAFile {files}/ca.pem --tlsAllowConnectionsWithoutCertificates",
        servers::key_file(directory.path()).display()
    );
    let mut set = Set::start("one", 1, &options);
    let root = doc! { "createUser": "root", "pwd": "root", "roles": ["root"] };
    set.primary().admin().run("admin", &root);
    let admin = Admin::new(&format!("mongodb://root:root@{}", set.members[0].host));
    let role = doc! { "role": "readWrite", "db": servers::DATABASE };
    admin.run("admin", &doc! { "createUser": "ada", "pwd": "sesame/", "roles": [role] });

    let ada = set.address().replace("//", "//ada:sesame%2F@") + "?authSource=admin&tls=true";
    let trusting = format!("{ada}&tlsCAFile={files}/ca.pem");
    Asked::new(&format!("{trusting}&w=0&readPreference=secondary"), shown).conforms();

    Asked::new(&trusting, None).is_refused_with("`sandbox_read`");
    for (address, words) in [
        (ada, "UnknownIssuer"),
        (trusting.replace("%2F", ""), "Authentication failed"),
        (trusting.replace("/shop", "/other"), "needs the role readWrite"),
    ] {
        Asked::new(&address, shown).is_refused_with(words);
    }
}

#[test]
fn a_server_without_transactions_is_refused() {
    if servers::are_installed() {
        let alone = Process::mongod("");
        alone.admin();
        Asked::new(&format!("mongodb://{}/shop", alone.host), None).is_refused_with("replica set");
    }
}

/// These addresses are only parsed.
#[test]
fn what_is_wrong_with_an_address_is_named_without_its_password() {
    for (text, words) in [
        ("mongodb://ada:sesame@127.0.0.1", "not of the form"),
        ("mongodb://ada:sesame%@127.0.0.1/shop", "not of the form"),
        ("mongodb://ada:1,sesame/shop?appName=@127.0.0.1/shop", "not of the form"),
        ("mongodb://127.0.0.1/shop?password=sesame", "wrong option"),
        ("mongodb://ada:sesame@127.0.0.1/shop?w=1&timeoutMS=9&tls=true", "`timeoutMS`"),
        ("mongodb://ada:sesame@127.0.0.1/shop?socketTimeoutMS=9", "`socketTimeoutMS`"),
        ("mongodb://ada:sesame@127.0.0.1/shop?compressors=zlib", "`compressors`"),
        ("mongodb+srv://ada:sesame@127.0.0.1/shop", "list the hosts"),
        ("mongodb://ada:sesame@%2Fnone.sock/shop", "Unix socket"),
        ("mongodb://ada:sesame@127.0.0.1/shop?authMechanism=PLAIN", "SCRAM"),
        ("mongodb://127.0.0.1/shop?tlsCertificateKeyFile=/none.pem", "`sandbox_read`"),
    ] {
        let error = address::parse(text.as_bytes(), &Default::default()).unwrap_err();
        assert!(error.contains(words) && !error.contains("sesame"), "{text}: {error}");
    }
}

/// Whether a put is taken although the table is transferred while it is under way (D3).
fn passes_transfer(bug: Option<&'static str>, set: &mut Set, key: &'static [u8]) -> bool {
    let (address, admin) = (set.address(), set.primary().admin());
    let pause = |mode| {
        doc! { "configureFailPoint": "hangDuringBatchInsert", "mode": mode,
        "data": { "nss": "shop.halfmoon.rows.a/t" } }
    };
    let entered = admin.run("admin", &pause("alwaysOn")).get("count").unwrap().to_string();
    let entered = entered.parse::<i32>().unwrap() + 1;

    std::thread::scope(|scope| {
        let put = scope.spawn(|| write_with(bug, &address, put(key, 1, Some(b"late"))));
        let wait = doc! { "waitForFailPoint": "hangDuringBatchInsert", "timesEntered": entered,
        "maxTimeMS": 60_000 };
        admin.run("admin", &wait);
        let transfer = write_with(None, &address, Action::Transfer(Owner { cluster: 2, era: 2 }));
        admin.run("admin", &pause("off"));
        put.join().unwrap().is_ok() && transfer.is_ok()
    })
}

#[test]
fn on_a_replica_set_each_planted_bug_is_found() {
    if !servers::are_installed() {
        return;
    }
    let mut set = Set::start("two", 2, "");
    let asked = Asked::new(&(set.address() + "?w=1"), None);
    asked.until_done(&Action::Create);

    // The secondary still votes, and writes nothing.
    let primary = set.primary().host.clone();
    let secondary = set.members.iter().find(|member| member.host != primary).unwrap().admin();
    secondary.run("admin", &doc! { "fsync": 1, "lock": true });
    for (bug, key) in [(Some("CommitWithoutMajority"), b"a"), (None, b"b")] {
        let answer = write_with(bug, &asked.address, put(key, 1, Some(b"v")));
        assert_eq!(answer.is_ok(), bug.is_some(), "{answer:?}");
    }
    secondary.run("admin", &doc! { "fsyncUnlock": 1 });
    asked.until_done(&Action::Create);

    assert!(!passes_transfer(None, &mut set, b"c"));
    assert!(passes_transfer(Some("GateOnlyRead"), &mut set, b"d"));
}

#[test]
fn shards_conform_and_one_that_is_away_hinders_only_its_own_keys() {
    if !servers::are_installed() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let options = format!("--keyFile {}", servers::key_file(directory.path()).display());
    let mut sharded = Sharded::start([1, 1], 1, &options);
    let asked = Asked::new(&sharded.address(), None);
    asked.until_done(&Action::Create);

    // These tables get keys on both shards. A table does not exist before it has gates.
    for (table, middle) in [("a/keys", 0x40), ("a/gets", 0x80), ("a/prunes", b'b'), ("a/t", b'b')] {
        let name = format!("{}.{}", servers::DATABASE, format::rows(table));
        sharded.admin.run("admin", &doc! { "shardCollection": name, "key": { "_id": 1 } });
        sharded.move_range(table, &[middle], "b");
    }
    asked.conforms();

    // This reads the ranges again.
    asked.until_done(&Action::Create);
    for (shard, lost, kept) in [(0, b"a", b"b"), (1, b"b", b"a")] {
        asked.until_done(&put(kept, 1, Some(b"v")));
        asked.until_done(&Action::Get(kept.into()));
        sharded.shards[shard].members[0].kill();

        let mut waiting: Vec<_> = (0..300).map(|_| asked.send(Action::Get(lost.into()))).collect();
        assert!(asked.ask(Action::Get(kept.into())).unwrap().row.is_some());
        assert!(
            waiting.last_mut().unwrap().now_or_never().is_none(),
            "the get has waited for them"
        );
        for answer in waiting.into_iter().map(|get| RUNTIME.block_on(get)) {
            assert_matches!(answer, Err(StoreError::Hindered(_)));
        }
        let named = format!("the shard {} does not answer", sharded.shards[shard].name);
        let is_named = || asked.ask(Action::Look).is_err_and(|it| it.to_string().contains(&named));
        assert!(server::becomes_true(is_named), "{:?}", asked.ask(Action::Look));
        assert_eq!(asked.ask(Action::Keys(kept.into()..vec![kept[0], 0])).unwrap().keys, [kept]);

        sharded.shards[shard].members[0].restart();
        asked.until_done(&Action::Get(lost.into()));
    }
}
