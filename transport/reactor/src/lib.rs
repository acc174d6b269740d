//! One place where a thread waits for sockets, disks and wake-ups from other threads.
//!
//! A thread has one [`Reactor`]. Operations take their buffers with them ([`Op`]), and give them back with
//! the result ([`Done`]). So the kernel never writes to memory that other code owns. Several parts of a
//! program may share a reactor. Each of these *users* ([`UserId`]) has its own queue of completions.
//!
//! There are two backends. io_uring ([`Backend::Uring`]) is used where the kernel allows it. Elsewhere, as in
//! many containers, the reactor uses `poll` and plain system calls ([`Backend::Poll`]). [`Reactor::backend`]
//! says which one is in use.
//!
//! Besides this, [`floor`] measures how fast a disk makes a write durable. No durable append can be faster.
//! [`pinning`] keeps the waiting thread on one processor.
//!
//! The `unsafe` code of this package is in `uring.rs`.

mod buffer;
pub mod floor;
mod op;
pub mod pinning;
mod poll;
mod reactor;
mod uring;
mod waker;

pub use buffer::{AlignedBuffer, BLOCK_BYTES};
pub use op::{Done, Op};
pub use reactor::{
    Backend, MAX_IN_FLIGHT, Options, Polling, Reactor, ReactorError, SharedReactor, UserId, Watch,
    open_direct,
};
pub use waker::Waker;
