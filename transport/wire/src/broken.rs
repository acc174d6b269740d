//! Planted bugs: tests break a rule on purpose, to prove that they notice such a mistake.
//!
//! `broken!(Name)` asks whether the bug of this name is planted. In production builds, the answer is the
//! constant `false`. With the feature `mutants`, one bug can be planted on one thread. `cargo xtask tidy`
//! checks that a test or the simulator plants each name. The protocols have a list of their own, in
//! `halfmoon-protocol`.

#[cfg(feature = "mutants")]
use std::cell::Cell;

#[cfg(feature = "mutants")]
thread_local! {
    static PLANTED: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Plants a bug on this thread. `None` restores all rules.
#[cfg(feature = "mutants")]
pub fn set(bug: Option<&'static str>) {
    PLANTED.set(bug);
}

/// The bug that is planted on this thread.
#[cfg(feature = "mutants")]
#[must_use]
pub fn planted() -> Option<&'static str> {
    PLANTED.get()
}

/// Whether this bug is planted on this thread.
#[cfg(feature = "mutants")]
#[must_use]
pub fn is(bug: &str) -> bool {
    planted() == Some(bug)
}

/// Whether this bug is planted: never in this build.
#[cfg(not(feature = "mutants"))]
#[must_use]
pub const fn is(_: &str) -> bool {
    false
}

/// Gives the work of a new thread the bug that is planted on this one.
#[cfg(feature = "mutants")]
pub fn inherited<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let bug = planted();
    move || {
        set(bug);
        work()
    }
}

/// The work of a new thread, unchanged: this build has no planted bug.
#[cfg(not(feature = "mutants"))]
pub const fn inherited<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    work
}

/// Plants each bug in turn, and runs the test beside it.
///
/// # Panics
///
/// If a test passes with its bug.
#[cfg(feature = "mutants")]
pub fn assert_found(bugs: &[(&'static str, fn())]) {
    for &(bug, test) in bugs {
        set(Some(bug));
        let has_passed = std::panic::catch_unwind(test).is_ok();
        set(None);
        assert!(!has_passed, "{bug} is not found");
    }
}

/// Whether the [planted bug](mod@crate::broken) of this name breaks its rule. Only tests plant one.
#[macro_export]
macro_rules! broken {
    ($bug:ident) => {
        $crate::broken::is(stringify!($bug))
    };
}
