//! Tests with programs in C. They are compiled against the header and the library, and run by an engine in
//! memory.
#![expect(clippy::unwrap_used, reason = "tests")]

#[path = "../../../tests/cluster/built.rs"]
#[expect(dead_code, reason = "the file is shared with other tests")]
mod built;

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use halfmoon::testing::{Ended, FakeEngine, ProcessLaunch};

const EXAMPLE: &str = "../examples/c/counter.c";

/// Compiles a program into `folder`. Returns its path.
fn compile(source: &str, folder: &Path) -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let program = folder.join("program");
    let compiler = std::env::var("CC").unwrap_or_else(|_| "cc".to_owned());
    let status = Command::new(compiler)
        .args(["-std=c11", "-Wall", "-Wextra", "-Wpedantic", "-Werror", "-o"])
        .arg(&program)
        .arg("-I")
        .arg(package.join("include"))
        .arg(package.join(source))
        .arg(built::c_library())
        .args(["-lpthread", "-ldl", "-lm"])
        .status()
        .expect("a C compiler is there");
    assert!(status.success());
    program
}

/// The end of an invocation with this result.
fn returned(text: &str) -> Ended {
    Ended::Returned(text.as_bytes().to_vec())
}

#[test]
fn the_c_example_counts_exactly_once() {
    let folder = tempfile::tempdir().unwrap();
    let program = compile(EXAMPLE, folder.path());
    let mut engine = FakeEngine::new(ProcessLaunch(move || Command::new(&program))).unwrap();

    assert_eq!(engine.invoke("look", b"a").unwrap(), returned("0"));
    assert_eq!(engine.invoke("count", b"a").unwrap(), returned("1"));
    engine.conflict_next(2);
    assert_eq!(engine.invoke("count", b"a").unwrap(), returned("2"));
    assert_eq!(engine.invoke("count", b"").unwrap(), Ended::Failed(b"name a counter".to_vec()));

    // Each round is interrupted at a different operation. The counter still goes up by two.
    for (index, expected_count) in (0..9).zip((4..).step_by(2)) {
        let attempts_before = engine.attempts();
        engine.interrupt_at(index);
        assert_eq!(engine.invoke("twice", b"a").unwrap(), returned(&expected_count.to_string()));
        // The function and its three callees have one attempt each, and the interruption adds one.
        assert_eq!(engine.attempts(), attempts_before + 5, "interrupted at operation {index}");
    }
}

#[test]
fn a_c_function_that_returns_hm_retry_is_attempted_again() {
    let folder = tempfile::tempdir().unwrap();
    let program = compile("tests/retry.c", folder.path());

    let described = Command::new(&program).env("HALFMOON_DESCRIBE", "1").output().unwrap();
    let manifest = String::from_utf8(described.stdout).unwrap();
    assert!(manifest.contains("\"retry_for_ms\":60000"), "{manifest}");
    assert!(manifest.contains("\"runs_as\":\"process\""), "{manifest}");
    assert!(manifest.contains("\"runs_as\":\"thread\""), "{manifest}");

    let mut engine = FakeEngine::new(ProcessLaunch(move || Command::new(&program))).unwrap();
    assert_eq!(engine.invoke("later", b"").unwrap(), returned("paid"));
    assert_eq!(engine.attempts(), 3);
    assert_eq!(engine.invoke("charge", b"").unwrap(), returned("paid"));
    assert_eq!(engine.attempts(), 5);

    let given_up = b"a side effect is given up, and may have happened: away".to_vec();
    assert_eq!(engine.invoke("limited", b"").unwrap(), Ended::Failed(given_up));

    let error = engine.invoke("renamed", b"").unwrap_err().to_string();
    assert!(
        error.contains("\"ada\" in an earlier") && error.contains("\"bob\" in this"),
        "{error}"
    );
}

#[test]
fn a_c_function_sleeps_waits_for_a_promise_and_is_undone() {
    let folder = tempfile::tempdir().unwrap();
    let program = compile("tests/waits.c", folder.path());

    let described = Command::new(&program).env("HALFMOON_DESCRIBE", "1").output().unwrap();
    let manifest = String::from_utf8(described.stdout).unwrap();
    assert_eq!(manifest.matches("\"waits\":true").count(), 2, "{manifest}");
    assert_eq!(manifest.matches("\"history\":true").count(), 1, "{manifest}");
    assert_eq!(manifest.matches("Europe/Berlin").count(), 1, "{manifest}");
    assert!(manifest.contains("\"watched\":true"), "{manifest}");
    assert_eq!(manifest.matches("\"store\":\"db\"").count(), 1, "{manifest}");

    let mut engine = FakeEngine::new(ProcessLaunch(move || Command::new(&program))).unwrap();
    assert_eq!(engine.invoke("order", b"").unwrap(), returned("unpaid"));

    let waiting = engine.start("order", b"").unwrap();
    engine.advance(Duration::from_hours(36)).unwrap();
    let cancelled = engine.start("order", b"").unwrap();
    engine.cancel(cancelled).unwrap();
    assert_matches!(engine.result(cancelled), Some(Ended::Failed(_)));
    assert_eq!(engine.result(waiting), Some(&returned("undone")));
    assert_eq!(engine.invoke("pay", b"paid").unwrap(), returned("too late"));
}

#[test]
fn a_c_function_starts_another_later_waits_for_a_child_and_scans() {
    let folder = tempfile::tempdir().unwrap();
    let program = compile("tests/waits.c", folder.path());
    let mut engine = FakeEngine::new(ProcessLaunch(move || Command::new(&program))).unwrap();

    assert_eq!(engine.invoke("nightly", b"").unwrap(), returned("p"));
    assert_eq!(engine.object("promises", b"p"), Some(&b"paid"[..]));
}

#[test]
fn the_calls_of_c_functions_keep_to_their_queues() {
    let folder = tempfile::tempdir().unwrap();
    let program = compile("tests/queues.c", folder.path());

    let described = Command::new(&program).env("HALFMOON_DESCRIBE", "1").output().unwrap();
    let manifest = String::from_utf8(described.stdout).unwrap();
    assert_eq!(manifest.matches("\"queue\"").count(), 2, "{manifest}");
    for queue in [
        r#"{"name":"provider","at_once":10,"rate":{"calls":6,"period_ms":3600000}}"#,
        r#"{"name":"accounts","by":"/account","at_once":1}"#,
    ] {
        assert!(manifest.contains(queue), "{manifest}");
    }

    let wrong = Command::new(&program).arg("wrong").env("HALFMOON_DESCRIBE", "1").output().unwrap();
    let error = String::from_utf8(wrong.stderr).unwrap();
    assert!(!wrong.status.success() && error.contains("a rate needs"), "{error}");

    let mut engine = FakeEngine::new(ProcessLaunch(move || Command::new(&program))).unwrap();
    let inputs = [r#"{"account":1}"#, r#"{"account":1}"#, r#"{"account":2}"#];
    let calls = inputs.map(|input| engine.start("deposit", input.as_bytes()).unwrap());
    for (minutes, ended) in [(65, [true, false, false]), (10, [true, false, true]), (50, [true; 3])]
    {
        engine.advance(Duration::from_secs(minutes * 60)).unwrap();
        assert_eq!(calls.map(|call| engine.result(call).is_some()), ended);
    }
    assert_eq!(engine.result(calls[2]), Some(&returned(inputs[2])));
}

#[test]
fn the_engine_for_tests_refuses_what_a_c_program_has_not_declared() {
    let folder = tempfile::tempdir().unwrap();
    let program = compile("tests/refused.c", folder.path());
    let mut engine = FakeEngine::new(ProcessLaunch(move || Command::new(&program))).unwrap();
    // The table keeps the settings of the manifest.
    engine.declare_table("plain");

    assert_eq!(engine.invoke("write", b"plain").unwrap(), returned(""));
    for (function, table, refusal) in [
        ("write", "unknown", "was not declared"),
        ("look", "plain", "a read_only function may not write"),
        ("transact", "plain", "is not transactional"),
    ] {
        let ended = engine.invoke(function, table.as_bytes()).unwrap();
        let Ended::Failed(error) = ended else { panic!("{function} has {ended:?}") };
        let error = String::from_utf8(error).unwrap();
        assert!(error.contains(refusal), "{function}: {error}");
    }
}

#[test]
fn a_transaction_commits_nothing_if_its_body_ignores_a_status() {
    let folder = tempfile::tempdir().unwrap();
    let program = compile("tests/refused.c", folder.path());
    let mut engine = FakeEngine::new(ProcessLaunch(move || Command::new(&program))).unwrap();

    for mistake in ["v", "k", "n", "u", "r", "c", "-"] {
        let has_succeeded = engine.invoke("careless", mistake.as_bytes()).unwrap() == returned("");
        let has_debit = engine.object("accounts", mistake.as_bytes()).is_some();
        assert_eq!((has_succeeded, has_debit), (mistake == "-", mistake == "-"), "{mistake}");
    }
}

#[test]
fn a_c_function_writes_drafts_and_ranges() {
    const BOOK_BYTES: usize = 100_000;
    let folder = tempfile::tempdir().unwrap();
    let program = compile("tests/buffers.c", folder.path());
    let mut engine = FakeEngine::new(ProcessLaunch(move || Command::new(&program))).unwrap();

    assert_eq!(engine.invoke("create", b"").unwrap(), returned(""));
    assert_ne!(engine.invoke("change", &vec![0; BOOK_BYTES + 1]).unwrap(), returned(""));
    assert!(engine.object("books", b"k") == Some(&vec![b'a'; BOOK_BYTES]), "nothing has committed");

    assert_eq!(engine.invoke("change", &vec![0; BOOK_BYTES - 1]).unwrap(), returned(""));
    let changed = "b".repeat(BOOK_BYTES - 1) + "cd";
    assert!(engine.object("books", b"k") == Some(changed.as_bytes()));
}

#[test]
fn a_c_webhook_gets_its_request_and_a_secret_and_chooses_its_answer() {
    let folder = tempfile::tempdir().unwrap();
    let program = compile("tests/webhook.c", folder.path());
    let manifest = Command::new(&program).env("HALFMOON_DESCRIBE", "1").output().unwrap().stdout;
    let manifest = String::from_utf8(manifest).unwrap();
    for part in
        [r#""field:data.Id""#, r#""without_key":true"#, r#""latest_only":true,"keep_keys_s":2"#]
    {
        assert_eq!(manifest.matches(part).count(), 1, "{manifest}");
    }

    let mut engine = FakeEngine::new(ProcessLaunch(move || Command::new(&program))).unwrap();
    engine.set_secret("word", "open");

    let mut answer = |request: &str| engine.invoke("hook", request.as_bytes()).unwrap();
    assert_eq!(answer("POST ?\nx-word: open\n\nbody"), returned("201 text/csv\nbody"));
    assert_eq!(answer("GET ?a=b\n\n"), returned("401 text/csv\rwww-authenticate: Word\na=b"));
}

#[test]
fn the_c_example_prints_its_manifest_and_refuses_to_run_by_hand() {
    let folder = tempfile::tempdir().unwrap();
    let program = compile(EXAMPLE, folder.path());
    let described = Command::new(&program).env("HALFMOON_DESCRIBE", "1").output().unwrap();
    assert!(described.status.success());
    let manifest = String::from_utf8(described.stdout).unwrap();
    assert!(manifest.starts_with("{\"sdk\":\"c "), "{manifest}");
    assert!(manifest.contains("{\"name\":\"look\",\"read_only\":true,"), "{manifest}");

    let by_hand = Command::new(&program).output().unwrap();
    assert_eq!(by_hand.status.code(), Some(64));
}
