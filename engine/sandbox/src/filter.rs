//! Builds the seccomp filter: a BPF program that the kernel runs for each system call.
//!
//! System calls that no function needs are refused with an error, so that a program which tries one can go
//! on. All others are allowed. The network is open, because functions call other services.

use libc::{c_long, sock_filter};

/// The kernel's number for the instruction set of this program.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: u32 = 0xc000_00b7;

/// The first system call number of the x32 ABI. That ABI has a second number for each system call, by which a
/// program could make the refused ones.
#[cfg(target_arch = "x86_64")]
const X32_FIRST: u32 = 0x4000_0000;

// Offsets in the data that the kernel gives to a filter (`seccomp_data`).
const NUMBER_OFFSET: u32 = 0;
const ARCHITECTURE_OFFSET: u32 = 4;
const ARGUMENTS_OFFSET: u32 = 16;
const ARGUMENT_BYTES: u32 = 8;

/// System calls that are refused. Some would fail anyway, because they need capabilities. The filter also
/// keeps functions from exploiting a kernel bug in them.
const REFUSED: &[c_long] = &[
    // Other processes.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_kcmp,
    libc::SYS_pidfd_getfd,
    libc::SYS_perf_event_open,
    // Namespaces and mounts.
    libc::SYS_unshare,
    libc::SYS_setns,
    libc::SYS_mount,
    libc::SYS_umount2,
    libc::SYS_pivot_root,
    libc::SYS_chroot,
    libc::SYS_move_mount,
    libc::SYS_open_tree,
    libc::SYS_fsopen,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fspick,
    libc::SYS_mount_setattr,
    OPEN_TREE_ATTR,
    // Large interfaces of the kernel, in which flaws were found again and again.
    libc::SYS_bpf,
    libc::SYS_userfaultfd,
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    libc::SYS_fanotify_init,
    libc::SYS_open_by_handle_at,
    // The machine.
    libc::SYS_kexec_load,
    libc::SYS_kexec_file_load,
    libc::SYS_init_module,
    libc::SYS_finit_module,
    libc::SYS_delete_module,
    libc::SYS_reboot,
    libc::SYS_swapon,
    libc::SYS_swapoff,
    libc::SYS_acct,
    libc::SYS_quotactl,
    libc::SYS_syslog,
    libc::SYS_sethostname,
    libc::SYS_setdomainname,
    libc::SYS_settimeofday,
    libc::SYS_clock_settime,
    libc::SYS_clock_adjtime,
    libc::SYS_adjtimex,
    libc::SYS_vhangup,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_iopl,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_ioperm,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_modify_ldt,
];

/// System calls that change a file by its path, and that Landlock does not see. Functions that run as the
/// engine's user could change the engine's files with them. The variants that take a file descriptor are
/// allowed.
const CHANGES_BY_PATH: &[c_long] = &[
    libc::SYS_truncate,
    libc::SYS_fchmodat,
    FCHMODAT2,
    libc::SYS_fchownat,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
    libc::SYS_removexattr,
    libc::SYS_lremovexattr,
    SETXATTRAT,
    REMOVEXATTRAT,
    FILE_SETATTR,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chmod,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_utime,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_utimes,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_futimesat,
];

// New system calls have the same number on all architectures. The crate `libc` does not define these for
// every target.
const FCHMODAT2: c_long = 452;
const SETXATTRAT: c_long = 463;
const REMOVEXATTRAT: c_long = 466;
const OPEN_TREE_ATTR: c_long = 467;
const FILE_SETATTR: c_long = 469;

/// The flags of `clone` that make namespaces.
const NAMESPACE_FLAGS: i32 = libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET;

/// Families of sockets that are allowed. Programs need the last one to look up names and addresses.
const FAMILIES: [i32; 4] = [libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK];

/// Ends the filter, and allows the system call.
const ALLOW: sock_filter = end(libc::SECCOMP_RET_ALLOW, 0);

/// Ends the filter, and refuses the system call with this error.
const fn refuse(errno: i32) -> sock_filter {
    end(libc::SECCOMP_RET_ERRNO, errno)
}

const fn end(action: u32, errno: i32) -> sock_filter {
    let operand = action | errno.cast_unsigned();
    sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: operand }
}

/// Loads 32 bits from this offset.
const fn load(offset: u32) -> sock_filter {
    let code = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    sock_filter { code: code as u16, jt: 0, jf: 0, k: offset }
}

/// How many instructions a comparison skips.
struct Skip {
    if_true: u8,
    if_false: u8,
}

/// Compares the loaded number with `operand`. `comparison` is one of the kinds of jumps in BPF.
const fn compare(comparison: u32, operand: u32, skip: Skip) -> sock_filter {
    let code = libc::BPF_JMP | comparison | libc::BPF_K;
    sock_filter { code: code as u16, jt: skip.if_true, jf: skip.if_false, k: operand }
}

const fn equals(operand: u32, skip: Skip) -> sock_filter {
    compare(libc::BPF_JEQ, operand, skip)
}

/// The offset of the lower half of an argument. The first argument has the number 0.
const fn low_half(argument: u32) -> u32 {
    ARGUMENTS_OFFSET + argument * ARGUMENT_BYTES
}

const fn high_half(argument: u32) -> u32 {
    low_half(argument) + ARGUMENT_BYTES / 2
}

/// Refuses `clone` if its flags make a namespace.
fn check_clone() -> Vec<sock_filter> {
    let flags = low_half(0);
    vec![
        load(flags),
        compare(libc::BPF_JSET, NAMESPACE_FLAGS.cast_unsigned(), Skip { if_true: 0, if_false: 1 }),
        refuse(libc::EPERM),
        ALLOW,
    ]
}

/// Refuses `socket` for all families but [`FAMILIES`], and also for Unix sockets if `refuses_unix` is true.
fn check_socket(refuses_unix: bool) -> Vec<sock_filter> {
    let family = low_half(0);
    let mut program = vec![load(family)];
    if refuses_unix {
        program.push(equals(libc::AF_UNIX.cast_unsigned(), Skip { if_true: 0, if_false: 1 }));
        program.push(refuse(libc::EACCES));
    }
    for allowed in FAMILIES {
        program.push(equals(allowed.cast_unsigned(), Skip { if_true: 0, if_false: 1 }));
        program.push(ALLOW);
    }
    program.push(refuse(libc::EAFNOSUPPORT));
    program
}

/// Refuses `socketpair` for datagrams. Unlike the ends of other pairs, theirs can send to any socket.
fn check_socketpair() -> Vec<sock_filter> {
    let kind = low_half(1);
    // `SOCK_RAW` makes datagrams, too. No other kind of Unix sockets has the bit that these two share.
    let has_datagrams = (libc::SOCK_DGRAM & libc::SOCK_RAW).cast_unsigned();
    vec![
        load(kind),
        compare(libc::BPF_JSET, has_datagrams, Skip { if_true: 0, if_false: 1 }),
        refuse(libc::EACCES),
        ALLOW,
    ]
}

/// Refuses the two requests of `ioctl` that type into the terminal in which an engine runs.
fn check_ioctl() -> Vec<sock_filter> {
    // The kernel reads only 32 bits of the request.
    let request = low_half(1);
    vec![
        load(request),
        equals(libc::TIOCSTI as u32, Skip { if_true: 1, if_false: 0 }),
        equals(libc::TIOCLINUX as u32, Skip { if_true: 0, if_false: 1 }),
        refuse(libc::EPERM),
        ALLOW,
    ]
}

/// Refuses `utimensat` with a path. Without a path, it changes an open file.
fn check_utimensat() -> Vec<sock_filter> {
    let path = 1;
    vec![
        load(low_half(path)),
        equals(0, Skip { if_true: 0, if_false: 2 }),
        load(high_half(path)),
        equals(0, Skip { if_true: 1, if_false: 0 }),
        refuse(libc::EPERM),
        ALLOW,
    ]
}

/// What a filter refuses where no other part of the sandbox does.
#[derive(Clone, Copy, Default)]
pub(crate) struct Extras {
    /// System calls that change a file by its path.
    pub(crate) changes_by_path: bool,
    /// Unix sockets, but for connected pairs.
    pub(crate) unix_sockets: bool,
}

/// Builds the filter.
pub(crate) fn program(extras: Extras) -> Vec<sock_filter> {
    // System calls that need instructions of their own, mostly to check an argument. A filter cannot see the
    // flags of `clone3`. So that call fails as if it did not exist, and programs fall back to `clone`.
    let mut checked_calls = vec![
        (libc::SYS_clone3, vec![refuse(libc::ENOSYS)]),
        (libc::SYS_clone, check_clone()),
        (libc::SYS_socket, check_socket(extras.unix_sockets)),
        (libc::SYS_ioctl, check_ioctl()),
    ];
    let mut refused_calls = REFUSED.to_vec();
    if extras.unix_sockets {
        checked_calls.push((libc::SYS_socketpair, check_socketpair()));
    }
    if extras.changes_by_path {
        checked_calls.push((libc::SYS_utimensat, check_utimensat()));
        refused_calls.extend(CHANGES_BY_PATH);
    }

    let mut program = vec![
        load(ARCHITECTURE_OFFSET),
        equals(ARCHITECTURE, Skip { if_true: 1, if_false: 0 }),
        refuse(libc::EPERM),
        load(NUMBER_OFFSET),
    ];
    #[cfg(target_arch = "x86_64")]
    program.extend([
        compare(libc::BPF_JGE, X32_FIRST, Skip { if_true: 0, if_false: 1 }),
        refuse(libc::EPERM),
    ]);

    for (call, check) in &checked_calls {
        let skip = Skip { if_true: 0, if_false: distance(check.len()) };
        program.push(equals(number_of(*call), skip));
        program.extend(check);
    }

    // A refused system call skips the remaining comparisons, and the instruction that allows the others.
    let count = refused_calls.len();
    for (index, call) in refused_calls.iter().enumerate() {
        let skip = Skip { if_true: distance(count - index), if_false: 0 };
        program.push(equals(number_of(*call), skip));
    }
    program.extend([ALLOW, refuse(libc::EPERM)]);
    program
}

fn number_of(call: c_long) -> u32 {
    u32::try_from(call).expect("numbers of system calls are small")
}

/// Converts a number of instructions to skip into the offset of a jump.
fn distance(instructions: usize) -> u8 {
    instructions.try_into().expect("a filter has fewer than 256 refused system calls")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALLOWED: u32 = libc::SECCOMP_RET_ALLOW;

    const fn refused(errno: i32) -> u32 {
        libc::SECCOMP_RET_ERRNO | errno as u32
    }

    /// A system call, as a filter sees it.
    #[derive(Clone, Copy)]
    struct Call {
        architecture: u32,
        number: u32,
        /// The first two arguments.
        arguments: [u64; 2],
    }

    impl Call {
        const fn new(number: c_long, arguments: [u64; 2]) -> Self {
            Self { architecture: ARCHITECTURE, number: number as u32, arguments }
        }

        /// The 32 bits at this offset.
        fn load(&self, offset: u32) -> u32 {
            match offset {
                NUMBER_OFFSET => self.number,
                ARCHITECTURE_OFFSET => self.architecture,
                _ => {
                    let argument = (offset - ARGUMENTS_OFFSET) / ARGUMENT_BYTES;
                    let value = self.arguments[argument as usize];
                    let is_low_half = offset == low_half(argument);
                    if is_low_half { value as u32 } else { (value >> 32) as u32 }
                }
            }
        }
    }

    /// Runs a filter as the kernel does. Returns the answer to the system call.
    fn run(program: &[sock_filter], call: Call) -> u32 {
        let (mut index, mut loaded) = (0, 0);
        loop {
            let sock_filter { code, jt, jf, k: operand } = program[index];
            index += 1;
            // The lowest three bits are the class of the instruction. For a jump, the upper four bits are the
            // comparison.
            let (class, comparison) = (u32::from(code) & 0x07, u32::from(code) & 0xf0);
            match class {
                libc::BPF_RET => return operand,
                libc::BPF_LD => loaded = call.load(operand),
                _ => {
                    let is_true = match comparison {
                        libc::BPF_JEQ => loaded == operand,
                        libc::BPF_JGE => loaded >= operand,
                        libc::BPF_JSET => loaded & operand != 0,
                        other => panic!("unknown comparison {other}"),
                    };
                    index += usize::from(if is_true { jt } else { jf });
                }
            }
        }
    }

    #[test]
    fn only_system_calls_that_no_function_needs_are_refused() {
        for protects_paths in [false, true] {
            let program = program(Extras { changes_by_path: protects_paths, unix_sockets: false });
            let answer = |number, arguments| run(&program, Call::new(number, arguments));
            for call in REFUSED {
                assert_eq!(answer(*call, [0; 2]), refused(libc::EPERM), "{call}");
            }
            for call in [libc::SYS_read, libc::SYS_execve, libc::SYS_connect, libc::SYS_fchmod] {
                assert_eq!(answer(call, [0; 2]), ALLOWED, "{call}");
            }

            let by_path = if protects_paths { refused(libc::EPERM) } else { ALLOWED };
            for call in CHANGES_BY_PATH {
                assert_eq!(answer(*call, [0; 2]), by_path, "{call}");
            }
            assert_eq!(answer(libc::SYS_utimensat, [3, 0]), ALLOWED, "there is no path");
            for path in [1, 1 << 32] {
                assert_eq!(answer(libc::SYS_utimensat, [3, path]), by_path);
            }
        }
    }

    #[test]
    fn some_system_calls_are_refused_depending_on_their_arguments() {
        let program = program(Extras::default());
        let answer = |number, arguments| run(&program, Call::new(number, arguments));
        assert_eq!(answer(libc::SYS_clone3, [0; 2]), refused(libc::ENOSYS));
        assert_eq!(answer(libc::SYS_clone, [libc::CLONE_VM as u64, 0]), ALLOWED);
        assert_eq!(answer(libc::SYS_clone, [libc::CLONE_NEWUSER as u64, 0]), refused(libc::EPERM));

        assert_eq!(answer(libc::SYS_socket, [libc::AF_INET6 as u64, 0]), ALLOWED);
        let vsock = [libc::AF_VSOCK as u64, 0];
        assert_eq!(answer(libc::SYS_socket, vsock), refused(libc::EAFNOSUPPORT));

        assert_eq!(answer(libc::SYS_ioctl, [0, libc::TIOCSTI]), refused(libc::EPERM));
        assert_eq!(answer(libc::SYS_ioctl, [0, libc::TIOCLINUX]), refused(libc::EPERM));
        assert_eq!(answer(libc::SYS_ioctl, [0, libc::TCGETS]), ALLOWED);
    }

    #[test]
    fn a_filter_without_unix_sockets_allows_only_pairs_that_reach_nothing_else() {
        let program = program(Extras { unix_sockets: true, ..Extras::default() });
        let answer = |number, family: i32, kind: i32| {
            run(&program, Call::new(number, [family as u64, (kind | libc::SOCK_CLOEXEC) as u64]))
        };
        assert_eq!(answer(libc::SYS_socket, libc::AF_INET, libc::SOCK_DGRAM), ALLOWED);
        for (kind, as_pair) in [
            (libc::SOCK_STREAM, ALLOWED),
            (libc::SOCK_SEQPACKET, ALLOWED),
            (libc::SOCK_DGRAM, refused(libc::EACCES)),
            (libc::SOCK_RAW, refused(libc::EACCES)),
        ] {
            assert_eq!(answer(libc::SYS_socket, libc::AF_UNIX, kind), refused(libc::EACCES));
            assert_eq!(answer(libc::SYS_socketpair, libc::AF_UNIX, kind), as_pair, "{kind}");
        }
    }

    #[test]
    fn system_calls_of_other_architectures_are_refused() {
        let program = program(Extras::default());
        let read = Call::new(libc::SYS_read, [0; 2]);
        assert_eq!(run(&program, Call { architecture: 1, ..read }), refused(libc::EPERM));
        #[cfg(target_arch = "x86_64")]
        assert_eq!(run(&program, Call { number: X32_FIRST, ..read }), refused(libc::EPERM));
    }
}
