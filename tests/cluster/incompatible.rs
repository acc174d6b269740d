//! Nodes refuse connections from incompatible releases, and from other programs.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use halfmoon_meta::{FileStore, nodes};
use halfmoon_wire::Role;

use crate::support::{Dev, Scratch, TIMEOUT, block_on, text};

/// The bytes of a frame before its body.
const FRAME_HEADER_BYTES: usize = 24;
/// The place of the body's length in the header.
const LENGTH_AT: usize = 16;
/// The place of the lane version in a greeting, which is the first frame on a connection.
const VERSION_AT: usize = FRAME_HEADER_BYTES + 4;

/// Reads the greeting that a node sends first.
fn read_greeting(stream: &mut TcpStream) -> Vec<u8> {
    let mut greeting = vec![0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut greeting).unwrap();
    let len = greeting[LENGTH_AT..LENGTH_AT + 4].try_into().unwrap();
    greeting.resize(FRAME_HEADER_BYTES + u32::from_le_bytes(len) as usize, 0);
    stream.read_exact(&mut greeting[FRAME_HEADER_BYTES..]).unwrap();
    // The node may offer RDMA in these bytes, which this test does not support.
    greeting[..size_of::<u32>()].fill(0);
    greeting
}

/// Answers a node's greeting with a changed one, and waits until the node has closed the connection.
fn greet_with(address: SocketAddr, change: impl FnOnce(&mut Vec<u8>)) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut greeting = read_greeting(&mut stream);
    change(&mut greeting);
    stream.write_all(&greeting).unwrap();
    let mut rest = Vec::new();
    // The connection may also be reset.
    stream.read_to_end(&mut rest).ok();
}

#[test]
fn a_node_of_an_incompatible_release_is_refused_with_advice_and_others_are_served() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(*crate::support::HALFMOON);
    let meta = FileStore::open(scratch.path("data").join("meta")).unwrap();
    let mut listening = nodes::list(&meta).unwrap();
    listening.retain(|node| node.role() != Role::Engine);
    assert!(listening.len() >= 4, "a sequencer and three storage nodes at least: {listening:?}");

    for (node, version) in listening.iter().zip(1000u16..) {
        greet_with(node.address, |greeting| {
            greeting[VERSION_AT..VERSION_AT + 2].copy_from_slice(&version.to_le_bytes());
        });
        let message = dev.until_logged(&format!("the peer speaks lane version {version}"));
        assert!(message.contains("upgrade the older node"), "{message}");
    }

    for node in &listening {
        greet_with(node.address, |greeting| greeting[FRAME_HEADER_BYTES] ^= 1);
        greet_with(node.address, |greeting| *greeting = b"GET / HTTP/1.1\r\n\r\n".to_vec());
    }

    block_on(async {
        let reply = dev.invoke("order", &serde_json::json!({"id": "a"}), None).await.unwrap();
        assert_eq!(reply.status, 200, "{}", text(&reply.body));
    });

    let restarts = dev.log().lines().filter(|line| line.contains("starting it again")).count();
    assert_eq!(restarts, 0, "no node went down because of this");
}
