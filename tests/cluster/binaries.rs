//! After a new deployment, old binaries are deleted, unless a call still runs them.

use std::path::Path;

use serde_json::{Value, json};

use crate::support::{Dev, Scratch, block_on, example, halfmoon, text};
use crate::waiting::until;

/// The log line of a storage node that has deleted binaries.
const DELETED: &str = "binaries that no function has any more are deleted";
const STORAGE_NODES: usize = 3;

fn start(data: &Path) -> Dev {
    Dev::start_with(
        data,
        &["--engines", "1", "--keep-versions", "0", "--log", "warn,halfmoon_storage=info"],
    )
}

/// Waits until all storage nodes have deleted binaries this many times.
pub fn until_deleted(dev: &Dev, times: usize) {
    dev.until_log("deleted binaries", |log| log.matches(DELETED).count() >= times * STORAGE_NODES);
}

/// The only invocation that has not ended.
fn invocation(dev: &Dev) -> Value {
    let output = halfmoon(&["invocations", "--json", "--server", &dev.server()]);
    let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    list["invocations"][0].clone()
}

#[test]
fn a_replaced_binary_is_deleted_once_no_call_runs_it() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    // These are two versions of one program. They differ only in some bytes at the end, which the system
    // ignores.
    let [first, second] = ["first", "second"].map(|name| {
        let program = scratch.path(name);
        std::fs::copy(example("unruly"), &program).unwrap();
        let bytes = [&std::fs::read(&program).unwrap()[..], name.as_bytes()].concat();
        std::fs::write(&program, bytes).unwrap();
        program.to_str().unwrap().to_owned()
    });

    let dev = start(&data);
    let count = |dev: &Dev| block_on(dev.result("count", &json!("calls"), None));
    dev.deploy(&first);
    assert_eq!(count(&dev), 1);

    dev.deploy(&second);
    until_deleted(&dev, 1);
    assert_eq!(count(&dev), 2);

    dev.deploy(&first);
    until_deleted(&dev, 2);
    assert_eq!(count(&dev), 3, "the first binary is there again");

    // This call is parked. It keeps the first binary, although the second one is deployed again.
    let marker = scratch.path("marker");
    std::fs::write(&marker, "").unwrap();
    let stumble = ["invoke", "stumble", marker.to_str().unwrap(), "--server", &dev.server()];
    assert!(text(&halfmoon(&stumble).stderr).contains("SIGABRT"));
    dev.deploy(&second);
    assert_eq!(count(&dev), 4);
    dev.kill_everything();

    // Without these files, the engine has to fetch the binary that the parked call runs.
    for node in std::fs::read_dir(&data).unwrap() {
        std::fs::remove_dir_all(node.unwrap().path().join("binaries")).ok();
    }

    let dev = start(&data);
    block_on(until("a parked call", async || invocation(&dev)["state"] == "parked"));
    std::fs::remove_file(&marker).unwrap();
    let id = invocation(&dev)["id"].as_str().unwrap().to_owned();
    let resume = ["invocations", "resume", &id, "--version", "recorded", "--server", &dev.server()];
    let output = halfmoon(&resume);
    assert!(output.status.success(), "{}", text(&output.stderr));
    until_deleted(&dev, 3);
    assert_eq!(invocation(&dev), Value::Null, "the call has ended");
    assert_eq!(count(&dev), 5);
    assert!(dev.stop());
}
