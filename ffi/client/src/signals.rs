//! Keeps the program's signals away from the threads of this library.

use std::mem::MaybeUninit;
use std::ptr::null_mut;

/// Runs `work` with all signals blocked. A thread that it starts keeps them blocked. So that thread takes no
/// signal which the program waits for, and a write to a closed socket does not end the program.
pub(crate) fn without_signals<T>(work: impl FnOnce() -> T) -> T {
    let (mut all, mut before) = (MaybeUninit::uninit(), MaybeUninit::uninit());
    // SAFETY: both sets may be written, and `all` is filled before it is read.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), before.as_mut_ptr());
    }
    let result = work();
    // SAFETY: the call above has filled `before`. It fails only for a wrong first argument.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), null_mut()) };
    result
}
