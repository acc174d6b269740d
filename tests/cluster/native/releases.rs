//! The start of a release, and the libraries that it needs.

use std::fs;
use std::process::Command;

use super::{call, compile, succeed};
use crate::sleepers::{json, run};
use crate::support::{Dev, Scratch, block_on, halfmoon, post, text};
use crate::waiting::until;

const SOURCE: &str = "tests/cluster/functions/starting.c";

fn refusal(dev: &Dev, arguments: &[&str]) -> String {
    let output = halfmoon(&[arguments, &["--server", &dev.server()]].concat());
    assert!(!output.status.success(), "{}", text(&output.stdout));
    text(&output.stderr)
}

#[test]
fn a_release_goes_live_once_each_engine_has_started_it_and_else_changes_nothing() {
    let scratch = Scratch::new();
    let (program, gates) = (compile("cc", SOURCE, &[], &scratch), scratch.path("gates"));
    fs::create_dir(&gates).unwrap();
    let options = ["--engines", "2", "--sandbox-read", gates.to_str().unwrap()];
    let dev = Dev::start_with(&scratch.path("data"), &options);
    let [first, second] = ["first", "second"].map(|name| gates.join(name));
    let [to_first, to_second] = [&first, &second].map(|gate| format!("GATE={}", gate.display()));
    let gates_in_use = || {
        let call = |engine| post(engine, "/v1/functions/gate/invoke", &[], "");
        Vec::from_iter(
            dev.engines
                .iter()
                .map(|it| format!("GATE={}", text(&block_on(call(*it)).unwrap().body))),
        )
    };
    let starts = || dev.log().matches("waiting at the gate").count();

    fs::write(&first, "open").unwrap();
    let deployed = json(&dev, &["deploy", &program, "--env", &to_first]);
    assert_eq!(deployed.get("warnings"), None);
    dev.until_log("a start on each engine", |_| starts() == 2);

    std::thread::scope(|scope| {
        let release = scope.spawn(|| run(&dev, &["deploy", &program, "--env", &to_second]));
        dev.until_log("the next starts", |_| starts() == 4);
        assert_eq!(gates_in_use(), [&*to_first; 2]);
        assert!(!release.is_finished());
        fs::write(&second, "open").unwrap();
    });
    block_on(until("the release", async || {
        let reply = post(dev.engines[1], "/v1/functions/gate/invoke", &[], "").await;
        to_second.ends_with(&text(&reply.unwrap().body))
    }));
    assert_eq!((gates_in_use(), starts()), (vec![to_second.clone(); 2], 4));

    let versions = run(&dev, &["versions"]);
    for (variable, words) in [("GATE=", "there is no gate"), ("CRASH=1", "starting.c:")] {
        let error = refusal(&dev, &["deploy", &program, "--env", variable, "--forget-env"]);
        assert!(error.contains(words), "{error}");
    }
    assert_eq!((run(&dev, &["versions"]), gates_in_use()), (versions, vec![to_second; 2]));
}

#[test]
fn a_library_that_is_no_part_of_the_version_is_named() {
    let scratch = Scratch::new();
    let (folder, library) = (scratch.path("build"), scratch.path("build/libprices.so"));
    fs::create_dir(&folder).unwrap();
    let flags = ["-shared", "-Wl,-soname,libprices.so", "-xc", "/dev/null", "-o"];
    succeed(Command::new("cc").args(flags).arg(&library));
    let path = format!("-Wl,--no-as-needed,-rpath,{}", folder.display());
    let program = compile("cc", SOURCE, &["-s", &path, library.to_str().unwrap()], &scratch);
    let options = ["--engines", "1", "--sandbox-read", folder.to_str().unwrap()];
    let dev = Dev::start_with(&scratch.path("data"), &options);

    let printed = run(&dev, &["deploy", &program]);
    for words in ["warning: the library", "build/libprices.so", "sandbox_read", "STATIC"] {
        assert!(printed.contains(words), "{printed}");
    }
    assert_eq!(call(&dev, "gate", "").1, "");

    fs::remove_file(library).unwrap();
    let error = refusal(&dev, &["deploy", &program]);
    assert!(error.contains("no library libprices.so") && error.contains("STATIC"), "{error}");
}
