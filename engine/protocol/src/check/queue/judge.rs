//! What the log says of the line: to an engine, and to the judge. The judge uses none of the engine's code.

use std::collections::BTreeSet;

use halfmoon_wire::{InstanceId, SeqNum, tag, wait};

use super::{Case, LINE};
use crate::check::world::{TICK_NS, World};
use crate::lines::{Head, Lines};
use crate::payload::{Body, Entry, Stored};

/// The table of the counter.
pub(super) const COUNTER: &str = "counter";

/// What an engine knows at some position.
#[derive(Default)]
pub(super) struct View {
    pub(super) lines: Lines,
    /// The keys of the wait table.
    pub(super) table: BTreeSet<Vec<u8>>,
    pub(super) is_released: bool,
    pub(super) now_ns: u64,
}

impl View {
    pub(super) fn of(world: &World, at: SeqNum) -> Self {
        let mut view = Self { now_ns: world.time_ns(at), ..Self::default() };
        view.is_released = world.last(tag::registry(), at).is_some();
        for (seq, entry) in entries(world).take_while(|(seq, _)| *seq <= at) {
            if let Body::Finish { .. } | Body::Suspend { .. } = entry.body {
                view.lines.note_end_of_run(entry.instance);
            } else if let Some(ticket) = entry.init.as_ref().and_then(|init| init.ticket()) {
                view.lines.note_awake(ticket.standing(entry.instance, seq));
            }
            for (object, value) in
                entry.writes().filter(|(object, _)| *object.table == *wait::TABLE)
            {
                match value {
                    Some(_) => view.table.insert(object.key.to_vec()),
                    None => view.table.remove(&*object.key),
                };
            }
        }
        view
    }

    pub(super) fn head(&mut self, count: usize) -> Head {
        self.lines.head(LINE, count).unwrap_or_else(|asked| {
            let keys: Vec<_> =
                self.table.range(asked.from.clone()..asked.end.clone()).cloned().collect();
            self.lines.fill(LINE, &asked, &keys, asked.end.clone());
            self.head(count)
        })
    }
}

impl World {
    pub(super) fn has_entered(&self, root: InstanceId) -> bool {
        self.last(tag::step(root), SeqNum::MAX).is_some()
    }

    pub(in crate::check) fn is_awake(&self, root: InstanceId) -> bool {
        !self
            .last_written(&wait::image(root))
            .is_ok_and(|it| it.is_some_and(|it| it.value.is_some()))
    }

    pub(super) fn has_line_marker(&self, _: InstanceId) -> bool {
        let mut markers = BTreeSet::new();
        for entry in self.stream(tag::waits()).iter().flat_map(|it| Entry::decode(&it.payload)) {
            for (object, value) in entry.writes().filter(|(it, _)| it.key[0] == wait::LINE_MARKER) {
                match value {
                    Some(_) => markers.insert(object.key.clone()),
                    None => markers.remove(&*object.key),
                };
            }
        }
        !markers.is_empty()
    }
}

fn entries(world: &World) -> impl Iterator<Item = (SeqNum, Entry)> {
    let entries = world.log.iter().map(|it| Entry::decode(&it.payload).expect("it parses"));
    (1..).map(SeqNum).zip(entries)
}

/// Judges the log at the end of a path.
pub(super) fn check(case: &Case, world: &World) -> Result<(), String> {
    let (mut waiters, mut holders) = (Vec::new(), BTreeSet::new());
    let (mut at_once, mut count, mut next_start_ns) = (case.at_once, 0_u32, 0);
    for (seq, entry) in entries(world) {
        let root = entry.instance;
        if world.last(tag::registry(), seq).is_some() {
            at_once = 1;
        }

        let ticket = entry.init.as_ref().and_then(|init| init.ticket());
        if let Some(ticket) = ticket.filter(|_| !holders.contains(&root)) {
            if !waiters.contains(&root) {
                waiters.push(root);
            }
            let ahead = waiters.iter().take_while(|other| **other != root).count();
            if ticket.is_admitted && holders.len() + ahead >= at_once {
                return Err(format!(
                    "record {seq} makes a holder behind {holders:?} and {ahead} waiters"
                ));
            } else if ticket.is_admitted {
                holders.insert(waiters.remove(ahead));
            }
        }

        if let Body::Write { value: Some(Stored::Inline(value)), .. } = &entry.body {
            count += 1;
            if !holders.contains(&root) || case.at_once == 1 && **value != count.to_le_bytes() {
                return Err(format!("record {seq} is a write without admission"));
            }
        } else if let Body::Finish { .. } = entry.body {
            holders.remove(&root);
            waiters.retain(|other| *other != root);
        }

        if let Some(Some(Stored::Inline(pace))) = entry.written_value(&LINE.pace()) {
            let start_ns =
                u64::from_le_bytes(pace[..].try_into().map_err(|_| "the pace is no time")?);
            if start_ns < next_start_ns || entry.body.is_wake() && start_ns > world.time_ns(seq) {
                return Err(format!("record {seq} is a start before its time"));
            }
            next_start_ns = start_ns + TICK_NS;
        }
    }

    let left = View::of(world, world.tail()).table;
    match (waiters.len() + holders.len(), left.first()) {
        (0, None) => Ok(()),
        (0, Some(key)) => {
            Err(format!("the wait table keeps a key of the kind {}", char::from(key[0])))
        }
        (calls, _) => Err(format!("{calls} calls never end")),
    }
}
