//! Addresses, passwords, certificates, rights, pools and poolers.

use std::fs::{self, Permissions};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::process::Stdio;
use std::sync::Arc;
use std::thread;

use halfmoon::{App, Ctx, Result};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::server::{Server, becomes_true, free_port, installed, unprivileged};
use super::{End, PAY, SHOP, call, engine, pay, payments, returned, shop};
use crate::Postgres;
use crate::pool::{Pool, RUNTIME};
use crate::step::SCHEMA;

/// Checks that a payment at this address is refused in these words, and without the password.
#[track_caller]
fn assert_named(address: &str, words: &str) {
    let end = call(address, pay);
    assert!(end.is_parked_with(words) && end.is_parked_with("shop"), "{address}: {end:?}");
    assert!(!end.is_parked_with("sesame"), "{address}: {end:?}");
}

#[test]
fn a_wrong_address_is_named_without_the_password() {
    let closed = format!("postgres://ada:sesame@127.0.0.1:{}/shop", free_port());
    for (address, words) in [
        ("host=127.0.0.1 password=open sesame", "is not of the form postgres://"),
        ("host=127.0.0.1 password=open sesame=1", "an option is not supported"),
        ("mysql://ada:sesame@127.0.0.1/shop", "is not of the form"),
        ("postgres://ada:open@sesame@127.0.0.1/shop", "write `@` as %40"),
        ("postgres://127.0.0.1/shop?password=sesame@127.0.0.1", "write `@` as %40"),
        ("postgres://127.0.0.1:sesame/shop", "invalid value for option `port`"),
        ("postgres://ada:sesame@/shop", "has no host"),
        (&format!("{closed}?colour=red"), "the option `colour` is unknown"),
        (&format!("{closed}?sslcert=/etc/a.pem"), "remove `sslcert`"),
        (&format!("{closed}?sslmode=on"), "sslmode has to be"),
        (&format!("{closed}?sslmode=verify-ca"), "needs sslrootcert"),
        (&format!("{closed}?sslmode=require&sslrootcert=system"), "needs sslmode=verify-full"),
        (&format!("{closed}?sslrootcert=/no/such.pem"), "cannot read /no/such.pem"),
        (&closed, "Connection refused"),
    ] {
        assert_named(address, words);
    }
}

#[test]
fn a_step_without_its_secret_ends_the_attempt_even_if_the_function_goes_on() {
    let end = call("", |ctx| Ok(Postgres::new("other").transaction(ctx, |_| Ok(())).is_ok()));
    assert!(end.is_parked_with("other"), "{end:?}");
}

#[test]
fn a_wrong_password_and_missing_rights_are_named_and_the_grants_of_the_manual_suffice() {
    let Some(server) = shop() else { return };
    server.sql("create user shop password 'open/sesame@'");
    let at = format!("127.0.0.1:{}", server.port);
    assert_named(
        &format!("postgres://shop:sesame@{at}/postgres"),
        "password authentication failed",
    );
    assert_named(&format!("postgres://shop@{at}/postgres"), "password missing");
    assert_named(
        &format!("postgres://shop:open%2Fsesame%40@{at}/x"),
        "database \"x\" does not exist",
    );

    let address = format!("\u{feff} PostgreSQL://shop:open%2Fsesame%40@{at}/postgres\r\n");
    assert_named(&address, "cannot create the schema halfmoon: permission denied for database");
    server.sql(SCHEMA);
    assert_named(&address, "permission denied for schema halfmoon");

    let manual = include_str!("../../../../docs/sql.md").lines();
    server.sql(&manual.filter(|line| line.starts_with("grant ")).collect::<String>());
    assert_named(&address, "permission denied for table payments");
    server.sql("grant all on payments, payments_id_seq to shop");
    server.sql("insert into halfmoon.steps values (gen_random_uuid(), '2001-01-01', '+null')");
    assert_eq!(call(&address, pay), returned("7"));
    server.until("select count(*) = 1 from halfmoon.steps");
}

/// Writes the certificate of a new authority into the server's directory.
fn authority(server: &Server, name: &str) -> (CertifiedIssuer<'static, KeyPair>, String) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();

    let file = server.directory.path().join(name);
    fs::write(&file, format!("\u{feff}{}", authority.pem())).unwrap();
    (authority, file.display().to_string())
}

#[test]
fn a_certificate_is_checked_as_the_address_asks() {
    let Some(mut server) = shop() else { return };
    server.sql("create user shop superuser password 'sesame'");
    let port = server.port;
    let address = |host: &str, options: &str| {
        format!("postgres://shop:sesame@{host}:{port}/postgres?hostaddr=127.0.0.1&{options}")
    };
    assert_named(&address("db", "sslmode=require"), "server does not support TLS");

    let ((signer, own), (_, other)) = (authority(&server, "own"), authority(&server, "other"));
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(["db".to_owned()]).unwrap().signed_by(&key, &signer);
    let data = server.directory.path().join("data");
    for (name, text) in
        [("server.crt", certificate.unwrap().pem()), ("server.key", key.serialize_pem())]
    {
        fs::write(data.join(name), text).unwrap();
        fs::set_permissions(data.join(name), Permissions::from_mode(0o600)).unwrap();
        chown(data.join(name), Some(data.metadata().unwrap().uid()), None).unwrap();
    }
    server.restart(&["ssl=on"]);

    let is_encrypted = |ctx: &mut Ctx| -> Result<bool> {
        let query = "select ssl from pg_stat_ssl where pid = pg_backend_pid()";
        SHOP.read(ctx, |sql| Ok(sql.query_one(query, &[])?.get(0)))
    };
    for (host, options, expected) in [
        ("db", "sslmode=disable", "false"),
        ("elsewhere", "", "true"),
        ("elsewhere", "sslmode=require&channel_binding=require", "true"),
        ("elsewhere", &format!("sslmode=verify-ca&sslrootcert={own}"), "true"),
        ("db", &format!("sslrootcert={own}&sslmode=Verify-Full"), "true"),
    ] {
        assert_eq!(call(&address(host, options), is_encrypted), returned(expected), "{options}");
    }
    for (host, options, words) in [
        ("elsewhere", &*format!("sslmode=verify-full&sslrootcert={own}"), "not valid for name"),
        ("db", &format!("sslmode=verify-full&sslrootcert={other}"), "UnknownIssuer"),
        ("db", &format!("sslmode=require&sslrootcert={other}"), "UnknownIssuer"),
        ("db", "sslmode=verify-full", "certificate"),
    ] {
        assert_named(&address(host, options), words);
    }
}

#[test]
fn certificates_that_openssl_makes_by_default_are_taken() {
    let Some(openssl) = installed("openssl", "openssl") else { return };
    let Some(mut server) = shop() else { return };
    let (data, port) = (server.directory.path().join("data"), server.port);
    let make = |line: &str| {
        let output = unprivileged(&openssl, &data).args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    let new = "req -new -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj";
    make(&format!("{new} /CN=db -x509 -keyout root.key -out root.crt"));
    make(&format!("{new} /CN=*.shop -keyout server.key -out server.csr"));
    // Before OpenSSL 3.2, this certificate is of version 1.
    make("x509 -req -in server.csr -CA root.crt -CAkey root.key -set_serial 2 -out server.crt");

    let works = |host: &str, trusted: Option<&str>| {
        let full = |file| format!("verify-full&sslrootcert={}/{file}.crt", data.display());
        let mode = trusted.map_or_else(|| "require".to_owned(), full);
        let address =
            format!("postgres://postgres@{host}:{port}?hostaddr=127.0.0.1&sslmode={mode}");
        call(&address, |ctx| SHOP.read(ctx, |_| Ok(()))) == returned("null")
    };
    for version in ["TLSv1.2", "TLSv1.3"] {
        server.restart(&["ssl=on", &format!("ssl_max_protocol_version={version}")]);
        assert!(works("elsewhere", None) && works("db.shop", Some("server")), "{version}");
    }
    assert!(!works("a.db.shop", Some("server")));

    server.restart(&["ssl=on", "ssl_cert_file=root.crt", "ssl_key_file=root.key"]);
    assert!(works("db", Some("root")));
    assert!(!works("elsewhere", Some("root")) && !works("db", Some("server")));
}

#[test]
fn a_statement_that_is_given_up_is_cancelled_on_the_server() {
    const SLEEPERS: &str = "from pg_stat_activity where wait_event = 'PgSleep'";
    let Some(server) = shop() else { return };
    let pool = Pool::of(&SHOP.connections(1), server.address().as_bytes()).unwrap();

    let lease = RUNTIME.block_on(pool.connections.lease()).unwrap();
    let sleep = RUNTIME.spawn(async move {
        lease.connection.client.batch_execute("select pg_sleep(3600)").await.ok();
        drop(lease);
    });
    server.until(&format!("select count(*) = 1 {SLEEPERS}"));
    sleep.abort();
    RUNTIME.block_on(pool.connections.lease()).unwrap();
    assert!(server.holds(&format!("select count(*) = 0 {SLEEPERS}")));
}

#[test]
fn calls_that_wait_for_a_silent_server_fail_with_the_first_one() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("postgres://ada@{}/shop?connect_timeout=1", silent.local_addr().unwrap());
    let pool = Pool::of(&SHOP.connections(2), address.as_bytes()).unwrap();

    let lease =
        |pool: Arc<Pool>| RUNTIME.spawn(async move { pool.connections.lease().await.err() });
    for call in (0..20).map(|_| lease(Arc::clone(&pool))).collect::<Vec<_>>() {
        assert_eq!(RUNTIME.block_on(call).unwrap().unwrap(), "no connection within 1s");
    }
    silent.set_nonblocking(true).unwrap();
    assert_eq!(silent.incoming().take_while(Result::is_ok).count(), 2);
}

#[test]
fn steps_work_through_pgbouncer() {
    let Some(pgbouncer) = installed("pgbouncer", "pgbouncer") else { return };
    let Some(server) = shop() else { return };
    server.sql("create type one as enum ('a'); create type two as enum ('b')");

    // Four connections share two sessions, and each transaction gets the other one.
    let (directory, port) = (server.directory.path(), free_port());
    let settings = format!(
        "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\n\
         listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
         pool_mode = transaction\ndefault_pool_size = 2\nserver_round_robin = 1\n",
        server.port
    );
    fs::write(directory.join("pgbouncer.ini"), settings).unwrap();
    let mut command = unprivileged(&pgbouncer, directory);
    let mut pooler = command.arg("pgbouncer.ini").stderr(Stdio::null()).spawn().unwrap();
    assert!(becomes_true(|| TcpStream::connect(("127.0.0.1", port)).is_ok()));

    let client = move |client: u32| {
        let pay = move |ctx: &mut Ctx, query: String| -> Result<usize> {
            (0..client).try_for_each(|_| ctx.random().map(drop))?;
            SHOP.connections(4).transaction(ctx, |sql| {
                sql.query_one(PAY, &[&7])?;
                Ok(sql.query(&query, &[])?.len())
            })
        };
        let app = App::new().function("pay", halfmoon::json(pay));
        let mut engine = engine(&format!("postgres://postgres@127.0.0.1:{port}/postgres"), &app);
        for query in ["select 1", "select 'a'::one", "select 'b'::two"].repeat(10) {
            let end = End::of(engine.invoke("pay", format!("{query:?}").as_bytes()));
            assert_eq!(end, returned("1"));
        }
    };
    let clients: Vec<_> = (0..6).map(|number| thread::spawn(move || client(number))).collect();
    let ends: Vec<_> = clients.into_iter().map(thread::JoinHandle::join).collect();

    pooler.kill().unwrap();
    pooler.wait().unwrap();
    assert!(ends.iter().all(Result::is_ok));
    assert_eq!(payments(&server), 6 * 30);
}
