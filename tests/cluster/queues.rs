//! Calls that wait for their turn in a queue. The functions are in `functions/notes.rs`.

use crate::sleepers::{json, run, until_state};
use crate::support::{Dev, Scratch, block_on, example};
use crate::waiting::until;

#[test]
fn calls_keep_their_places_in_a_queue_when_everything_is_killed() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    dev.deploy(&example("notes"));
    let ids = [(); 3].map(|()| {
        let started = json(&dev, &["invoke", "file", "note", "--async"]);
        let id = started["id"].as_str().unwrap().to_owned();
        block_on(until_state(&dev, &id, "waiting"));
        id
    });

    dev.kill_everything();
    let dev = Dev::start(&data);
    let line = || run(&dev, &["queues", "filing", "--key", "note"]);
    block_on(until("the line", async || line().contains("1 running, 2 waiting")));
    let shown = line();
    assert!(ids.iter().map(|id| shown.find(id).unwrap()).is_sorted(), "{ids:?} in {shown}");

    run(&dev, &["table", "resolve", "signatures", "note", "7"]);
    for id in &ids {
        let has_result = async || json(&dev, &["invocations", "show", id])["result"] == 7;
        block_on(until("the signature", has_result));
    }
}
