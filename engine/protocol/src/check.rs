//! The exhaustive tests run small programs in every interleaving, and judge each state. They must also catch
//! every rule that is broken on purpose.
//!
//! - A *scenario* is a small program: functions, the roots that run them, and what else happens meanwhile.
//! - The *world* is one log and one state store, in memory.
//! - A *strand* is an attempt of a root or of a callee, or an engine that changes a table. A strand waits for
//!   one operation at a time. The *stage* is the world and all strands.
//! - A *move* is what can happen next: an operation takes effect and is answered, or garbage is collected.
//! - *Rivals* are two attempts of one root that are alive at once.
//!
//! Each scenario is small. It has one or two attempts of a root, one or two other roots, and at most five
//! objects. A function has two to four operations. Callees go two levels deep, or two run in parallel.
//! Initial cursors may lie anywhere in the log.
//!
//! A crash is not a move. An attempt that makes no further move *is* crashed, and every state is judged.

mod books;
mod checked;
mod children;
mod explore;
mod following;
mod garbage;
mod judge;
mod mock;
pub mod mutants;
mod program;
mod queue;
mod scenarios;
mod session;
mod stage;
mod switching;
mod takeover;
mod world;

#[cfg(test)]
mod crash;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod tests;
