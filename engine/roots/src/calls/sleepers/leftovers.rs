//! What the failed attempts of suspended roots may have left in this engine's workers: functions that go on,
//! and processes that they have started. These are stopped if the root is cancelled, at whichever engine.

use std::collections::VecDeque;
use std::rc::Rc;

use halfmoon_host::TreeNotes;
use halfmoon_wire::{InstanceId, tag};

use crate::base::Base;

/// The most roots that are remembered.
const ROOTS_MAX: usize = 4096;

/// The roots that this engine has suspended last, each with the notes that its workers have of it.
#[derive(Default)]
pub(crate) struct Leftovers(VecDeque<(InstanceId, Rc<TreeNotes>)>);

impl Leftovers {
    pub(crate) fn remember(&mut self, root: InstanceId, notes: &Rc<TreeNotes>) {
        if self.0.len() == ROOTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((root, Rc::clone(notes)));
    }

    /// Tells the workers of the roots that were cancelled. Forgets those of which no worker knows.
    pub(super) fn stop_cancelled(&mut self, base: &Base) {
        self.0.retain(|(root, notes)| {
            if base.log.tag_len(tag::cancel(*root)) > 0 {
                notes.note_cancelled();
            }
            !notes.is_cancelled() && Rc::strong_count(notes) > 1
        });
    }
}
