//! Measures both ways to read and write files, in turn, as the commands use them.
//!
//! `cargo run --release -p halfmoon-files --example files_rate DIRECTORY`
#![allow(clippy::print_stdout, reason = "an example")]

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Instant;

use halfmoon_files::{Files, Reader, Span, Writer};
use halfmoon_reactor::{AlignedBuffer, open_direct};
use rustix::fs::{Advice, fadvise};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const FILES: usize = 16;
const FILE_MIB: usize = 32;
const ROUNDS: usize = 4;

type Work = fn(Files, &[PathBuf]) -> io::Result<()>;

/// Writes as a backup does: each file at once, with a checksum and a flush.
fn write_parts(files: Files, paths: &[PathBuf]) -> io::Result<()> {
    for path in paths {
        let (file, bytes) = (File::create(path)?, vec![7; FILE_MIB << 20]);
        std::hint::black_box(blake3::hash(&bytes));
        let mut writer = Writer::new(files);
        let written = writer.write(&file, 0, bytes.into()).and_then(|()| writer.wait());
        written.map_err(|error| error.source)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Writes as a restore does: a MiB at a time into files that exist, past the page cache.
fn write_segments(files: Files, paths: &[PathBuf]) -> io::Result<()> {
    for path in paths {
        let ((file, _), mut writer) = (open_direct(path, false)?, Writer::new(files));
        for mib in 0..FILE_MIB as u64 {
            let mut buffer = AlignedBuffer::zeroed(1 << 20);
            buffer.bytes_mut().fill(8);
            let bytes = halfmoon_files::share(buffer);
            writer.write(&file, mib << 20, bytes).map_err(|error| error.source)?;
        }
        writer.wait().map_err(|error| error.source)?;
        file.sync_data()?;
    }
    Ok(())
}

/// Reads as all three commands do: whole files with a checksum. They are not in the page cache.
fn read(files: Files, paths: &[PathBuf]) -> io::Result<()> {
    let mut reader = Reader::new(files, paths.iter().map(|path| Span::whole(File::open(path)?)));
    for _ in paths {
        std::hint::black_box(blake3::hash(reader.read_next()?));
    }
    Ok(())
}

fn main() -> io::Result<()> {
    let directory = tempfile::tempdir_in(std::env::args().nth(1).unwrap_or_else(|| ".".into()))?;
    let paths: Vec<_> = (0..FILES).map(|index| directory.path().join(index.to_string())).collect();
    let works: [(&str, Work); 3] =
        [("write parts", write_parts), ("write segments", write_segments), ("read", read)];

    for (name, work) in works {
        for _ in 0..ROUNDS {
            let mut rates = Vec::new();
            for files in [Files::PLAIN, Files::best()] {
                for file in paths.iter().flat_map(File::open) {
                    fadvise(file, 0, None, Advice::DontNeed)?;
                }
                let began = Instant::now();
                work(files, &paths)?;
                rates.push((FILES * FILE_MIB) as f64 / began.elapsed().as_secs_f64());
            }
            println!("{name}: plain {:.0} MiB/s, best {:.0} MiB/s", rates[0], rates[1]);
        }
    }
    Ok(())
}
