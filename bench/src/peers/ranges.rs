//! Changes of eight bytes of a large value in other systems: `lo_put` in `PostgreSQL`, which runs as in
//! [`by_hand`], and `SETRANGE` in Redis.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use super::connection::Socket;
use super::server::Server;
use super::{Kind, Peer, by_hand};
use crate::apps::work::{BOOK_BYTES, BOOKS, noise, word_in_book};
use crate::demo::fresh_seed;
use crate::load::{Calls, closed_loop};

/// What the report says of this comparison.
pub(super) const METHOD: &str = "To change 8 bytes, Halfmoon runs a function with an idempotency key, which \
    reads them and adds one. The others only write them. PostgreSQL notes a key, runs `lo_put`, and waits \
    for one of two standbys. Redis runs `SETRANGE` with `appendfsync always`, on one disk and without a key.";

/// Starts a system, and makes its large values.
pub(super) async fn start(peer: Peer, directory: &Path) -> anyhow::Result<Vec<Server>> {
    let book = |number| noise(number, BOOK_BYTES as usize);
    if peer == Peer::Redis {
        let server = Server::start(peer, &directory.join(peer.name())).await?;
        let mut socket = Socket::connect(&server.address).await?;
        for number in 0..BOOKS {
            socket.set_range(number, 0, &book(number)).await?;
        }
        return Ok(vec![server]);
    }

    let servers = by_hand::start(directory, &[]).await?;
    let client = by_hand::connect(&servers[0]).await?;
    client.batch_execute("create table books (key bigint primary key, object oid)").await?;
    for number in 0..BOOKS {
        let insert = "insert into books values ($1, lo_from_bytea(0, $2))";
        client.execute(insert, &[&number.cast_signed(), &book(number)]).await?;
    }
    Ok(servers)
}

/// Runs clients that each make one change after the other.
pub(super) async fn load(
    server: &Server,
    load: Kind,
    lasting: Duration,
    keep: Duration,
) -> anyhow::Result<Calls> {
    if server.peer == Peer::Postgres {
        // Without the lock, two changes of one page of a large object fail.
        let put = "select lo_put(object, $2, int8send($2))
                   from (select object from books where key = $1 for update) as book, call";
        let word = |seed| word_in_book(seed, BOOK_BYTES).into();
        return by_hand::keyed_load::<2>(server, put, word, (load, lasting), keep).await;
    }

    let mut sockets = Vec::new();
    for _ in 0..load.clients {
        sockets.push(Mutex::new(Socket::connect(&server.address).await?));
    }
    let (sockets, seed) = (Arc::new(sockets), fresh_seed());
    let request = move |client: u32, number: u64| {
        let sockets = Arc::clone(&sockets);
        let (book, offset) = word_in_book(seed ^ u64::from(client) << 32 ^ number, BOOK_BYTES);
        async move {
            sockets[client as usize]
                .lock()
                .await
                .set_range(book, offset, &number.to_le_bytes())
                .await
        }
    };
    Ok(closed_loop(load.clients, lasting, request).await)
}
