//! Runs `cases.toml`, which describes its keys.

use std::fs;
use std::net::TcpListener;
use std::sync::Arc;
use std::thread;

use halfmoon::{App, Ctx, Result};
use serde::{Deserialize, Serialize};

use super::server::{Server, becomes_true};
use super::{End, SHOP, call, engine, returned};
use crate::step::SCHEMA;
use crate::{Isolation, Postgres, Sql};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    addresses: Vec<String>,
    wrong_addresses: Vec<(String, String)>,
    case: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    name: String,
    call: Vec<Call>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Call {
    before: Vec<String>,
    meanwhile: Vec<String>,
    statements: Vec<String>,
    is_read: bool,
    isolation: Option<String>,
    first: Vec<String>,
    ignores_errors: bool,
    returns: Option<String>,
    fails: Option<String>,
    parks: Option<String>,
    attempts: Option<u32>,
}

fn list() -> List {
    toml::from_str(include_str!("../../cases.toml")).unwrap()
}

fn step(ctx: &mut Ctx, call: Call, rival: impl Fn(&str)) -> Result<String> {
    let Call { statements, is_read, isolation, first, ignores_errors, .. } = call;
    let levels = [Isolation::Serializable, Isolation::RepeatableRead, Isolation::ReadCommitted];
    let named = levels.into_iter().filter(|it| isolation.as_deref() == Some(it.name()));
    let database = named.fold(SHOP.connections(1), Postgres::isolation);
    for statement in first {
        database.transaction(ctx, |sql| sql.execute(&statement, &[]))?;
    }

    let body = |sql: &mut Sql<'_, '_>| {
        let mut last = String::new();
        for statement in &statements {
            if let Some(statement) = statement.strip_prefix("rival: ") {
                rival(statement);
                continue;
            }
            match sql.query(statement, &[]) {
                Ok(rows) => {
                    last = rows.first().and_then(|row| row.try_get(0).ok()).unwrap_or_default()
                }
                Err(_) if ignores_errors => {}
                Err(error) => return Err(error),
            }
        }
        Ok(last)
    };
    if is_read { database.read(ctx, body) } else { database.transaction(ctx, body) }
}

fn administer(server: &Server, database: &str, statements: &[String]) {
    for statement in statements {
        let statement = statement.replace("DATABASE", database).replace("SCHEMA", SCHEMA);
        let is_done = || {
            let mut psql = server.psql();
            let output =
                psql.args(["-c", &format!("\\c {database}"), "-c", &statement]).output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            !statement.starts_with("select") || output.stdout == b"t\n"
        };
        assert!(becomes_true(is_done), "{statement}");
    }
}

#[test]
fn steps_do_what_each_case_says() {
    let Some(server) = Server::start().map(Arc::new) else { return };
    for (number, Case { name, call: calls }) in list().case.into_iter().enumerate() {
        let database = format!("case_{number}");
        server.sql(&format!("create database {database}"));
        administer(&server, &database, &["create table notes (text text unique)".to_owned()]);
        let (shared, place) = (Arc::clone(&server), database.clone());
        let rival = move |statement: &str| administer(&shared, &place, &[statement.to_owned()]);
        let step = move |ctx: &mut Ctx, call| step(ctx, call, &rival);
        let app = App::new().function("step", halfmoon::json(step));
        let mut engine = engine(&format!("{}?dbname={database}", server.address()), &app);

        for call in calls {
            administer(&server, &database, &call.before);
            let before = engine.attempts();
            let end = thread::scope(|scope| {
                scope.spawn(|| administer(&server, &database, &call.meanwhile));
                End::of(engine.invoke("step", &serde_json::to_vec(&call).unwrap()))
            });

            let is_expected = call.returns.is_some_and(|it| end == returned(&format!("{it:?}")))
                || call.fails.is_some_and(|words| end.has_failed_with(&words))
                || call.parks.is_some_and(|words| end.is_parked_with(&words));
            assert!(is_expected, "{name}: {end:?}");
            let attempts = engine.attempts() - before;
            assert!(call.attempts.is_none_or(|it| it == attempts), "{name}: {attempts} attempts");
        }
    }
}

#[test]
fn each_address_works_or_is_refused_without_its_password() {
    let Some(server) = Server::start() else { return };
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let read_at = |address: &str| {
        let address = address.replace("PORT", &server.port.to_string());
        let address = address.replace("SILENT", &silent.local_addr().unwrap().port().to_string());
        call(&address, |ctx| {
            SHOP.read(ctx, |sql| Ok(sql.query_one("select '€'", &[])?.get::<_, String>(0)))
        })
    };

    let List { addresses, wrong_addresses, .. } = list();
    for address in addresses {
        assert_eq!(read_at(&address), returned("\"€\""), "{address}");
    }
    for (address, words) in wrong_addresses {
        let end = read_at(&address);
        assert!(end.is_parked_with(&words) && !end.is_parked_with("sesame"), "{address}: {end:?}");
    }
}

#[test]
fn a_serializable_read_works_on_a_standby() {
    let Some(mut server) = Server::start() else { return };
    fs::write(server.directory.path().join("data/standby.signal"), "").unwrap();
    server.restart(&[]);

    let level = |sql: &mut Sql<'_, '_>| {
        Ok(sql.query_one("show transaction_isolation", &[])?.get::<_, String>(0))
    };
    let end = call(&server.address(), move |ctx| SHOP.read(ctx, level));
    assert_eq!(end, returned("\"repeatable read\""));
}
