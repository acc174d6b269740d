//! Goes through the lines of a queue that have suspended entrants, and counts these.

use halfmoon_protocol::Stop;
use halfmoon_protocol::lines::PAGE_ENTRANTS_MAX;
use halfmoon_wire::InstanceId;
use halfmoon_wire::scan::end_of;
use halfmoon_wire::wait::line::{Line, Standing};

use crate::base::ops::Halt;
use crate::calls::{Calls, sleepers};

/// The suspended entrants of a line.
pub(super) struct Length {
    pub(super) line: Line,
    pub(super) holders: Vec<InstanceId>,
    /// Beyond [`PAGE_ENTRANTS_MAX`], not all are counted.
    pub(super) waiters: usize,
}

/// A walk through the lines of one queue, in the order of their hashes.
pub(super) struct Walk {
    from: Vec<u8>,
    end: Vec<u8>,
    /// The line in which the last list has ended.
    open: Option<Length>,
}

impl Walk {
    /// A walk from this line to the last one of its queue.
    pub(super) fn new(first: Line) -> Self {
        Self {
            from: first.standings(),
            end: end_of(&Line { key: u128::MAX, ..first }.standings()),
            open: None,
        }
    }

    /// Lists keys once, and returns the lines that end among them. `None`: the walk is over.
    pub(super) async fn step(&mut self, calls: &Calls) -> Result<Option<Vec<Length>>, Halt> {
        if self.from >= self.end {
            return Ok(self.open.take().map(|last| vec![last]));
        }
        let page = sleepers::list_keys(calls, &self.from, &self.end).await.map_err(Stop::Ops)?;

        let mut lengths = Vec::new();
        for Standing { line, entrant } in page.keys.iter().filter_map(|key| Standing::parse(key)) {
            lengths.extend(self.open.take_if(|open| open.line != line));
            let open = self.open.get_or_insert(Length { line, holders: Vec::new(), waiters: 0 });
            if entrant.is_waiter { open.waiters += 1 } else { open.holders.push(entrant.root) }
        }
        let long = self.open.as_ref().filter(|open| open.waiters >= PAGE_ENTRANTS_MAX);
        self.from =
            page.end.max(long.map(|long| end_of(&long.line.standings())).unwrap_or_default());
        Ok(Some(lengths))
    }
}
