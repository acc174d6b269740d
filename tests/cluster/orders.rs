//! Orders that clients send. Each order has to be processed once, whatever happens to the cluster.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::support::{Dev, TIMEOUT};

/// The number of orders that each client of [`send`] sends.
const ORDERS_PER_CLIENT: u64 = 15;
/// How often a request that only reads is sent again.
const REPEATS_MAX: u32 = 100;

/// The ids of the orders that a cluster has acknowledged.
#[derive(Default)]
pub struct Acknowledged {
    ids: RefCell<BTreeSet<String>>,
    added: Notify,
}

impl Acknowledged {
    fn add(&self, id: String) {
        self.ids.borrow_mut().insert(id);
        self.added.notify_waiters();
    }

    /// The number of acknowledged orders.
    pub fn count(&self) -> usize {
        self.ids.borrow().len()
    }

    /// Waits until this many more orders are acknowledged.
    pub async fn until_more(&self, more: usize) {
        let enough = self.count() + more;
        let waiting = async {
            while self.count() < enough {
                self.added.notified().await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting).await.expect("orders are acknowledged");
    }
}

/// Runs `client` four times at once, each time with another number.
async fn run_clients(client: impl AsyncFn(u32)) {
    tokio::join!(client(0), client(1), client(2), client(3));
}

/// Sends one order, with its id as idempotency key. Returns whether it was acknowledged. An error means that
/// the engine is gone.
async fn order(dev: &Dev, id: &str) -> Result<bool, ()> {
    let reply = dev.invoke("order", &json!({ "id": id }), Some(id)).await;
    reply.map(|reply| reply.status == 200).map_err(drop)
}

/// Sends orders, each one until it is acknowledged. `stage` makes their ids differ from those in other stages
/// of the test.
pub async fn send(dev: &Dev, stage: &str, acknowledged: &Acknowledged) {
    run_clients(async |client| {
        for number in 0..ORDERS_PER_CLIENT {
            let id = format!("{stage}-{client}-{number}");
            while order(dev, &id).await != Ok(true) {}
            acknowledged.add(id);
        }
    })
    .await;
}

/// Sends orders until the cluster is gone.
pub async fn send_until_gone(dev: &Dev, stage: &str, acknowledged: &Acknowledged) {
    run_clients(async |client| {
        for number in 0_u64.. {
            let id = format!("{stage}-{client}-{number}");
            match order(dev, &id).await {
                Ok(true) => acknowledged.add(id),
                Ok(false) => {}
                Err(()) => return,
            }
        }
    })
    .await;
}

/// Sends orders until this many more are acknowledged.
pub async fn send_some(dev: &Dev, stage: &str, acknowledged: &Acknowledged, more: usize) {
    tokio::select! {
        () = send_until_gone(dev, stage, acknowledged) => {}
        () = acknowledged.until_more(more) => {}
    }
}

/// Checks that every acknowledged order was processed once.
pub async fn check(dev: &Dev, acknowledged: &Acknowledged) {
    let ids: Vec<String> = acknowledged.ids.borrow().iter().cloned().collect();
    for ids in ids.chunks(100) {
        let found = inspect(dev, ids).await;
        for id in ids {
            assert_eq!(found["orders"][id], json!(1), "order {id}");
        }
    }
}

/// Asks how often these orders were processed. On a busy machine, the other nodes may take an engine for dead
/// at any time. So a request that fails is sent again, which is safe because it only reads.
async fn inspect(dev: &Dev, ids: &[String]) -> Value {
    let input = json!({ "ids": ids });
    for _ in 0..REPEATS_MAX {
        match dev.invoke("inspect", &input, None).await {
            Ok(reply) if reply.status == 200 => {
                return serde_json::from_slice(&reply.body).unwrap();
            }
            Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
    dev.result("inspect", &input, None).await
}
