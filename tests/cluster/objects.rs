//! The objects of tables, as people read, write, export, import and drop them.

use std::assert_matches;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::{Command, Output, Stdio};

use halfmoon_api::objects::{Batch, Object};
use serde_json::{Value, json};

use crate::backup::{backup, restore};
use crate::sleepers::{json, run, until_state};
use crate::support::{Dev, HALFMOON, Scratch, block_on, example, get, halfmoon, post, text};
use crate::tables::{set_protocol, until_protocol_is};

/// The tables of `functions/each_protocol.rs`.
const TABLES: [&str; 4] = ["halfmoon_read", "halfmoon_write", "boki", "unlogged"];

fn refusal(dev: &Dev, arguments: &[&str]) -> String {
    let output = halfmoon(&[arguments, &["--server", &dev.server()]].concat());
    assert!(!output.status.success(), "{arguments:?}: {}", text(&output.stdout));
    text(&output.stderr)
}

/// Runs a command with this standard input.
fn piped(dev: &Dev, arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new(*HALFMOON);
    command.args(arguments).args(["--server", &dev.server()]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

/// Objects in the order of their keys. They fill several pages, and have bytes of every kind.
fn objects() -> Vec<Object> {
    let object = |key: &[u8], value: Vec<u8>| Object { key: key.to_vec(), value: Some(value) };
    let mut objects = vec![object(b"\0", Vec::new()), object(b"\0long", vec![0xfe; 600_000])];
    for number in 0..1200 {
        objects.push(object(format!("k{number:04}").as_bytes(), format!("{number}.0").into()));
    }
    objects.push(object(b"\xff\n", "two\r\nlines".into()));
    objects
}

fn lines(objects: &[Object]) -> String {
    objects.iter().map(|object| serde_json::to_string(object).unwrap() + "\n").collect()
}

#[test]
fn an_export_is_what_was_imported_after_a_switch_a_kill_and_a_restore() {
    let scratch = Scratch::new();
    let (data, file, all) = (scratch.path("data"), scratch.path("file"), objects());
    let path = file.to_str().unwrap();
    let dev = Dev::start(&data);
    dev.deploy(&example("each_protocol"));

    // A bad line stops an import before it writes anything.
    fs::write(&file, lines(&all) + "{\"key\": 1}\n").unwrap();
    assert!(refusal(&dev, &["table", "import", "boki", path]).contains("line 1204: "));
    assert_eq!(run(&dev, &["table", "export", "boki"]), "");

    // The tables are switched while they are written.
    fs::write(&file, lines(&all)).unwrap();
    for (table, other) in [(TABLES[0], "halfmoon-write"), (TABLES[1], "halfmoon-read")] {
        run(&dev, &["table", "import", table, path]);
        block_on(set_protocol(&dev, table, other));
    }
    for table in TABLES {
        assert_eq!(json(&dev, &["table", "import", table, path]), json!({"objects": all.len()}));
    }

    // Functions and people see each other's writes.
    assert_eq!(run(&dev, &["invoke", "count", "k0007"]), "4\n");
    run(&dev, &["invoke", "write", "k0007"]);
    for (deleted, table) in (1..).zip(TABLES) {
        assert_eq!(run(&dev, &["table", "get", table, "k0007"]), "value");
        run(&dev, &["table", "delete", table, "k0007"]);
        assert!(refusal(&dev, &["table", "get", table, "k0007"]).contains("has no such key"));
        assert_eq!(json(&dev, &["invoke", "count", "k0007"])["result"], 4 - deleted);
    }
    for table in TABLES {
        run(&dev, &["table", "put", table, "k0007", "7.0"]);
    }

    block_on(until_protocol_is(&dev, TABLES[0], "halfmoon-write"));
    backup(&scratch.path("backup"), &data);
    dev.kill_everything();
    assert!(restore(&scratch.path("backup"), &scratch.path("copy"), &[]).status.success());
    for directory in [data, scratch.path("copy")] {
        check_tables(&Dev::start(&directory), &all);
        let verified = halfmoon(&["verify", "--data-dir", directory.to_str().unwrap()]);
        assert!(verified.status.success(), "{}", text(&verified.stdout));
    }
}

/// Checks that each table has exactly these objects.
fn check_tables(dev: &Dev, all: &[Object]) {
    let len = |object: &Object| object.key.len() + object.value.as_ref().unwrap().len();
    let size = json!([all.len(), all.iter().map(len).sum::<usize>()]);
    for table in json(dev, &["table", "list", "--exact"]).as_array().unwrap() {
        assert_eq!(json!([table["objects"], table["bytes"]]), size);
    }

    for table in TABLES {
        assert!(run(dev, &["table", "export", table]) == lines(all), "{table}");
        let scanned = run(dev, &["table", "scan", table, "--prefix", "k119", "--limit", "2"]);
        assert_eq!(scanned, "k1190\t1190.0\nk1191\t1191.0\n");
    }
}

async fn write(dev: &Dev, table: &str, objects: Vec<Object>) -> u16 {
    let batch = serde_json::to_string(&Batch { objects }).unwrap();
    let path = format!("/v1/tables/{table}/write");
    post(dev.engines[0], &path, &[], &batch).await.unwrap().status.as_u16()
}

#[test]
fn an_export_of_a_transactional_table_is_of_one_moment_at_any_engine() {
    let scratch = Scratch::new();
    block_on(async {
        let dev = Dev::start(&scratch.path("data"));
        dev.deploy(&example("each_kind"));
        let object = |key: &str, value: Option<&str>| Object {
            key: key.into(),
            value: value.map(Into::into),
        };
        let before = ["a", "b", "c"].map(|key| object(key, Some("1")));
        assert_eq!(write(&dev, "counters", before.to_vec()).await, 200);

        let page = async |engine: usize, query: &str| -> Value {
            let path = format!("/v1/tables/counters/scan?{query}");
            serde_json::from_slice(&get(dev.engines[engine], &path).await.body).unwrap()
        };
        let first = page(0, "snapshot=true&limit=1").await;
        let later = [object("b", None), object("c", Some("2")), object("d", Some("2"))];
        assert_eq!(write(&dev, "counters", later.to_vec()).await, 200);

        let rest = page(1, &format!("after={}", first["next"].as_str().unwrap())).await;
        assert_eq!(rest["objects"], json!(before[1..]));
        assert_eq!(page(1, "").await["objects"], json!([before[0], later[1], later[2]]));
    });
}

#[test]
fn a_write_wakes_a_call_and_a_dropped_table_stays_only_while_a_program_declares_it() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    dev.deploy(&example("notes"));
    let id = json(&dev, &["invoke", "keep", "note", "--async"])["id"].take();
    let id = id.as_str().unwrap();
    block_on(until_state(&dev, id, "waiting"));
    run(&dev, &["table", "put", "signatures", "note", "ada"]);
    block_on(until_state(&dev, id, "finished"));

    // The cluster's own tables cannot be reached.
    for table in ["halfmoon.secrets", "halfmoon.waits", "default.", "halfmoon%2Fsecrets"] {
        assert_matches!(block_on(write(&dev, table, Vec::new())), 400 | 404, "{table}");
    }

    assert!(refusal(&dev, &["table", "drop", "notes"]).contains("add --yes"));
    let dropped = json(&dev, &["table", "drop", "notes", "--yes"]);
    assert_eq!(dropped, json!({"deleted": 1, "declared_by": "aside"}));

    run(&dev, &["deploy", &example("each_kind"), "--replace", "--prune"]);
    assert_eq!(json(&dev, &["table", "drop", "signatures", "--yes"]), json!({"deleted": 1}));
    assert!(dev.stop());
    let dev = Dev::start(&data);
    assert!(refusal(&dev, &["table", "get", "signatures", "note"]).contains("signatures"));
    assert!(!run(&dev, &["table", "list"]).contains("signatures"));

    dev.deploy(&example("notes"));
    assert_eq!(json(&dev, &["table", "scan", "signatures"]), json!({"objects": []}));
}

#[test]
fn an_import_writes_nothing_if_it_would_lose_a_value() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("notes"));
    let import = |rows: &str, flags: &[&str]| {
        let arguments = [&["table", "import", "notes", "-", "--value=v"], flags].concat();
        let output = piped(&dev, &arguments, &format!("key;v\n{rows}"));
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    };
    let stored = || run(&dev, &["table", "scan", "notes", "--prefix=z"]);

    // More rows than a batch has stand before the doubt.
    let many: String = (0..5000).map(|number| format!("k{number};x\n")).collect();
    for (rows, why) in [("za;1.250", "--decimal-point"), ("za;1\nza;2", r#""za" on line 5002"#)] {
        let error = import(&(many.clone() + rows), &[]).unwrap_err();
        assert!(error.contains("nothing is imported") && error.contains(why), "{error}");
    }
    assert_eq!(run(&dev, &["table", "export", "notes"]), "");
    import(&(many.clone() + "za;1\nza;2"), &["--last-row-counts"]).unwrap();

    // A long file is compared by a scan, and a short one key by key.
    for before in [&*many, ""] {
        let error = import(&format!("{before}zb;1\nza;3"), &[]).unwrap_err();
        assert!(error.contains("for 1 of the keys: \"za\""), "{error}");
        assert_eq!(stored(), "za\t2\n");
        assert!(import(&format!("{before}za;2\nza;2"), &[]).unwrap().contains("already"));
    }
    import("zb;1\nza;3", &["--keep-existing"]).unwrap();
    assert_eq!(stored(), "za\t2\nzb\t1\n");
    import("za;3", &["--replace"]).unwrap();
    assert_eq!(stored(), "za\t3\nzb\t1\n");

    assert!(piped(&dev, &["table", "resolve", "signatures", "-1", "-"], "ada\n").status.success());
    assert_eq!(run(&dev, &["table", "get", "signatures", "-1"]), "ada\n");
}

#[test]
fn an_export_through_a_link_replaces_the_earlier_one_only_when_it_is_whole() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("notes"));
    let (file, link) = (scratch.path("file"), scratch.path("link"));
    symlink("file", &link).unwrap();
    let export = ["table", "export", "notes", link.to_str().unwrap()];

    run(&dev, &export);
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    run(&dev, &["table", "put", "notes", "a", "1"]);
    run(&dev, &export);
    refusal(&dev, &["table", "export", "absent", link.to_str().unwrap()]);

    let whole = "{\"key\":\"a\",\"value\":1}\n";
    assert!(link.is_symlink());
    assert_eq!(fs::read_to_string(&file).unwrap(), whole);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(run(&dev, &["table", "export", "notes", "/dev/stdout"]), whole);
}
