//! The readers of [change feeds](halfmoon_wire::feed). They run on the gateway's threads, and in the
//! simulator.
//!
//! ```text
//! the engine's thread ──each commit──▶ Pump ──▶ a queue for each Reader ──▶ events
//!          ▲                                                 │
//!          └───────── earlier commits, and snapshots ────────┘
//! ```
//! A [`Reader`] is a position in the log. Its queue has the events after some position. If that is later than
//! the reader's own, the reader asks the engine for what lies between. So a queue can be emptied at any time,
//! and a slow reader costs only its position.
//!
//! - C5. A queue has exactly the reader's events between the two positions that it names.
//! - C6. Each page of a snapshot is of its own position. Before a reader gets it, it gets the commits up to
//!   there, as far as they change keys of earlier pages. So after each event, a reader has these keys as they
//!   are at the event's position, and no snapshot holds the log.
//!
//! Nothing here does I/O or reads a clock.

#![forbid(unsafe_code)]

mod cursor;
mod event;
mod hub;
mod reader;

pub use cursor::{Cursor, NoCursor};
pub use event::Event;
pub use halfmoon_roots::feeds::{FeedCommand, Keys};
pub use hub::{Engine, Hub, Limits, Pump};
pub use reader::{Reader, Start};
