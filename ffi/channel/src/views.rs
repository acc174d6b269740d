//! A *view* is a long value in memory that only the engine can write to, and that several workers map. So
//! they all read the same bytes, and none of them can change what the others see.
//!
//! A message names a view as it names a state buffer, but at an offset from [`FIRST_OFFSET`] on. The worker
//! releases it in the same way.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use halfmoon_transport::memory;

use crate::arena::{AllocError, BadBuffer, Buffer};
use crate::limits::{ARENA_BYTES_MAX, VIEW_MEMORY_BYTES_MAX, VIEWS_MAX};
use crate::sys::Mapping;

/// The offset that messages have for the beginning of the memory. No arena reaches it.
pub(crate) const FIRST_OFFSET: usize = 1 << 31;
const _: () = assert!(ARENA_BYTES_MAX < FIRST_OFFSET && VIEW_MEMORY_BYTES_MAX < FIRST_OFFSET);

/// Memory for views, as its engine has it. Only what was used takes memory of the machine. But the system
/// takes no page back before the engine and all workers have dropped the whole.
#[derive(Debug)]
pub struct ViewMemory {
    fd: Arc<OwnedFd>,
    mapping: Mapping,
}

/// A range of a [`ViewMemory`] that a worker is to read.
#[derive(Debug)]
pub struct View {
    /// Where the range begins. It is aligned like a state buffer.
    pub offset: usize,
    /// Its length in bytes.
    pub len: usize,
    /// The channel keeps this until the worker has released the view. The range must not change meanwhile.
    pub hold: Arc<()>,
}

/// The views that one worker has, by their generations.
#[derive(Default, Debug)]
pub(crate) struct GivenViews {
    views: BTreeMap<u32, (Buffer, Arc<()>)>,
    generation: u32,
}

impl ViewMemory {
    /// Makes memory of this size, which is at most [`VIEW_MEMORY_BYTES_MAX`].
    pub fn create(bytes: usize) -> io::Result<Self> {
        assert!(bytes <= VIEW_MEMORY_BYTES_MAX, "the offsets of views fit into messages");
        let (fd, mapping) = Mapping::create_for_readers(bytes)?;
        Ok(Self { fd: Arc::new(fd), mapping })
    }

    /// Changes the memory.
    ///
    /// # Panics
    /// If the range does not lie in the memory.
    pub fn write(&self, offset: usize, bytes: &[u8]) {
        let written = memory::copy_in(self.mapping.words(), offset as u64, bytes);
        assert!(written.is_ok(), "a view lies in its memory");
    }

    pub(crate) fn fd(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.fd)
    }
}

impl Buffer {
    /// Whether the buffer is a view, and so takes no room in the arena.
    #[must_use]
    pub fn is_view(self) -> bool {
        self.start() >= FIRST_OFFSET
    }
}

impl GivenViews {
    pub(crate) fn count(&self) -> usize {
        self.views.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.views.values().map(|(buffer, _)| buffer.len_bytes()).sum()
    }

    /// Returns the name of the view in messages.
    pub(crate) fn add(&mut self, View { offset, len, hold }: View) -> Result<Buffer, AllocError> {
        if self.views.len() == VIEWS_MAX {
            return Err(AllocError::TooMany);
        }
        self.generation = self.generation.wrapping_add(1);
        while self.views.contains_key(&self.generation) {
            self.generation = self.generation.wrapping_add(1);
        }

        let number = |value: usize| u32::try_from(value).expect("the memory is below 2 GiB");
        let (offset, len) = (number(FIRST_OFFSET + offset), number(len));
        let buffer = Buffer { offset, len, generation: self.generation };
        self.views.insert(self.generation, (buffer, hold));
        Ok(buffer)
    }

    /// Takes back a view that the worker has released.
    pub(crate) fn release(&mut self, buffer: Buffer) -> Result<(), BadBuffer> {
        // The hold of another view must outlive a wrong release, because the worker may still read that.
        self.views.get(&buffer.generation).filter(|it| it.0 == buffer).ok_or(BadBuffer(buffer))?;
        self.views.remove(&buffer.generation);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use halfmoon_wire::broken::assert_found;
    use rustix::fs::FallocateFlags;

    use super::*;
    use crate::sys::ReadOnlyMapping;

    #[test]
    fn no_worker_can_change_the_memory_with_its_descriptor() {
        let memory = ViewMemory::create(4096).unwrap();
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Mapping::open(memory.fd.as_fd()).unwrap_err();
        rustix::io::pwrite(&memory.fd, b"x", 0).unwrap_err();
        rustix::fs::fallocate(&memory.fd, punch, 0, 4096).unwrap_err();
        rustix::fs::ftruncate(&memory.fd, 0).unwrap_err();
    }

    #[test]
    fn neither_a_core_dump_nor_a_lock_of_all_memory_reaches_what_was_never_used() {
        const MIB: usize = 1 << 20;
        let memory = ViewMemory::create(8 * MIB).unwrap();
        let of_worker = ReadOnlyMapping::open(memory.fd.as_fd()).unwrap();
        [2 * MIB, MIB].into_iter().for_each(|end| of_worker.open_upto(end).unwrap());

        let file = format!(" {} ", rustix::fs::fstat(&memory.fd).unwrap().st_ino);
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let (mut lines, mut found) = (maps.lines(), Vec::new());
        while let Some(head) = lines.find(|it| it.contains("halfmoon-views") && it.contains(&file))
        {
            let mut field = |name| lines.find_map(|line| line.strip_prefix(name)).unwrap().trim();
            found.push((head.split(' ').nth(1).unwrap(), field("Size:")));
            assert!(field("VmFlags:").split(' ').any(|flag| flag == "dd"), "{head} is dumped");
        }
        found.sort_unstable();
        assert_eq!(found, [("---s", "6144 kB"), ("r--s", "2048 kB"), ("rw-s", "8192 kB")]);
    }

    #[test]
    fn each_planted_bug_is_found() {
        assert_found(&[
            ("ViewsWritable", no_worker_can_change_the_memory_with_its_descriptor),
            (
                "UnusedViewsReadable",
                neither_a_core_dump_nor_a_lock_of_all_memory_reaches_what_was_never_used,
            ),
        ]);
    }

    #[test]
    fn a_view_is_held_until_it_is_released_by_its_name_and_their_number_is_limited() {
        let (mut given, hold) = (GivenViews::default(), Arc::new(()));
        let view = || View { offset: 64, len: 5, hold: Arc::clone(&hold) };
        let buffers = Vec::from_iter((0..VIEWS_MAX).map(|_| given.add(view()).unwrap()));
        assert_eq!(given.add(view()), Err(AllocError::TooMany));

        given.release(Buffer { len: 4, ..buffers[0] }).unwrap_err();
        assert_eq!(Arc::strong_count(&hold), 1 + VIEWS_MAX);
        buffers.iter().for_each(|buffer| given.release(*buffer).unwrap());
        assert_eq!(Arc::strong_count(&hold), 1);
        given.release(buffers[0]).unwrap_err();
    }
}
