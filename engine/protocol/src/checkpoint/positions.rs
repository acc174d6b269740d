//! Where a root has made its log-free reads.

use halfmoon_wire::SeqNum;
use indexmap::IndexMap;
use rustc_hash::FxBuildHasher;

use crate::Object;

/// The cursor of each read, by [`Attempt::cursor_moves`](crate::Attempt) and object. They are in the order of
/// those moves.
#[derive(Default)]
pub(super) struct ReadPositions(IndexMap<(u32, Object), SeqNum, FxBuildHasher>);

impl ReadPositions {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &Object, SeqNum)> {
        self.0.iter().map(|((moves, object), cursor)| (*moves, object, *cursor))
    }

    pub(super) fn note(&mut self, cursor_moves: u32, object: Object, cursor: SeqNum) {
        let place = self.first_after(cursor_moves);
        let (index, earlier) = self.0.insert_full((cursor_moves, object), cursor);
        if earlier.is_none() {
            self.0.move_index(index, place);
        }
    }

    pub(super) fn forget_after(&mut self, cursor_moves: u32) {
        self.0.truncate(self.first_after(cursor_moves));
    }

    pub(super) fn move_after(&mut self, cursor_moves: u32, to: SeqNum) {
        let first = self.first_after(cursor_moves);
        self.0[first..].values_mut().for_each(|cursor| *cursor = to);
    }

    fn first_after(&self, cursor_moves: u32) -> usize {
        match self.0.last() {
            Some(((last, _), _)) if *last > cursor_moves => {
                self.0.partition_point(|(moves, _), _| *moves <= cursor_moves)
            }
            Some(_) | None => self.0.len(),
        }
    }
}
