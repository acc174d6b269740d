//! The readers of feeds: how many there may be, and how they end.

use std::io::{BufRead as _, BufReader};

use halfmoon_roots::feeds::{FeedCommand, Following, Opened};

use super::*;

/// A gateway whose tables are all quiet.
fn quiet(limits: Limits) -> Fixture {
    let mut channels = Vec::new();
    Fixture::with_limits(limits, move |command| {
        let Command::Feed(command) = command else { panic!("{command:?}") };
        match *command {
            FeedCommand::Open(.., reply) => {
                drop(reply.send(Ok(Opened { cluster: 1, after: SeqNum(7) })))
            }
            FeedCommand::Follow(_, reply) => {
                let (channel, commits) = tokio::sync::mpsc::unbounded_channel();
                channels.push(channel);
                reply.send(Ok(Following { after: SeqNum(7), commits })).unwrap();
            }
            other @ (FeedCommand::Read(..) | FeedCommand::Page(..)) => panic!("{other:?}"),
        }
    })
}

/// Asks for a feed. Returns the status, and the further lines.
fn open(
    fixture: &Fixture,
    table: &str,
    headers: &str,
) -> (String, impl Iterator<Item = String> + use<>) {
    let mut stream = fixture.connect();
    stream
        .write_all(
            request_head("GET", &format!("/v1/tables/{table}/changes"), headers, 0).as_bytes(),
        )
        .unwrap();
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    (lines.next().unwrap()[9..12].to_owned(), lines)
}

#[test]
fn the_readers_of_one_table_leave_room_for_others_and_all_end_with_the_engine() {
    let fixture = quiet(Limits { connections: 24, ..Limits::default() });
    let mut readers = Vec::from_iter((0..8).map(|_| open(&fixture, "a", "")));
    assert_eq!(open(&fixture, "a", "").0, "429");
    readers.push(open(&fixture, "b", ""));
    assert!(readers.iter().all(|(status, _)| status == "200"));

    // A browser that is back would give up after a 429.
    let id = readers[0].1.find_map(|line| Some(line.strip_prefix("id: ")?.to_owned())).unwrap();
    let (status, mut lines) = open(&fixture, "a", &format!("last-event-id: {id}\r\n"));
    assert!(status == "200" && lines.any(|line| line.contains("overloaded")));

    // A reader between two events is not idle, so its place does not go to a new connection.
    let _idle = Vec::from_iter((0..40).map(|_| fixture.connect()));
    assert_eq!(fixture.send("GET", "/healthz", "", "").status, 200);
    fixture.gateway.as_ref().unwrap().drain();
    for (_, lines) in readers {
        assert_eq!(lines.filter(|line| line.contains("the engine is stopping")).count(), 1);
    }
}
