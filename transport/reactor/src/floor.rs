//! Measures how long one durable write takes on this disk. No durable append can be faster than this *floor*.

use std::io;
use std::path::Path;
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use crate::{AlignedBuffer, BLOCK_BYTES, Op, Options, Reactor, UserId, open_direct};

/// The size of each writer's file in bytes.
const FILE_BYTES: u64 = 4 << 20;

/// Measures durable writes of 4 KiB. In each round, all writers write at once, into files that were written
/// before. Returns one list for each round, with the writers' times in ascending order. Two of three writers
/// are a quorum, so the second shortest time of a round says how long the quorum takes.
///
/// `interval` is the time from the start of one round to the start of the next. If it is zero, each round
/// begins right after the one before. A device may fall asleep between two writes, and take longer then.
pub fn durable_writes(
    dir: &Path,
    writers: usize,
    rounds: usize,
    interval: Duration,
    options: Options,
) -> io::Result<Vec<Vec<Duration>>> {
    let barrier = Arc::new(Barrier::new(writers));
    let mut threads = Vec::new();
    for index in 0..writers {
        let (path, barrier) = (dir.join(format!("floor-{index}")), Arc::clone(&barrier));
        let write = move || measure_writes(&path, rounds, interval, options, &barrier);
        threads.push(std::thread::spawn(write));
    }

    let mut times_by_round = vec![Vec::with_capacity(writers); rounds];
    for thread in threads {
        let times = thread.join().map_err(|_| io::Error::other("a writer panicked"))??;
        for (round, time) in times_by_round.iter_mut().zip(times) {
            round.push(time);
        }
    }

    for round in &mut times_by_round {
        round.sort_unstable();
    }
    Ok(times_by_round)
}

/// Measures the writes of one writer. All writers wait at the barrier before each round.
fn measure_writes(
    path: &Path,
    rounds: usize,
    interval: Duration,
    options: Options,
    barrier: &Barrier,
) -> io::Result<Vec<Duration>> {
    let mut writer = Writer::new(path, options);
    let mut times = Vec::with_capacity(rounds);
    let mut due = Instant::now();
    for round in 0..rounds {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        due += interval;
        // A writer that has failed still comes to every barrier, because the others wait for it there.
        barrier.wait();
        let Ok(working) = &mut writer else { continue };
        match working.write((round * BLOCK_BYTES) as u64 % FILE_BYTES) {
            Ok(time) => times.push(time),
            Err(error) => writer = Err(error),
        }
    }

    writer?;
    std::fs::remove_file(path)?;
    Ok(times)
}

/// Writes to one file.
struct Writer {
    reactor: Reactor,
    user: UserId,
    file: Arc<std::fs::File>,
}

impl Writer {
    fn new(path: &Path, options: Options) -> io::Result<Self> {
        let mut reactor = Reactor::new(options).map_err(io::Error::other)?;
        Ok(Self { user: reactor.register(), reactor, file: prepare(path)? })
    }

    /// Writes one block durably. Returns how long that has taken.
    fn write(&mut self, offset: u64) -> io::Result<Duration> {
        let (file, buffer) = (Arc::clone(&self.file), AlignedBuffer::zeroed(BLOCK_BYTES));
        let write = Op::Write { file, buffer, len: BLOCK_BYTES, offset, durable: true };

        let begin = Instant::now();
        self.reactor.start(self.user, 0, write);
        loop {
            self.reactor.wait(Duration::from_secs(1)).map_err(io::Error::other)?;
            if let Some(done) = self.reactor.take(self.user) {
                return done.result.map(|_| begin.elapsed());
            }
        }
    }
}

/// Writes a file full of zeros, and opens it for direct I/O.
fn prepare(path: &Path) -> io::Result<Arc<std::fs::File>> {
    std::fs::write(path, vec![0; usize::try_from(FILE_BYTES).unwrap_or(0)])?;
    let create = false;
    let (file, _) = open_direct(path, create)?;
    file.sync_all()?;
    Ok(Arc::new(file))
}
