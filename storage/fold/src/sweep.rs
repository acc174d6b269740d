//! The *sweep*: a slow search for garbage that folding does not find. Such a stored value or binary is named
//! by nothing, and has no reminder that would lead to its deletion. For example, a root may have stored a
//! value, and ended before it appended a record that names the value.

use halfmoon_wire::SeqNum;

use crate::delete::is_named;
use crate::key::{self, Key, Kind};
use crate::task::add_reminder;
use crate::{Outcome, StoreContents, TaskResult, Writes};

/// A task that goes through some binaries or stored values. It gives a reminder to each binary, and to each
/// value that nothing names. The binaries come first, in the order of their keys, and then the stored values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sweep {
    /// The last key that the previous task has looked at. It is empty for the first task.
    pub after: Key,
    /// The number of binaries or stored values in one task.
    pub count: usize,
    /// The log is folded up to here.
    pub folded: SeqNum,
}

impl Sweep {
    pub(crate) fn run<S: StoreContents>(self, store: &S) -> Result<Outcome, S::Error> {
        let mut writes = Writes::new();
        let last_binary = self.sweep_binaries(store, &mut writes)?;
        let last = match last_binary {
            Some(binary) => Some(binary),
            None => self.sweep_values(store, &mut writes)?,
        };
        Ok(Outcome { writes, result: TaskResult::Swept { last } })
    }

    /// Gives a reminder to each of the next binaries. Whether something names them is only looked up when the
    /// reminders are due. Returns the last binary that got a reminder, or `None` if no binaries are left.
    fn sweep_binaries<S: StoreContents>(
        &self,
        store: &S,
        writes: &mut Writes,
    ) -> Result<Option<Key>, S::Error> {
        if Kind::Value.matches(&self.after) {
            return Ok(None);
        }

        let mut last = self.after.clone();
        for _ in 0..self.count {
            let Some(next) = next_binary(store, &last)? else { return Ok(None) };
            add_reminder(writes, key::reminder(Kind::UnnamedReminder, self.folded.0, &next));
            last = next;
        }
        Ok(Some(last))
    }

    /// Gives a reminder to each of the next stored values, if nothing names it now. Returns the last value
    /// that was checked, or `None` if no values are left.
    fn sweep_values<S: StoreContents>(
        &self,
        store: &S,
        writes: &mut Writes,
    ) -> Result<Option<Key>, S::Error> {
        let from = if Kind::Value.matches(&self.after) {
            [&*self.after, &[0]].concat()
        } else {
            vec![Kind::Value as u8]
        };
        let keys = store.keys(&from, &[Kind::Value as u8 + 1], self.count)?;
        let are_named = store.read_each(&keys, |store, key| is_named(store, key))?;
        for (key, is_named) in keys.iter().zip(are_named) {
            if !is_named {
                add_reminder(writes, key::reminder(Kind::UnnamedReminder, self.folded.0, key));
            }
        }
        Ok(if keys.len() < self.count { None } else { keys.last().cloned() })
    }
}

/// Returns the key of the next binary after `after`, or of the first one if that is empty.
fn next_binary<S: StoreContents>(store: &S, after: &[u8]) -> Result<Option<Key>, S::Error> {
    let from = if after.is_empty() { vec![Kind::Binary as u8] } else { key::after_pieces(after) };
    let pieces = store.keys(&from, &[Kind::Binary as u8 + 1], 1)?;
    Ok(pieces.first().and_then(|piece| key::binary_of_piece(piece)))
}
