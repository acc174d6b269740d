//! What was sent on the lanes of the random test, and so has to arrive.

use std::collections::VecDeque;

use super::*;

pub(super) const LANES: usize = 2;
pub(super) const WRITE_MAX_BYTES: usize = 2 << 20;

/// Each message and each write is a part of these bytes.
pub(super) static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut bytes = vec![0; WRITE_MAX_BYTES + 4096];
    Rng::with_seed(0).fill(&mut bytes);
    bytes
});

#[derive(Default)]
pub(super) struct Expected {
    pub(super) lanes: [Lane; LANES],
    pub(super) regions: Vec<Region>,
    /// The ids that each side has for the lane that is being dialled.
    pub(super) new_ids: [Option<LaneId>; 2],
}

/// Each array has an entry for each side.
pub(super) struct Lane {
    pub(super) ids: [LaneId; 2],
    /// `None`: the lane must not go down.
    pub(super) ending: Option<Ending>,
    pub(super) is_down: [bool; 2],
    /// What the side has sent since the last message that has arrived.
    sent: [VecDeque<Sent>; 2],
    /// The side's writes with a token that have not completed.
    signalled: [VecDeque<(Token, Write)>; 2],
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// What this side has sent before still has to arrive.
    ClosedBy(usize),
    Failed,
}

enum Sent {
    /// This part of [`BYTES`].
    Message(Range<usize>),
    Write(Write),
}

#[derive(Clone, Debug)]
struct Write {
    /// The index of the region.
    region: usize,
    place: Range<usize>,
}

/// Exposed memory. Each write goes behind the one before.
pub(super) struct Region {
    side: usize,
    /// The only lane that may write here.
    only_for: Option<usize>,
    pub(super) id: RegionId,
    memory: Arc<HeapMemory>,
    /// The bytes of all writes so far.
    written: Vec<u8>,
    pub(super) is_withdrawn: bool,
}

impl Expected {
    pub(super) fn note_message(&mut self, side: usize, lane: usize, bytes: Range<usize>) {
        self.lanes[lane].sent[side].push_back(Sent::Message(bytes));
    }

    pub(super) fn note_write(
        &mut self,
        side: usize,
        lane: usize,
        region: usize,
        bytes: Range<usize>,
        token: Option<Token>,
    ) {
        let written = &mut self.regions[region].written;
        let write = Write { region, place: written.len()..written.len() + bytes.len() };
        written.extend_from_slice(&BYTES[bytes]);
        self.lanes[lane].signalled[side].extend(token.map(|token| (token, write.clone())));
        self.lanes[lane].sent[side].push_back(Sent::Write(write));
    }

    /// The indexes of a side's regions to which a lane may write `len` more bytes.
    pub(super) fn regions_with_room(&self, side: usize, lane: usize, len: usize) -> Vec<usize> {
        let fits = |region: &Region| {
            region.side == side
                && region.only_for.is_none_or(|only| only == lane)
                && region.written.len() + len <= region.memory.len_bytes()
        };
        (0..self.regions.len()).filter(|index| fits(&self.regions[*index])).collect()
    }

    /// Checks what a side's endpoint reports.
    pub(super) fn check(&mut self, side: usize, event: Event<'_>) {
        let Self { lanes, regions, new_ids } = self;
        let index = |id| lanes.iter().position(|lane| lane.ids[side] == id).unwrap();
        match event {
            Event::Up { lane, .. } => new_ids[side] = Some(lane),
            Event::Message { lane, bytes } => {
                let sent = &mut lanes[index(lane)].sent[1 - side];
                loop {
                    match sent.pop_front().expect("a message has arrived that was not sent") {
                        Sent::Write(write) => regions[write.region].assert_in_place(&write),
                        Sent::Message(part) => {
                            break assert!(*bytes == BYTES[part], "wrong message");
                        }
                    }
                }
            }
            Event::Written { lane, token } => {
                let (next, write) = lanes[index(lane)].signalled[side].pop_front().unwrap();
                assert_eq!(token, next);
                regions[write.region].assert_in_place(&write);
            }
            Event::Room { .. } => {}
            Event::Down { lane, reason } => {
                let lane = &mut lanes[index(lane)];
                let is_corrupt = matches!(reason, DownReason::Corrupt | DownReason::OutOfBounds);
                assert!(lane.ending.is_some() && !is_corrupt, "a lane is down: {reason}");
                lane.is_down[side] = true;
            }
        }
    }

    pub(super) fn has_all_arrived(&self) -> bool {
        self.lanes.iter().all(|lane| match lane.ending {
            None => {
                lane.sent.iter().all(VecDeque::is_empty)
                    && lane.signalled.iter().all(VecDeque::is_empty)
            }
            Some(Ending::ClosedBy(side)) => {
                lane.sent[side].iter().all(|sent| matches!(sent, Sent::Write(_)))
            }
            Some(Ending::Failed) => true,
        })
    }

    /// Puts the lane that has come up in the place of one that is down.
    pub(super) fn replace_lane(&mut self, index: usize) {
        let ids = std::mem::take(&mut self.new_ids).map(Option::unwrap);
        let new = Lane { ids, ending: None, is_down: [false; 2], ..Lane::default() };
        let old = std::mem::replace(&mut self.lanes[index], new);

        for (side, all) in old.sent.iter().enumerate() {
            for sent in all {
                let Sent::Write(write) = sent else { continue };
                let region = &mut self.regions[write.region];
                if old.ending == Some(Ending::ClosedBy(side)) {
                    region.assert_in_place(write);
                } else {
                    // It is unknown how much of this write has arrived. But no more of it may arrive.
                    let found = region.read(write.place.clone());
                    region.written[write.place.clone()].copy_from_slice(&found);
                }
            }
        }
        for region in &mut self.regions {
            region.is_withdrawn |= region.only_for == Some(index);
        }
    }

    pub(super) fn is_withdrawn_memory_free(&self) -> bool {
        let mut withdrawn = self.regions.iter().filter(|region| region.is_withdrawn);
        withdrawn.all(|region| Arc::strong_count(&region.memory) == 1)
    }

    /// Checks that nothing has changed in the regions but by writes. No write may be under way.
    pub(super) fn check_regions(&mut self) {
        self.regions.retain(|region| !region.is_withdrawn);
        for Region { memory, written, id, .. } in &self.regions {
            let mut found = vec![0; (written.len() + 64).min(memory.len_bytes())];
            memory::copy_out(memory.words(), 0, &mut found).unwrap();
            let (found, behind) = found.split_at(written.len());
            assert!(found == written && behind.iter().all(|byte| *byte == 0), "{id:?} has changed");
        }
    }
}

impl Default for Lane {
    /// A lane that has to be dialled.
    fn default() -> Self {
        Self {
            ids: [LaneId::new(0, u32::MAX); 2],
            ending: Some(Ending::Failed),
            is_down: [true; 2],
            sent: Default::default(),
            signalled: Default::default(),
        }
    }
}

impl Lane {
    /// Whether the lane stays up, and no message follows the last write of a side.
    pub(super) fn ends_with_write(&self, side: usize) -> bool {
        self.ending.is_none() && matches!(self.sent[side].back(), Some(Sent::Write(_)))
    }
}

impl Region {
    pub(super) const fn new(
        side: usize,
        only_for: Option<usize>,
        id: RegionId,
        memory: Arc<HeapMemory>,
    ) -> Self {
        Self { side, only_for, id, memory, written: Vec::new(), is_withdrawn: false }
    }

    /// Where the next write goes.
    pub(super) const fn end(&self) -> RemoteSpan {
        RemoteSpan { region: self.id, offset: self.written.len() as u64 }
    }

    fn read(&self, place: Range<usize>) -> Vec<u8> {
        let mut bytes = vec![0; place.len()];
        memory::copy_out(self.memory.words(), place.start as u64, &mut bytes).unwrap();
        bytes
    }

    /// A write to a withdrawn region may have been dropped.
    fn assert_in_place(&self, write: &Write) {
        let place = write.place.clone();
        let is_right = self.is_withdrawn || self.read(place.clone()) == self.written[place];
        assert!(is_right, "{write:?} is not in place");
    }
}
