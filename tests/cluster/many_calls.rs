//! Many invocations in one worker process wait for a service at once. None is lost if the process is killed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use hyper::StatusCode;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::task::{LocalSet, spawn_local};

use crate::support::{Dev, Scratch, block_on, example, get, post, process, text};

/// Requests that are sent at once.
const AT_ONCE: usize = 64;

/// A service that holds requests until the test lets it answer.
#[derive(Default)]
struct Provider {
    waiting: RefCell<Vec<TcpStream>>,
    arrived: Notify,
    is_open: Cell<bool>,
}

impl Provider {
    /// Starts the service. Returns its address.
    async fn start() -> (Rc<Self>, String) {
        let provider = Rc::new(Self::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        spawn_local({
            let provider = Rc::clone(&provider);
            async move {
                loop {
                    let (client, _) = listener.accept().await.unwrap();
                    if provider.is_open.get() {
                        spawn_local(answer(client));
                    } else {
                        provider.waiting.borrow_mut().push(client);
                        provider.arrived.notify_one();
                    }
                }
            }
        });
        (provider, address)
    }

    /// Waits until this many functions wait for an answer.
    async fn until_holding(&self, count: usize) {
        while self.waiting.borrow().len() < count {
            self.arrived.notified().await;
        }
    }

    /// Answers the waiting requests. Later requests are answered at once.
    fn open(&self) {
        self.is_open.set(true);
        for client in self.waiting.take() {
            spawn_local(answer(client));
        }
    }
}

async fn answer(mut client: TcpStream) {
    // The request fits into one packet. If the client's process was killed, nothing is read.
    if client.read(&mut [0; 1024]).await.unwrap_or(0) > 0 {
        let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: close\r\n\r\npaid";
        client.write_all(answer).await.ok();
    }
}

/// Orders that are charged by one function.
#[derive(Clone, Copy)]
struct Orders {
    function: &'static str,
    count: usize,
}

impl Orders {
    /// Starts an invocation for each order.
    async fn start(self, dev: &Rc<Dev>, provider: &str) {
        self.send(dev, provider, "start", StatusCode::ACCEPTED).await;
    }

    /// Waits until each order is charged, and checks that it was charged once.
    async fn until_charged(self, dev: &Rc<Dev>, provider: &str) {
        for body in self.send(dev, provider, "invoke", StatusCode::OK).await {
            assert_eq!(body, "\"paid 1\"");
        }
    }

    /// Sends a request for each order. `action` is `start` or `invoke`. Returns the bodies of the answers.
    async fn send(
        self,
        dev: &Rc<Dev>,
        provider: &str,
        action: &str,
        expected: StatusCode,
    ) -> Vec<String> {
        let Self { function, count } = self;
        let permits = Rc::new(Semaphore::new(AT_ONCE));
        let mut requests = Vec::new();
        for number in 0..count {
            let (dev, permits) = (Rc::clone(dev), Rc::clone(&permits));
            let path = format!("/v1/functions/{function}/{action}");
            let order = format!("{function}-{number}");
            let input = json!({ "order": order, "provider": provider }).to_string();
            requests.push(spawn_local(async move {
                let _permit = permits.acquire().await.unwrap();
                until_answered(&dev, &path, &order, &input, expected).await
            }));
        }

        let mut bodies = Vec::new();
        for request in requests {
            bodies.push(request.await.unwrap());
        }
        bodies
    }
}

/// Sends a request until it gets the expected answer, which may take a while on a busy machine. Returns the
/// body of the answer.
async fn until_answered(
    dev: &Dev,
    path: &str,
    key: &str,
    input: &str,
    expected: StatusCode,
) -> String {
    loop {
        let reply = post(dev.engines[0], path, &[("idempotency-key", key)], input).await.unwrap();
        if reply.status == expected {
            return text(&reply.body);
        }
        let is_late = matches!(reply.status.as_u16(), 202 | 503);
        assert!(is_late, "{}: {}", reply.status, text(&reply.body));
    }
}

/// What runs in the workers of an engine.
struct Work {
    /// The workers that run something.
    processes: BTreeSet<u32>,
    /// The number of invocations in all of them.
    invocations: u64,
}

/// Asks the first engine for the work of its workers.
async fn work(dev: &Dev) -> Work {
    let reply = get(dev.engines[0], "/v1/status").await;
    let status: Value = serde_json::from_slice(&reply.body).unwrap();
    let mut work = Work { processes: BTreeSet::new(), invocations: 0 };
    for worker in status["workers"].as_array().unwrap() {
        let invocations = worker["invocations"].as_u64().unwrap();
        if invocations > 0 {
            work.processes.insert(u32::try_from(worker["pid"].as_u64().unwrap()).unwrap());
            work.invocations += invocations;
        }
    }
    work
}

fn with_dev(test: impl AsyncFnOnce(Rc<Dev>)) {
    let scratch = Scratch::new();
    let dev = Rc::new(Dev::start(&scratch.path("data")));
    dev.deploy(&example("payments"));
    block_on(LocalSet::new().run_until(test(dev)));
}

#[test]
fn thousands_of_functions_wait_for_a_service_at_once_in_a_few_processes() {
    with_dev(async |dev| {
        let (provider, address) = Provider::start().await;
        let orders = [("charge", 5000), ("charge_on_thread", 100)];
        let orders = orders.map(|(function, count)| Orders { function, count });
        for group in orders {
            group.start(&dev, &address).await;
        }

        provider.until_holding(5100).await;
        let Work { processes, invocations } = work(&dev).await;
        assert!(processes.len() <= 4, "{processes:?}");
        assert_eq!(invocations, 5100);

        provider.open();
        for group in orders {
            group.until_charged(&dev, &address).await;
        }
    });
}

#[test]
fn functions_whose_process_is_killed_are_run_again_and_have_their_effects_once() {
    with_dev(async |dev| {
        let (provider, address) = Provider::start().await;
        let orders = ["charge", "charge_on_thread"].map(|function| Orders { function, count: 50 });
        for group in orders {
            group.start(&dev, &address).await;
        }

        provider.until_holding(100).await;
        for worker in work(&dev).await.processes {
            kill_process(process(worker), Signal::KILL).unwrap();
        }

        provider.until_holding(200).await;
        provider.open();
        for group in orders {
            group.until_charged(&dev, &address).await;
        }
    });
}
