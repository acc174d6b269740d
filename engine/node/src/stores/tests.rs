//! The store in a real PostgreSQL. A planted bug is a change of the text of `schema.sql`.

#[path = "../../../../ffi/postgres/src/tests/server.rs"]
#[expect(dead_code, reason = "other packages use the rest")]
pub(super) mod server;

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Stdio;
use std::thread;

use halfmoon_connections::RUNTIME;
use halfmoon_registry::Owner;
use halfmoon_roots::stores::conformance;
use halfmoon_roots::stores::contract::{
    Action, Answer, Answering, Rank, Request, Row, Store as _, StoreError,
};
use halfmoon_wire::SeqNum;

use self::server::Server;
use super::Databases;
use super::statements::SCHEMA;

pub(super) const OWNER: Owner = Owner { cluster: 1, era: 1 };

fn store() -> Databases {
    Databases::new(halfmoon_sandbox::Options::default(), || {})
}

/// Sends a request about the table `a/t`.
fn send(address: &str, action: Action) -> Answering {
    store().send(address.as_bytes(), Request::new("a/t", OWNER, action))
}

fn ask(address: &str, action: Action) -> Result<Answer, StoreError> {
    RUNTIME.block_on(send(address, action))
}

pub(super) fn put(key: &[u8], cursor: u64, value: Option<&'static [u8]>) -> Action {
    let (as_of, value) = (SeqNum(cursor), value.map(Into::into));
    let rows = vec![Row { key: key.to_vec(), rank: Rank::at(1, as_of), value }];
    Action::Put { rows, as_of, export: None }
}

/// Runs statements in a transaction, and `meanwhile` before its commit.
fn during<T>(server: &Server, statements: &str, meanwhile: impl FnOnce() -> T) -> T {
    let mut psql = server.psql().stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut input = psql.stdin.take().unwrap();
    writeln!(input, "begin isolation level read committed; {statements}; select 'done';").unwrap();
    server.until("select count(*) = 1 from pg_stat_activity where query = 'select ''done'';'");

    let result = meanwhile();
    writeln!(input, "commit;").unwrap();
    drop(input);
    assert!(psql.wait().unwrap().success());
    result
}

/// Sends a put while a transaction is open that it has to wait for. Returns its outcome.
fn put_behind(server: &Server, statements: &str, put: Action) -> Result<(), StoreError> {
    let answer = during(server, statements, || {
        let answer = send(&server.address(), put);
        server.until(
            "select exists (select from pg_locks where not granted) \
             or exists (select from halfmoon.rows where value = 'late')",
        );
        answer
    });
    RUNTIME.block_on(answer).map(drop)
}

fn conforms(server: &Server) {
    RUNTIME.block_on(conformance::run(&store(), server.address().as_bytes()));
}

/// E8 and E9: a put notices a prune or a transfer that commits while the put runs.
fn a_put_does_not_slip_through(server: &Server) {
    let (address, owner) = (server.address(), format!("'a/t', '{:032x}', 1", OWNER.cluster));
    ask(&address, Action::Create).unwrap();
    ask(&address, put(b"k", 5, None)).unwrap();

    let prune = format!("select halfmoon.prune_rows({owner}, 9, '\\xff')");
    assert_eq!(put_behind(server, &prune, put(b"k", 4, Some(b"late"))), Err(StoreError::Late));
    let transfer = format!("select halfmoon.transfer_table({owner}, 'other', 2)");
    let foreign = put_behind(server, &transfer, put(b"k", 9, Some(b"late")));
    assert_eq!(foreign, Err(StoreError::Foreign));
    assert_eq!(server.sql("select count(*) from halfmoon.rows where value = 'late'"), "0");
}

#[test]
fn postgres_conforms_and_each_planted_bug_is_found() {
    let Some(mut server) = Server::start() else { return };
    server.restart(&["default_transaction_isolation=serializable"]);
    conforms(&server);
    RUNTIME.block_on(conformance::prune_many(&store(), server.address().as_bytes(), 10_100));
    a_put_does_not_slip_through(&server);

    let check_again = "    header := halfmoon.header(of_table, of_cluster, of_era);\n    if as_of";
    let shared_lock = "perform pg_advisory_xact_lock_shared(1751215206, header.id); -- E9\n\n";
    type Test = fn(&Server);
    let bugs: [(&str, &str, Test); 6] = [
        ("where kept.rank < excluded.rank", "", conforms),
        ("if as_of < header.floor", "if false", conforms),
        ("tombstone < below", "tombstone <= below", conforms),
        ("elsif of_cluster is not null", "elsif false", conforms),
        (check_again, "if as_of", a_put_does_not_slip_through),
        (shared_lock, "", a_put_does_not_slip_through),
    ];
    for (right, wrong, test) in bugs {
        assert!(SCHEMA.contains(right), "{right}");
        server.sql(&format!("drop schema halfmoon cascade; {}", SCHEMA.replace(right, wrong)));
        assert!(catch_unwind(AssertUnwindSafe(|| test(&server))).is_err(), "{right}");
    }
}

#[test]
fn a_put_survives_a_crash_and_the_view_decodes_what_it_can() {
    let Some(mut server) = Server::start() else { return };
    let address = server.address();
    server.restart(&["synchronous_commit=off", "wal_writer_delay=10s"]);
    ask(&address, Action::Create).unwrap();
    for action in [
        put(b"ada", 1, Some(br#"{"cents": 7}"#)),
        put(b"deleted", 1, None),
        put(b"text", 1, Some(b"no JSON")),
        put(b"\xff", 1, Some(b"\0")),
    ] {
        ask(&address, action).unwrap();
    }

    server.restart(&[]);
    let view = "select table_name, key, value -> 'cents', length(value_bytes) \
        from halfmoon.objects order by key_bytes";
    assert_eq!(server.sql(view), "a/t|ada|7|12\na/t|text||7\na/t|||1");
}

#[test]
fn a_table_is_refused_until_a_restore_has_brought_all_its_rows_back() {
    let Some(server) = Server::start() else { return };
    let address = server.address();
    let lose_rows = async || drop(server.sql("truncate halfmoon.rows"));
    RUNTIME.block_on(conformance::restore(&store(), address.as_bytes(), lose_rows));

    let prune = Action::Prune { floor: SeqNum(1), below: Rank::at(1, SeqNum(1)) };
    ask(&address, Action::Create).unwrap();
    server.sql("create table earlier as table halfmoon.rows");
    ask(&address, put(b"k", 1, Some(b"v"))).unwrap();
    ask(&address, prune.clone()).unwrap();

    let key = "alter table halfmoon.rows add primary key (table_id, key)";
    let only = |rows| format!("truncate halfmoon.rows; insert into halfmoon.rows table {rows}");
    for (step, is_whole) in [
        ("alter table halfmoon.rows drop constraint rows_pkey", false),
        (key, true),
        (&format!("create table dump as table halfmoon.rows; {}", only("earlier")), false),
        (&only("dump"), true),
        ("vacuum full", true),
        ("cluster halfmoon.rows using rows_pkey", true),
        ("reindex table concurrently halfmoon.rows", true),
    ] {
        server.sql(step);
        for action in [prune.clone(), Action::Look, Action::Get(b"k".into())] {
            let refusal = ask(&address, action).err();
            assert_eq!(refusal, (!is_whole).then_some(StoreError::GoneBack), "{step}");
        }
    }

    // A table of an earlier release has no anchor at first.
    server.sql("delete from halfmoon.tables where name = 'a/t anchor'");
    ask(&address, prune).unwrap();
    server.sql("truncate halfmoon.rows");
    assert_eq!(ask(&address, Action::Look), Err(StoreError::GoneBack));
}

#[test]
fn what_is_wrong_with_an_address_is_named_without_its_password() {
    let Some(server) = Server::start() else { return };
    server.sql("create role ada login password 'sesame'");
    let ada = server.address().replace("//postgres@", "//ada:sesame@");
    let not_shown = server.directory.path().join("log");

    for (address, words) in [
        (ada.clone(), "`halfmoon sql schema` prints it"),
        (ada.replace("sesame", "sesame2"), "password authentication failed"),
        (ada.replace("postgres://", "mysql://"), "not of the form"),
        (format!("{ada}?sslmode=require"), "TLS"),
        (format!("{ada}?sslrootcert={}", not_shown.display()), "`sandbox_read`"),
        (format!("{ada}?host={}", server.directory.path().display()), "Unix socket"),
    ] {
        let error = ask(&address, Action::Create).unwrap_err().to_string();
        assert!(error.contains(words) && !error.contains("sesame"), "{error}");
    }

    // These are the rights that the manual names.
    server.sql(SCHEMA);
    server.sql(
        "grant usage on schema halfmoon to ada; \
         grant select, insert, update, delete on halfmoon.tables, halfmoon.rows to ada",
    );
    RUNTIME.block_on(conformance::run(&store(), ada.as_bytes()));
}

/// Relays connections to a server, which then takes `read committed` for a level with snapshots. Returns the
/// address for clients.
fn with_snapshots(port: u16) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("postgres://postgres@{}/postgres", listener.local_addr().unwrap());
    let copy = |mut from: TcpStream, mut to: TcpStream| {
        let (mut buffer, asked) = ([0; 4096], b"read committed");
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            if let Some(at) = buffer[..len].windows(asked.len()).position(|bytes| bytes == asked) {
                buffer[at..at + asked.len()].copy_from_slice(b"serializable  ");
            }
            to.write_all(&buffer[..len]).ok();
        }
        to.shutdown(Shutdown::Both).ok();
    };

    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            for (from, to) in [(&client, &server), (&server, &client)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                thread::spawn(move || copy(from, to));
            }
        }
    });
    address
}

#[test]
fn a_server_with_another_isolation_is_refused() {
    let Some(server) = Server::start() else { return };
    let address = with_snapshots(server.port);
    for action in [Action::Create, put(b"k", 1, Some(b"v"))] {
        let error = ask(&address, action).unwrap_err().to_string();
        assert!(error.contains("does not give the isolation `read committed`"), "{error}");
    }
    ask(&server.address(), Action::Create).unwrap();
    assert_eq!(server.sql("select count(*) from halfmoon.rows where table_id = 0"), "0");

    // A user with one connection cannot check, and has no two transactions at once.
    server.sql("create role ada login password 'sesame' connection limit 1 in role postgres");
    let ada = server.address().replace("//postgres@", "//ada:sesame@");
    ask(&ada, put(b"k", 1, Some(b"v"))).unwrap();
}

#[cfg(not(feature = "mongodb"))]
#[test]
fn a_build_without_mongodb_says_how_to_get_it() {
    let error = ask("mongodb://", Action::Create).unwrap_err().to_string();
    assert!(error.contains("--features mongodb"), "{error}");
}
