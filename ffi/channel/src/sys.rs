//! A safe interface to the system calls of the channel. They map the shared memory, and hand it to the
//! worker's process.
//!
//! The memory is *sealed*: neither side can change its size. Otherwise, a worker could shrink the memory, and
//! the engine would crash when it touches what is gone. The memory of views is also sealed against
//! writes, once the engine has mapped it. So no other mapping of it can ever be made writable.
//!
//! Whatever reads a page that was never used makes the system allocate it, for as long as the memory exists.
//! So core dumps leave all of this memory out. And a worker has access to the memory of views only up to the
//! last view that it has got, because `mlockall` reads all that it can.

use std::ffi::c_void;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

use halfmoon_wire::broken;
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::io::FdFlags;
use rustix::mm::{Advice, MapFlags, MprotectFlags, ProtFlags};

use crate::layout::WORD;

/// Shared memory of a fixed size, mapped until it is dropped.
#[derive(Debug)]
pub(crate) struct Mapping {
    first: NonNull<AtomicU64>,
    words: usize,
}

/// Shared memory that this process cannot write to.
#[derive(Debug)]
pub(crate) struct ReadOnlyMapping {
    mapping: Mapping,
    /// The memory can be read up to here.
    readable_bytes: AtomicUsize,
}

// SAFETY: the address and the length of a mapping never change. Its content is only reached as atomics
// (`words`, `sleep_flag`), or through `bytes` and `bytes_mut`, whose callers rule out conflicts.
unsafe impl Send for Mapping {}
// SAFETY: as for `Send`: shared access is by atomics.
unsafe impl Sync for Mapping {}

/// The seals that keep either side from changing the size of the memory.
fn seals() -> SealFlags {
    SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL
}

impl Mapping {
    /// Makes new zeroed memory of `bytes`, sealed against a change of size.
    pub(crate) fn create(bytes: usize) -> io::Result<(OwnedFd, Self)> {
        Self::create_sealed("halfmoon-channel", bytes, seals())
    }

    /// The same, but only the mapping that is returned can write to the memory.
    pub(crate) fn create_for_readers(bytes: usize) -> io::Result<(OwnedFd, Self)> {
        let writes = if broken!(ViewsWritable) { seals() } else { SealFlags::FUTURE_WRITE };
        Self::create_sealed("halfmoon-views", bytes, seals() | writes)
    }

    fn create_sealed(name: &str, bytes: usize, seals: SealFlags) -> io::Result<(OwnedFd, Self)> {
        let fd = rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&fd, bytes as u64)?;
        let mapping = Self::map(fd.as_fd(), bytes, ProtFlags::READ | ProtFlags::WRITE)?;
        rustix::fs::fcntl_add_seals(&fd, seals)?;
        Ok((fd, mapping))
    }

    /// Maps the memory behind `fd`. It must be sealed as by [`Mapping::create`].
    pub(crate) fn open(fd: BorrowedFd<'_>) -> io::Result<Self> {
        Self::open_with(fd, ProtFlags::READ | ProtFlags::WRITE)
    }

    fn open_with(fd: BorrowedFd<'_>, protection: ProtFlags) -> io::Result<Self> {
        if !rustix::fs::fcntl_get_seals(fd)?.contains(seals()) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the memory is not sealed"));
        }
        let size = rustix::fs::fstat(fd)?.st_size;
        let size = usize::try_from(size).map_err(|_| io::ErrorKind::InvalidData)?;
        Self::map(fd, size, protection)
    }

    fn map(fd: BorrowedFd<'_>, bytes: usize, protection: ProtFlags) -> io::Result<Self> {
        // SAFETY: a null hint lets the kernel choose the address, so no mapping of this process is
        // replaced.
        let base = unsafe {
            rustix::mm::mmap(std::ptr::null_mut(), bytes, protection, MapFlags::SHARED, fd, 0)?
        };
        let first = NonNull::new(base.cast::<AtomicU64>()).ok_or(io::ErrorKind::OutOfMemory)?;
        // SAFETY: the range was just mapped, and the advice does not change its content. The memory works
        // without the advice, too.
        _ = unsafe { rustix::mm::madvise(base, bytes, Advice::LinuxDontDump) };
        Ok(Self { first, words: bytes / WORD })
    }

    /// The whole memory.
    pub(crate) const fn words(&self) -> &[AtomicU64] {
        // SAFETY: `first` points to `words` mapped words, aligned to a page (see `map`). Only `drop` unmaps
        // them, and the seals keep the memory from shrinking. The words are atomics, so it does no harm if
        // another process changes them.
        unsafe { std::slice::from_raw_parts(self.first.as_ptr(), self.words) }
    }

    /// The lower half of a word, in which one side says that it sleeps. No code uses such a word as a whole.
    pub(crate) fn sleep_flag(&self, word: usize) -> &AtomicU32 {
        let word: *const AtomicU64 = &raw const self.words()[word];
        // SAFETY: the word is in the mapping, because it was just indexed, and its alignment is enough for a
        // `u32`. `layout` gives such words to `bell` only, which uses them as `u32` atomics. So there are no
        // accesses of two sizes.
        unsafe { &*word.cast::<AtomicU32>() }
    }

    /// Bytes of the memory, as a plain slice.
    ///
    /// # Safety
    /// No code, in this process or another one, writes to the range while the slice lives.
    ///
    /// # Panics
    /// If the range does not lie in the memory.
    pub(crate) unsafe fn bytes(&self, offset: usize, len: usize) -> &[u8] {
        self.check(offset, len);
        // SAFETY: the range was checked, and the mapping lives as long as `self`. The caller promises that
        // no other code writes to the range.
        unsafe { std::slice::from_raw_parts(self.first.as_ptr().cast::<u8>().add(offset), len) }
    }

    /// Bytes of the memory, to write to.
    ///
    /// # Safety
    /// No other code, in this process or another one, reads or writes the range while the slice lives.
    ///
    /// # Panics
    /// If the range does not lie in the memory.
    #[expect(clippy::mut_from_ref, reason = "exclusive use of the range is the caller's promise")]
    pub(crate) unsafe fn bytes_mut(&self, offset: usize, len: usize) -> &mut [u8] {
        self.check(offset, len);
        // SAFETY: the range was checked, and the mapping lives as long as `self`. The caller promises that
        // no other code uses the range.
        unsafe { std::slice::from_raw_parts_mut(self.first.as_ptr().cast::<u8>().add(offset), len) }
    }

    fn check(&self, offset: usize, len: usize) {
        let end = offset.checked_add(len).expect("a range ends within the address space");
        assert!(end <= self.words * WORD, "a range lies in the mapping");
    }
}

impl ReadOnlyMapping {
    /// Maps the memory behind `fd`. It must be sealed as by [`Mapping::create`]. Nothing can be read yet.
    pub(crate) fn open(fd: BorrowedFd<'_>) -> io::Result<Self> {
        let protection =
            if broken!(UnusedViewsReadable) { ProtFlags::READ } else { ProtFlags::empty() };
        Ok(Self {
            mapping: Mapping::open_with(fd, protection)?,
            readable_bytes: AtomicUsize::new(0),
        })
    }

    /// Makes the memory readable up to `end`.
    ///
    /// # Panics
    /// If the memory is shorter.
    pub(crate) fn open_upto(&self, end: usize) -> io::Result<()> {
        if end > self.readable_bytes.load(Ordering::Acquire) {
            self.mapping.check(0, end);
            // SAFETY: the range begins where the mapping does, and was checked. No access is taken away.
            unsafe {
                rustix::mm::mprotect(self.mapping.first.as_ptr().cast(), end, MprotectFlags::READ)?
            };
            self.readable_bytes.fetch_max(end, Ordering::Release);
        }
        Ok(())
    }

    pub(crate) const fn len_bytes(&self) -> usize {
        self.mapping.words * WORD
    }

    /// Bytes of the memory, as a plain slice.
    ///
    /// # Safety
    /// As for [`Mapping::bytes`]. Also, [`Self::open_upto`] has succeeded for the end of the range.
    pub(crate) unsafe fn bytes(&self, offset: usize, len: usize) -> &[u8] {
        // SAFETY: the caller promises the same.
        unsafe { self.mapping.bytes(offset, len) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        let base = self.first.as_ptr().cast::<c_void>();
        // SAFETY: `map` has mapped exactly this range. All references into it are borrowed from `self`, so
        // none is left. If this fails, the range stays mapped, which does no harm.
        _ = unsafe { rustix::mm::munmap(base, self.words * WORD) };
    }
}

/// Makes the child of `command` inherit `fds` under their numbers, and die when the thread that spawns it
/// ends.
pub(crate) fn pass_to_child(command: &mut Command, fds: Vec<Arc<OwnedFd>>) {
    let prepare = move || {
        for fd in &fds {
            rustix::io::fcntl_setfd(fd.as_fd(), FdFlags::empty())?;
        }
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
        Ok(())
    };
    // SAFETY: between fork and exec, the closure only calls fcntl and prctl, which are async-signal-safe, and
    // does not allocate. It owns the `Arc`s that keep the descriptors open.
    unsafe { command.pre_exec(prepare) };
}

/// Takes over a descriptor that this process has inherited by number. The process's own children do not
/// inherit it.
pub(crate) fn take_inherited(number: RawFd) -> io::Result<OwnedFd> {
    // Standard input, output and error are not the channel's.
    if number <= 2 {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: the borrowed descriptor is used for this call only. If the number is not an open descriptor,
    // the call fails.
    let flags = rustix::io::fcntl_getfd(unsafe { BorrowedFd::borrow_raw(number) })?;
    // SAFETY: the descriptor is open, as the call above has shown. The environment names it for this channel
    // only, and the caller takes it once. So nothing else owns it.
    let fd = unsafe { OwnedFd::from_raw_fd(number) };
    rustix::io::fcntl_setfd(&fd, flags | FdFlags::CLOEXEC)?;
    Ok(fd)
}

/// The size of the thread-local data of the program and its libraries.
pub(crate) fn thread_local_bytes() -> usize {
    unsafe extern "C" fn add(file: *mut libc::dl_phdr_info, _: usize, sum: *mut c_void) -> i32 {
        // SAFETY: the loader describes one of its files, and passes on the pointer from below.
        let (file, sum) = unsafe { (&*file, &mut *sum.cast::<u64>()) };
        for index in 0..file.dlpi_phnum.into() {
            // SAFETY: the file has so many headers.
            let header = unsafe { &*file.dlpi_phdr.add(index) };
            *sum += if header.p_type == libc::PT_TLS { header.p_memsz + header.p_align } else { 0 };
        }
        0
    }

    let mut sum = 0_u64;
    // SAFETY: `add` uses `sum` as what it is, and only during this call.
    unsafe { libc::dl_iterate_phdr(Some(add), (&raw mut sum).cast()) };
    sum as usize
}
