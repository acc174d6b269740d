//! System calls for which no library has a safe interface.

use std::ffi::{CStr, c_void};
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::sync::{Mutex, PoisonError};

use landlock::AccessFs;
use libc::{c_int, c_long, mount_attr, sock_filter, sock_fprog};
use rustix::io::Errno;
use rustix::process::Pid;
use rustix::thread::UnshareFlags;

use crate::enter::{Failure, Restrictions, Stage};
use crate::program::Program;

/// The first descriptor after standard input, output and error.
const FIRST_OTHER_FD: libc::c_uint = 3;
/// All capability numbers are below this one.
const CAPABILITIES_END: libc::c_ulong = 64;
/// The highest signal number.
const SIGNAL_MAX: c_int = 64;
/// The size of the stack that a child uses until it execs its program.
const STACK_BYTES: usize = 256 * 1024;

/// Runs `act` in a new process. As with `vfork`, the child shares the memory of this process, so it is cheap
/// to start. This thread waits until the child execs a program, or exits because `act` has returned.
///
/// # Safety
/// `act` must only make system calls, and must not panic. If the new process waits for a lock, it might wait
/// for ever. What the new process changes in memory is changed in this process as well.
unsafe fn start_child<F: FnMut()>(mut act: F) -> Result<Pid, Errno> {
    extern "C" fn run<F: FnMut()>(act: *mut c_void) -> c_int {
        // SAFETY: `act` is the pointer that is passed to `clone` below. The thread that owns it waits.
        unsafe {
            use_default_handlers();
            (*act.cast::<F>())();
            libc::_exit(libc::EXIT_FAILURE)
        }
    }

    let mut stack = vec![0_u128; STACK_BYTES / size_of::<u128>()];
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: the child gets the end of `stack`, because a stack grows down. That end is aligned. `stack`
    // lives until the child execs or exits. No signal handler runs on the shared memory, because all signals
    // stay blocked until the child has removed its handlers.
    unsafe {
        let mut all = std::mem::zeroed();
        let mut before = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const all, &raw mut before);
        let top = stack.as_mut_ptr().add(stack.len()).cast();
        let child = libc::clone(run::<F>, top, flags, (&raw mut act).cast());
        let error = last_error();
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut());
        Pid::from_raw(child.max(0)).ok_or(error)
    }
}

/// Replaces all installed signal handlers by the defaults, and unblocks all signals.
///
/// # Safety
/// This process must have its own table of handlers, as a new child has. No code that needs the old handlers
/// may run in this process afterwards.
unsafe fn use_default_handlers() {
    // SAFETY: the pointers are valid for the calls. Signals that cannot be changed are refused.
    unsafe {
        let mut default: libc::sigaction = std::mem::zeroed();
        default.sa_sigaction = libc::SIG_DFL;
        for signal in 1..=SIGNAL_MAX {
            let mut now: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut now);
            // An ignored signal stays ignored, except for SIGPIPE. The engine ignores that one, but programs
            // expect that it ends them.
            if now.sa_sigaction != libc::SIG_IGN || signal == libc::SIGPIPE {
                libc::sigaction(signal, &raw const default, std::ptr::null_mut());
            }
        }

        let mut none = std::mem::zeroed();
        libc::sigemptyset(&raw mut none);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
    }
}

/// Starts a process that restricts itself and then runs a program. Returns the process id, and the failure if
/// the process did not get as far as its program. Without a program, the process exits once it is restricted.
pub(crate) fn start(
    restrictions: &Restrictions,
    program: Option<&Program>,
) -> Result<(Pid, Option<Failure>), Errno> {
    // When the child changes its user, the kernel makes its memory undumpable. The engine shares this memory,
    // and can make it dumpable again only after the child's exec or exit. No other child may share the memory
    // at that moment, so only one child starts at a time.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _guard = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);

    // SAFETY: these calls take and return numbers only.
    let is_dumpable = || unsafe { libc::prctl(libc::PR_GET_DUMPABLE, 0, 0, 0, 0) == 1 };
    let was_dumpable = is_dumpable();

    let [arguments, environment] = program.map_or_else(Default::default, Program::pointers);
    let mut failure = None;
    let act = || {
        let prepared =
            restrictions.apply().and_then(|()| program.map_or(Ok(()), Program::prepare_process));
        failure = match (prepared, program) {
            (Err(failure), _) => Some(failure),
            (Ok(()), None) => None,
            (Ok(()), Some(program)) => {
                let path = program.path.as_ptr();
                // SAFETY: both lists end with a null pointer, and lead to strings of `program`.
                unsafe { libc::execve(path, arguments.as_ptr(), environment.as_ptr()) };
                Some(Failure { stage: Stage::Program, errno: last_error() })
            }
        };
    };

    // SAFETY: `apply` and `prepare_process` only make system calls, with what was prepared before.
    let child = unsafe { start_child(act) };

    if was_dumpable && !is_dumpable() {
        // SAFETY: this takes numbers only.
        unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 1, 0, 0, 0) };
    }
    Ok((child?, failure))
}

/// Makes a descriptor the standard input (0), output (1) or error (2).
pub(crate) fn make_standard(fd: BorrowedFd<'_>, number: c_int) -> Result<(), Errno> {
    // SAFETY: standard streams belong to the whole process, which runs no other code yet.
    checked(unsafe { libc::dup2(fd.as_raw_fd(), number) }.into())
}

/// The error of this thread's last call that has failed. It must not panic, even if no call has failed.
fn last_error() -> Errno {
    Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)
}

/// Turns the return value of a system call into a result.
fn checked(result: c_long) -> Result<(), Errno> {
    if result >= 0 { Ok(()) } else { Err(last_error()) }
}

/// Leaves the namespaces of the parent.
pub(crate) fn unshare(namespaces: UnshareFlags) -> Result<(), Errno> {
    // SAFETY: this can break memory safety only if it unshares descriptors, and that flag is removed.
    unsafe { rustix::thread::unshare_unsafe(namespaces - UnshareFlags::FILES) }
}

/// Makes a mount read-only and `nosuid`, but not the mounts inside it.
pub(crate) fn make_read_only(at: &CStr) -> Result<(), Errno> {
    set_read_only(at, 0)
}

/// Makes a mount read-only and `nosuid`, with all mounts inside it.
pub(crate) fn make_all_read_only(at: &CStr) -> Result<(), Errno> {
    set_read_only(at, libc::AT_RECURSIVE)
}

fn set_read_only(at: &CStr, flags: c_int) -> Result<(), Errno> {
    let attributes = mount_attr {
        attr_set: libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };

    // SAFETY: the path ends with a zero, and the size is that of the attributes. The kernel only reads both.
    checked(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            at.as_ptr(),
            flags,
            &raw const attributes,
            size_of::<mount_attr>(),
        )
    })
}

/// Marks all descriptors but the standard ones, so that exec closes them.
pub(crate) fn close_on_exec() -> Result<(), Errno> {
    let flags = libc::CLOSE_RANGE_CLOEXEC;
    // SAFETY: this only sets a flag of descriptors. None is closed while this program runs.
    checked(unsafe {
        libc::syscall(libc::SYS_close_range, FIRST_OTHER_FD, libc::c_uint::MAX, flags)
    })
}

/// Makes sure that the next program gets no capabilities, even if root runs it.
pub(crate) fn drop_capabilities() {
    for capability in 0..CAPABILITIES_END {
        // SAFETY: this takes numbers only. Unknown ones are refused.
        unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) };
    }
}

/// Adds a rule to a Landlock domain that no process has entered: files below `directory` may be moved and
/// linked into other directories.
pub(crate) fn allow_moves(domain: BorrowedFd<'_>, directory: BorrowedFd<'_>) -> Result<(), Errno> {
    /// The kernel's `landlock_path_beneath_attr`.
    #[repr(C, packed)]
    struct PathBeneath {
        access: u64,
        directory: c_int,
    }
    const PATH_BENEATH: c_int = 1;

    let rule = PathBeneath { access: AccessFs::Refer as u64, directory: directory.as_raw_fd() };
    // SAFETY: both descriptors are open for the duration of the call, and the kernel only reads the rule.
    checked(unsafe {
        libc::syscall(
            libc::SYS_landlock_add_rule,
            domain.as_raw_fd(),
            PATH_BENEATH,
            &raw const rule,
            0,
        )
    })
}

/// Enters a Landlock domain. This cannot be undone.
pub(crate) fn enter_domain(domain: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: the descriptor is open for the duration of the call.
    checked(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, domain.as_raw_fd(), 0) })
}

/// Installs a seccomp filter. This cannot be undone.
pub(crate) fn install_filter(program: &[sock_filter]) -> Result<(), Errno> {
    let len = program.len().try_into().map_err(|_| Errno::INVAL)?;
    let program = sock_fprog { len, filter: program.as_ptr().cast_mut() };
    // SAFETY: the kernel copies the instructions and does not write to them.
    checked(unsafe {
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_in_which_no_call_has_failed_can_ask_for_its_last_error() {
        // SAFETY: the pointer leads to this thread's own `errno`.
        unsafe { *libc::__errno_location() = 0 };
        assert_eq!(last_error(), Errno::IO);
    }
}
