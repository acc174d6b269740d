//! Tests of the reactor. Most of them run with each backend.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use halfmoon_transport::{HeapMemory, Memory, memory};

use halfmoon_transport::polling::POLL_MAX;

use super::*;
use crate::{AlignedBuffer, BLOCK_BYTES};

const BACKENDS: [Backend; 2] = [Backend::Uring, Backend::Poll];

/// A timeout that no test reaches, unless a completion or a wake-up is lost.
const LONG: Duration = Duration::from_mins(1);

fn new_reactor(backend: Backend) -> (Reactor, UserId) {
    let options = Options { backend: Some(backend), ..Options::default() };
    let mut reactor = Reactor::new(options).unwrap();
    let user = reactor.register();
    (reactor, user)
}

/// Waits for the next operation of a user that ends.
fn next_done(reactor: &mut Reactor, user: UserId) -> Done {
    loop {
        if let Some(done) = reactor.take(user) {
            return done;
        }
        reactor.wait(LONG).unwrap();
    }
}

/// The two ends of a connection. The reactor uses the first one.
fn sockets() -> (Arc<OwnedFd>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (own, _) = listener.accept().unwrap();
    (Arc::new(own.into()), peer)
}

#[test]
fn a_read_returns_the_written_bytes_and_fewer_at_the_end_of_the_file() {
    let dir = tempfile::tempdir().unwrap();
    for backend in BACKENDS {
        let (mut reactor, user) = new_reactor(backend);
        let path = dir.path().join(format!("{backend:?}"));
        let file = Arc::new(open_direct(&path, true).unwrap().0);
        let mut buffer = AlignedBuffer::zeroed(2 * BLOCK_BYTES);
        buffer.bytes_mut().fill(7);

        for offset in [0, BLOCK_BYTES as u64] {
            let (len, durable) = (BLOCK_BYTES, true);
            let file = Arc::clone(&file);
            reactor.start(user, offset, Op::Write { file, buffer, len, offset, durable });
            assert_eq!(reactor.writes, 1);
            let done = next_done(&mut reactor, user);
            assert_eq!((done.token, done.result.unwrap()), (offset, BLOCK_BYTES));
            let Op::Write { buffer: back, .. } = done.op else {
                panic!("a different operation came back")
            };
            buffer = back;
        }

        buffer.bytes_mut().fill(0);
        let (len, offset) = (2 * BLOCK_BYTES, BLOCK_BYTES as u64);
        reactor.start(user, 9, Op::Read { file, buffer, len, offset });
        let done = next_done(&mut reactor, user);
        assert_eq!(done.result.unwrap(), BLOCK_BYTES);
        let Op::Read { buffer, .. } = done.op else { panic!("a different operation came back") };
        assert!(buffer.bytes()[..BLOCK_BYTES].iter().all(|byte| *byte == 7));
        assert!(buffer.bytes()[BLOCK_BYTES..].iter().all(|byte| *byte == 0));
    }
}

#[test]
fn when_a_write_fails_the_buffer_comes_back_with_the_error() {
    for backend in BACKENDS {
        let (mut reactor, user) = new_reactor(backend);
        let full = Arc::new(File::options().write(true).open("/dev/full").unwrap());
        let buffer = AlignedBuffer::zeroed(BLOCK_BYTES);
        let (file, len, offset, durable) = (full, BLOCK_BYTES, 0, false);
        reactor.start(user, 1, Op::Write { file, buffer, len, offset, durable });
        let done = next_done(&mut reactor, user);
        assert_eq!(done.result.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(matches!(done.op, Op::Write { buffer, .. } if buffer.len() == BLOCK_BYTES));
    }
}

#[test]
fn an_operation_outside_its_buffer_is_refused() {
    for backend in BACKENDS {
        let (mut reactor, user) = new_reactor(backend);
        let (socket, _peer) = sockets();
        let memory: Arc<dyn Memory> = Arc::new(HeapMemory::new(64));
        let buffer = vec![0; 8];
        for op in [
            Op::RecvMemory { socket: Arc::clone(&socket), memory, offset: 60, len: 8 },
            Op::Send { socket, buffer, from: 9 },
        ] {
            reactor.start(user, 1, op);
            let done = next_done(&mut reactor, user);
            assert_eq!(done.result.unwrap_err().kind(), io::ErrorKind::InvalidInput);
        }
    }
}

#[test]
fn bytes_are_received_into_memory_at_the_offset() {
    for backend in BACKENDS {
        let (mut reactor, user) = new_reactor(backend);
        let (socket, mut peer) = sockets();
        let landing = Arc::new(HeapMemory::new(64));
        let memory: Arc<dyn Memory> = landing.clone();

        reactor.start(user, 1, Op::RecvMemory { socket, memory, offset: 3, len: 5 });
        reactor.turn().unwrap();
        peer.write_all(b"halfmoon").unwrap();
        assert_eq!(next_done(&mut reactor, user).result.unwrap(), 5);

        let mut received = [0; 10];
        memory::copy_out(landing.words(), 0, &mut received).unwrap();
        assert_eq!(&received, b"\0\0\0halfm\0\0");
    }
}

#[test]
fn a_wake_up_from_another_thread_is_never_lost() {
    for backend in BACKENDS {
        let (mut reactor, _) = new_reactor(backend);
        let waker = reactor.waker();
        let (flag, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (thread_flag, thread_done) = (Arc::clone(&flag), Arc::clone(&done));
        let other = thread::spawn(move || {
            for _ in 0..2000 {
                // The flag is raised again only once the reactor's thread has lowered it.
                while thread_flag.load(Ordering::SeqCst) && !thread_done.load(Ordering::SeqCst) {
                    thread::yield_now();
                }
                thread_flag.store(true, Ordering::SeqCst);
                waker.wake();
            }
        });

        let start = Instant::now();
        for _ in 0..2000 {
            while !flag.swap(false, Ordering::SeqCst) {
                reactor.wait(LONG).unwrap();
            }
        }
        done.store(true, Ordering::SeqCst);
        other.join().unwrap();
        assert!(start.elapsed() < LONG, "a wake-up was lost, and only the timeout ended the wait");
    }
}

#[test]
fn a_wake_up_between_two_waits_ends_the_second_one() {
    for backend in BACKENDS {
        let (mut reactor, _) = new_reactor(backend);
        let start = Instant::now();
        for _ in 0..100 {
            reactor.turn().unwrap();
            reactor.waker().wake();
            reactor.wait(LONG).unwrap();
        }
        assert!(start.elapsed() < LONG, "a wake-up was lost");
    }
}

#[test]
fn more_operations_than_the_queue_holds_all_complete() {
    // `poll` gets fewer operations, because it takes no more descriptors than a process may have open.
    for (backend, count) in [(Backend::Uring, 3000), (Backend::Poll, 500)] {
        let (mut reactor, user) = new_reactor(backend);
        let (socket, _peer) = sockets();
        for token in 0..count {
            reactor.start(user, token, Op::Writable(Arc::clone(&socket)));
        }

        let mut seen = vec![false; usize::try_from(count).unwrap()];
        for _ in 0..count {
            let done = next_done(&mut reactor, user);
            assert!(done.result.is_ok());
            assert!(!std::mem::replace(&mut seen[usize::try_from(done.token).unwrap()], true));
        }
    }
}

#[test]
fn an_operation_beyond_the_limit_ends_at_once_with_an_error() {
    for backend in BACKENDS {
        let (mut reactor, user) = new_reactor(backend);
        let (socket, _peer) = sockets();
        // The waker's own operation counts towards the limit.
        for token in 1..MAX_IN_FLIGHT as u64 {
            reactor.start(user, token, Op::Readable(Arc::clone(&socket)));
        }
        reactor.start(user, 0, Op::Readable(socket));
        let done = next_done(&mut reactor, user);
        assert_eq!((done.token, done.result.unwrap_err().kind()), (0, io::ErrorKind::ResourceBusy));
    }
}

#[test]
fn a_dropped_reactor_frees_the_memory_of_operations_under_way() {
    for backend in BACKENDS {
        let (mut reactor, user) = new_reactor(backend);
        let (socket, _peer) = sockets();
        let landing: Arc<dyn Memory> = Arc::new(HeapMemory::new(64));
        let memory = Arc::clone(&landing);
        let op = Op::RecvMemory { socket: Arc::clone(&socket), memory, offset: 0, len: 8 };
        reactor.start(user, 1, op);
        reactor.turn().unwrap();
        assert_eq!(Arc::strong_count(&landing), 2);

        drop(reactor);
        assert_eq!((Arc::strong_count(&landing), Arc::strong_count(&socket)), (1, 1));
    }
}

/// A source of events that counts how often the reactor asks it.
struct CountingSource {
    /// From this check on, the source has an event. `None` if it never has.
    ready_from_check: Option<u32>,
    /// Whether an event comes when the source is armed.
    ready_when_armed: bool,
    checks: u32,
    times_armed: u32,
}

impl CountingSource {
    /// Creates a source that `reactor` watches.
    fn watched_by(
        reactor: &mut Reactor,
        ready_from_check: Option<u32>,
        ready_when_armed: bool,
    ) -> Rc<RefCell<Self>> {
        let source = Self { ready_from_check, ready_when_armed, checks: 0, times_armed: 0 };
        let source = Rc::new(RefCell::new(source));
        reactor.watch(source.clone());
        source
    }
}

impl Watch for CountingSource {
    fn ready(&mut self) -> bool {
        self.checks += 1;
        self.ready_from_check.is_some_and(|first| self.checks >= first)
    }

    fn arm(&mut self) -> bool {
        self.times_armed += 1;
        self.ready_when_armed
    }
}

/// If the reactor missed the event in one of these cases, it would wait for longer than the test may take.
#[test]
fn an_event_of_a_watched_source_ends_a_wait() {
    let new_reactor = |polling| Reactor::new(Options { backend: None, polling }).unwrap();

    let mut reactor = new_reactor(Polling::Sleeping);
    let source = CountingSource::watched_by(&mut reactor, Some(1), false);
    reactor.wait(2 * LONG).unwrap();
    assert_eq!(source.borrow().times_armed, 0, "the event was there before the wait");

    let mut reactor = new_reactor(Polling::Sleeping);
    let source = CountingSource::watched_by(&mut reactor, None, true);
    reactor.wait(2 * LONG).unwrap();
    assert_eq!((source.borrow().checks, source.borrow().times_armed), (1, 1));

    let mut reactor = new_reactor(Polling::Busy);
    let source = CountingSource::watched_by(&mut reactor, Some(100), false);
    reactor.wait(2 * LONG).unwrap();
    assert_eq!(source.borrow().checks, 100, "the reactor checks the source until it has an event");
}

#[test]
fn an_idle_reactor_sleeps_unless_its_polling_is_busy() {
    let wait = Duration::from_millis(1);
    let cases = [(Polling::Busy, 0), (Polling::Adaptive, 1), (Polling::Sleeping, 1)];
    for (polling, expected_sleeps) in cases {
        let mut reactor = Reactor::new(Options { backend: None, polling }).unwrap();
        let source = CountingSource::watched_by(&mut reactor, None, false);
        reactor.wait(wait).unwrap();
        // The source is armed before each sleep.
        assert_eq!(source.borrow().times_armed, expected_sleeps, "{polling:?}");
    }
}

#[test]
fn an_adaptive_reactor_looks_for_work_after_short_waits_and_sleeps_after_long_ones() {
    let mut reactor = Reactor::new(Options { backend: None, polling: Polling::Adaptive }).unwrap();
    reactor.poller.note_wait(POLL_MAX, LONG);
    // The reactor checks the source once when the wait begins, and again when it looks for work.
    let source = CountingSource::watched_by(&mut reactor, Some(2), false);
    reactor.wait(2 * LONG).unwrap();
    assert_eq!((source.borrow().checks, source.borrow().times_armed), (2, 0));

    source.borrow_mut().ready_from_check = None;
    for _ in 0..10 {
        reactor.wait(2 * POLL_MAX).unwrap();
    }
    source.borrow_mut().checks = 0;
    reactor.wait(POLL_MAX).unwrap();
    assert_eq!(source.borrow().checks, 1, "the reactor does not look again");
}
