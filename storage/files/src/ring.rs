//! The thread that runs `tokio-uring`.
//!
//! The library's runtime cannot run inside another one, and hands requests to the kernel only while it is
//! idle. So it has a thread of its own, which all callers in the process share.

use std::fs::File;
use std::io;
use std::rc::Rc;
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use halfmoon_reactor::{Backend, Options, Reactor};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_uring::buf::BoundedBuf as _;

/// The most bytes of one request to the kernel. Longer reads and writes are split. With pieces of this size,
/// the cost of a request does not count.
pub(crate) const PIECE_BYTES: usize = 2 << 20;

/// The most requests that the kernel has at once. More would not make a disk faster, and would delay the
/// appends of a node that uses the same disk.
const IN_FLIGHT_MAX: usize = 8;

/// How often the thread wakes up without a reason. If the kernel is short of memory and refuses requests, the
/// library ignores that, and offers them again only before its next sleep.
const WAKE_EVERY: Duration = Duration::from_secs(1);

/// The way to the thread. Readers and writers bound how much each of them has in its queue.
#[derive(Debug)]
pub(crate) struct Ring(UnboundedSender<Request>);

/// A read or a write that is under way.
pub(crate) struct Pending<T>(Receiver<io::Result<T>>);

struct Request {
    file: File,
    offset: u64,
    work: Work,
}

enum Work {
    Read { len: usize, done: SyncSender<io::Result<BytesMut>> },
    Write { bytes: Bytes, done: SyncSender<io::Result<()>> },
}

impl Ring {
    /// Starts the thread, unless it runs already. `None`: the machine does not allow io_uring.
    pub(crate) fn of_process() -> Option<&'static Self> {
        static RING: OnceLock<Option<Ring>> = OnceLock::new();
        RING.get_or_init(Self::start).as_ref()
    }

    fn start() -> Option<Self> {
        let (started, ring) = sync_channel(1);
        let thread = std::thread::Builder::new().name("files".to_owned());
        let run = move || {
            if is_allowed()
                && let Ok(runtime) = tokio_uring::Runtime::new(&tokio_uring::builder())
            {
                let (sender, requests) = unbounded_channel();
                started.send(Self(sender)).ok();
                runtime.block_on(serve(requests));
            }
        };
        thread.spawn(run).ok()?;
        ring.recv().ok()
    }

    /// Begins to read exactly `len` bytes.
    pub(crate) fn read(&self, file: File, offset: u64, len: usize) -> Pending<BytesMut> {
        let (done, result) = sync_channel(1);
        self.0.send(Request { file, offset, work: Work::Read { len, done } }).ok();
        Pending(result)
    }

    /// Begins to write all of these bytes.
    pub(crate) fn write(&self, file: File, offset: u64, bytes: Bytes) -> Pending<()> {
        let (done, result) = sync_channel(1);
        self.0.send(Request { file, offset, work: Work::Write { bytes, done } }).ok();
        Pending(result)
    }
}

impl<T> Pending<T> {
    /// Waits until the kernel has ended all pieces.
    pub(crate) fn wait(self) -> io::Result<T> {
        self.0.recv().unwrap_or_else(|_| Err(io::Error::other("the thread for files has ended")))
    }
}

/// Whether a node could use io_uring here. The library only finds out whether a ring can be made. It would
/// wait for ever on a ring that may not be entered, and a kernel before 5.6 has no reads and writes.
fn is_allowed() -> bool {
    let options = Options { backend: Some(Backend::Uring), ..Options::default() };
    Reactor::new(options).and_then(|mut reactor| reactor.turn()).is_ok()
}

async fn serve(mut requests: UnboundedReceiver<Request>) {
    let room = Rc::new(Semaphore::new(IN_FLIGHT_MAX));
    loop {
        match tokio::time::timeout(WAKE_EVERY, requests.recv()).await {
            Ok(Some(request)) => drop(tokio_uring::spawn(carry_out(request, Rc::clone(&room)))),
            Ok(None) => return,
            Err(_) => {}
        }
    }
}

async fn carry_out(Request { file, offset, work }: Request, room: Rc<Semaphore>) {
    let file = tokio_uring::fs::File::from_std(file);
    // A reader that has gone does not take its result.
    match work {
        Work::Read { len, done } => drop(done.send(read(file, offset, len, &room).await)),
        Work::Write { bytes, done } => drop(done.send(write(file, offset, bytes, &room).await)),
    }
}

async fn read(
    file: tokio_uring::fs::File,
    offset: u64,
    len: usize,
    room: &Semaphore,
) -> io::Result<BytesMut> {
    let (file, mut rest) = (&file, BytesMut::with_capacity(len));
    let pieces = (0..len).step_by(PIECE_BYTES).map(|start| {
        let piece_len = PIECE_BYTES.min(len - start);
        let later = rest.split_off(piece_len);
        let piece = std::mem::replace(&mut rest, later).slice(..piece_len);
        async move {
            let _place = room.acquire().await;
            // This goes on after a short read, and fails at the end of the file.
            let (result, piece) = file.read_exact_at(piece, offset + start as u64).await;
            result.map(|()| piece.into_inner())
        }
    });

    // The pieces lie back to back, so they are joined without a copy.
    let mut whole = BytesMut::new();
    for piece in join_all(pieces).await {
        whole.unsplit(piece?);
    }
    Ok(whole)
}

async fn write(
    file: tokio_uring::fs::File,
    offset: u64,
    bytes: Bytes,
    room: &Semaphore,
) -> io::Result<()> {
    let file = &file;
    let pieces = (0..bytes.len()).step_by(PIECE_BYTES).map(|start| {
        let piece = Bytes::slice(&bytes, start..bytes.len().min(start + PIECE_BYTES));
        async move {
            let _place = room.acquire().await;
            // This goes on after a short write.
            file.write_all_at(piece, offset + start as u64).await.0
        }
    });
    join_all(pieces).await.into_iter().collect()
}
