//! The keys of the wait table that an engine has to act on next: one *page* of each queue that has times, one
//! of each function's ready roots, one of the markers of objects, and one of those of each queue's lines.
//! Nothing here waits, or knows the engine.
//!
//! - K1. A page has all keys of its queue before some key. It learns of them from the log. If it overflows,
//!   it drops its last keys.
//! - K2. A page is filled from that key on, and never from the first one again. The state store is slow at
//!   skipping deleted keys.
//! - K3. An engine acts at once on the keys that it has written itself, and a little later on all others.
//! - K4. The time in a key may be wrong ([`super::corrections`]). A key that is in doubt is ripe at once.
//! - K5. The markers of objects have two pages. Those that may have watchers are acted on at once. All
//!   markers are *swept* a little later, many at a time. So writes that nobody waits for delay no wake.
//! - K6. Markers have no order. If they do not fit their page, it goes through them in *laps*, and leaves
//!   most new ones to the next lap. So no marker waits for longer than that, whatever its key is.

use std::collections::BTreeMap;

use halfmoon_client::RangePage;
use halfmoon_wire::wait::line::LineMarker;
use halfmoon_wire::wait::{self, Due, Queue, Ready, State};
use halfmoon_wire::{NodeId, broken};

use super::keys::end_of;

/// The most keys of a page.
const PAGE_KEYS_MAX: usize = 1024;

/// How long an engine leaves a key to the engine that has written it, in ns.
const OTHERS_AFTER_NS: u64 = 50_000_000;

/// How long a marker has to be left alone before it is swept, in ns. One that is written again meanwhile
/// would keep the others of its record from being deleted.
const SWEPT_AFTER_NS: u64 = 20_000_000;
/// One that is written all the time is looked at this often, in ns. The count of its watchers may be too low.
const SWEPT_WITHIN_NS: u64 = 500_000_000;

/// The time of a listed key is in doubt if it is further ahead than this, in ns (K4). A page whose keys are
/// this far off is seldom filled.
pub(super) const FAR_AHEAD_NS: u64 = 60_000_000_000;

/// What the keys of a page are.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Topic {
    /// The times of the roots in a queue.
    Times(Queue),
    /// The ready roots of the function with this hash.
    Ready(u64),
    /// The markers of objects that may have watchers (K5).
    Markers,
    /// All markers of objects.
    Sweep,
    /// The markers of the lines of the queue with this hash. They lie among those of all other queues.
    LineMarkers(u64),
}

/// All pages of an engine.
#[derive(Default)]
pub(super) struct Pages {
    pub(super) all: BTreeMap<Topic, Page>,
    /// Whether every topic with keys has a page. A new one is then known to have no earlier keys.
    pub(super) are_all_found: bool,
}

/// The first keys of a topic.
pub(super) struct Page {
    keys: BTreeMap<Vec<u8>, Plan>,
    /// The page has all keys of its topic before this one (K1).
    known_before: Vec<u8>,
    /// The topic's keys end before this one.
    end: Vec<u8>,
    is_being_filled: bool,
    /// Since when the markers are due that the page has left out: those for this lap, and for the next one
    /// (K6).
    left_out_ns: [Option<u64>; 2],
    /// Whether the time of some key may not be trusted. Then the keys do not ripen in their order.
    has_distrusted: bool,
    /// The number of keys on which the engine acts now.
    pub(super) under_way: usize,
}

/// When the engine acts on a key.
#[derive(Clone, Copy)]
struct Plan {
    /// The time by the sequencer's clock, in ns since 1970.
    at_ns: u64,
    /// Since when the key is due. Of a marker that was listed, only the time of the list is known.
    due_ns: u64,
    is_own: bool,
    is_under_way: bool,
    /// How often in a row acting on the key has failed.
    failures: u32,
    trust: Trust,
}

/// What an engine makes of the time in a key (K4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Trust {
    Holds,
    InDoubt,
    /// The engine acts on the key before its time.
    Wrong,
}

/// The keys of a page whose time has come.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Ripe {
    pub(super) keys: Vec<Vec<u8>>,
    /// When to look at the page again, if nothing changes before.
    pub(super) next_ns: Option<u64>,
}

impl Topic {
    /// The topic of a key. `None`: no engine acts on it by itself.
    pub(super) fn of(key: &[u8]) -> Option<Self> {
        if let Some(Due { queue, .. }) = Due::parse(key) {
            return queue.state.goes_on().then_some(Self::Times(queue));
        }
        let ready = Ready::parse(key).map(|ready| Self::Ready(ready.function));
        ready.or(match key.first() {
            Some(&wait::MARKER) => Some(Self::Markers),
            Some(&wait::LINE_MARKER) if broken!(MarkersShareOnePage) => Some(Self::LineMarkers(0)),
            Some(&wait::LINE_MARKER) => {
                LineMarker::parse(key).map(|marker| Self::LineMarkers(marker.line.queue))
            }
            _ => None,
        })
    }

    /// The bytes with which the topic's keys begin.
    pub(super) fn prefix(self) -> Vec<u8> {
        match self {
            Self::Times(queue) => queue.prefix(),
            Self::Ready(function) => Ready::prefix(function),
            Self::Markers | Self::Sweep => vec![wait::MARKER],
            Self::LineMarkers(_) => vec![wait::LINE_MARKER],
        }
    }
}

/// The time in a key. A marker has none, unless it is the timer of a line.
fn time_in(key: &[u8]) -> Option<u64> {
    let of_timer = || LineMarker::parse(key).map(|marker| marker.at_ns).filter(|at_ns| *at_ns > 0);
    Due::parse(key)
        .map(|due| due.at_ns)
        .or_else(|| Some(Ready::parse(key)?.at_ns))
        .or_else(of_timer)
}

impl Pages {
    /// The page of a topic, which is made if there is none.
    pub(super) fn of(&mut self, topic: Topic) -> &mut Page {
        self.all.entry(topic).or_insert_with(|| {
            let (first, end) = (topic.prefix(), end_of(&topic.prefix()));
            let known_before = if self.are_all_found { end.clone() } else { first };
            let (keys, is_being_filled, has_distrusted) = (BTreeMap::new(), false, false);
            Page {
                keys,
                known_before,
                end,
                is_being_filled,
                left_out_ns: [None; 2],
                has_distrusted,
                under_way: 0,
            }
        })
    }

    /// The first key from `from` on at which a list may find a root in this state. `None`: there is no such
    /// root. The keys before it are deleted, and the state store would be slow at them (K2).
    pub(super) fn skip_deleted(&self, state: State, from: Vec<u8>) -> Option<Vec<u8>> {
        if !self.are_all_found || !state.goes_on() {
            return Some(from);
        }

        let is_of_state = |topic| matches!(topic, Topic::Times(queue) if queue.state == state);
        self.all.iter().filter(|(topic, _)| is_of_state(**topic)).find_map(|(_, page)| {
            let known = page.keys.range(from.clone()..).next().map(|(key, _)| key);
            let first = known.unwrap_or((&page.known_before).max(&from));
            (*first < page.end).then(|| first.clone())
        })
    }

    /// Notes a write of the log: whether this engine has made it, and the timestamp of its record.
    pub(super) fn note_all(
        &mut self,
        key: &[u8],
        exists: bool,
        (is_own, written_ns): (bool, u64),
        may_be_watched: impl FnOnce(&[u8]) -> bool,
    ) {
        if Topic::of(key) != Some(Topic::Markers) {
            return self.note(key, exists, is_own, written_ns);
        }
        if !exists {
            [Topic::Markers, Topic::Sweep]
                .into_iter()
                .for_each(|it| _ = self.of(it).keys.remove(key));
            return;
        }
        if may_be_watched(key) {
            self.of(Topic::Markers).note_marker(key, Plan::new(written_ns, is_own));
        }
        let new = Plan::new(written_ns.saturating_add(SWEPT_AFTER_NS), is_own);
        if let Some(plan) = self.of(Topic::Sweep).note_marker(key, new) {
            plan.at_ns = new.at_ns.min(plan.due_ns.saturating_add(SWEPT_WITHIN_NS));
        }
    }

    /// Has the watchers of a marker told that a sweep has found, unless it is gone.
    pub(super) fn note_watched(&mut self, marker: &[u8], now_ns: u64) {
        if self.of(Topic::Sweep).has(marker) {
            self.of(Topic::Markers).note_marker(marker, Plan::new(now_ns, true));
        }
    }

    /// Notes a write of a key that is no marker of an object.
    fn note(&mut self, key: &[u8], exists: bool, is_own: bool, written_ns: u64) {
        let Some(page) = Topic::of(key).map(|topic| self.of(topic)) else { return };
        if !exists {
            page.keys.remove(key);
        } else if *key < *page.known_before {
            // The marker of a line goes to its last writer.
            let new = Plan::new(time_in(key).unwrap_or(written_ns), is_own);
            let plan = page.keys.entry(key.to_vec()).or_insert(new);
            if key.starts_with(&[wait::LINE_MARKER]) {
                let at_ns = plan.at_ns.min(new.at_ns);
                *plan = Plan { at_ns, is_under_way: plan.is_under_way, trust: plan.trust, ..new };
            }
            page.drop_surplus();
        }
    }

    /// Notes that the time of the log was set back, and is `now_ns` (K4).
    pub(super) fn note_correction(&mut self, now_ns: u64) {
        for page in self.all.values_mut() {
            for (key, plan) in &mut page.keys {
                if time_in(key).is_some_and(|at_ns| at_ns > now_ns) {
                    page.has_distrusted |= plan.doubt(now_ns);
                } else {
                    plan.at_ns = plan.at_ns.min(now_ns);
                }
            }
        }
    }
}

impl Plan {
    const fn new(due_ns: u64, is_own: bool) -> Self {
        let at_ns = if is_own { due_ns } else { due_ns.saturating_add(OTHERS_AFTER_NS) };
        Self { at_ns, due_ns, is_own, is_under_way: false, failures: 0, trust: Trust::Holds }
    }

    /// Doubts the time of the key, unless that never comes. Returns whether it does.
    const fn doubt(&mut self, now_ns: u64) -> bool {
        if self.due_ns < u64::MAX {
            (self.at_ns, self.trust) = (now_ns, Trust::InDoubt);
        }
        self.due_ns < u64::MAX
    }
}

impl Page {
    /// Notes a write of an object's marker. One that is written again stays due. Returns its plan, unless it
    /// is left to the next lap (K6).
    fn note_marker(&mut self, key: &[u8], new: Plan) -> Option<&mut Plan> {
        // New markers alone must leave the page short enough to be filled.
        let part = if self.is_in_lap() && !broken!(NewMarkersStopLap) { 4 } else { 1 };
        let has_room = self.keys.len() < PAGE_KEYS_MAX / part;
        if !has_room && !self.keys.contains_key(key) {
            self.left_out_ns[usize::from(*key < *self.known_before)].get_or_insert(new.due_ns);
            return None;
        }
        Some(self.keys.entry(key.to_vec()).or_insert(new))
    }

    fn is_in_lap(&self) -> bool {
        self.left_out_ns[1].is_some() || self.known_before < self.end
    }

    /// Begins to fill the page, if it is half empty and its topic may have more keys. Returns the range of
    /// keys to list (K2).
    pub(super) fn begin_fill(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        if self.known_before == self.end {
            self.left_out_ns = [self.left_out_ns[1], None];
            if self.left_out_ns[0].is_some() {
                self.known_before = vec![wait::MARKER];
            }
        }
        let is_short = self.keys.len() < PAGE_KEYS_MAX / 2 && self.known_before < self.end;
        let begins = is_short && !self.is_being_filled;
        self.is_being_filled |= begins;
        begins.then(|| (self.known_before.clone(), self.end.clone()))
    }

    /// Ends the filling with the keys from `from` on, as they are now. `None`: they were not listed.
    pub(super) fn fill(&mut self, from: &[u8], listed: Option<RangePage>, me: NodeId, now_ns: u64) {
        self.is_being_filled = false;
        // The page may have overflowed meanwhile. Then the list does not continue it.
        let Some(listed) = listed.filter(|_| self.known_before == from) else { return };

        for key in listed.keys {
            let is_own = Due::parse(&key).is_some_and(|due| due.engine == me);
            let plan = time_in(&key).map(|at_ns| Plan::new(at_ns, is_own));
            let mut plan = plan.unwrap_or(Plan { at_ns: 0, ..Plan::new(now_ns, false) });
            if plan.due_ns > now_ns.saturating_add(FAR_AHEAD_NS) && !broken!(ListedTimeTrusted) {
                self.has_distrusted |= plan.doubt(now_ns);
            }
            self.keys.entry(key).or_insert(plan);
        }
        self.known_before = listed.end;
        self.drop_surplus();
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    /// Lists up to `max` keys from `from` on and before `end`. `None`: the page does not reach that far.
    pub(super) fn known(&self, from: &[u8], end: &[u8], max: usize) -> Option<RangePage> {
        let end = Some(end.min(&self.known_before).to_vec()).filter(|end| *from < **end)?;
        let mut all = self.keys.range(from.to_vec()..end.clone()).map(|(key, _)| key.clone());
        let keys = all.by_ref().take(max).collect();
        Some(RangePage { keys, end: all.next().unwrap_or(end) })
    }

    fn drop_surplus(&mut self) {
        while self.keys.len() > PAGE_KEYS_MAX
            && let Some((last, _)) = self.keys.pop_last()
        {
            self.known_before = last.min(std::mem::take(&mut self.known_before));
        }
    }

    /// Takes up to `max` keys whose time has come. The engine's own keys come first. The others begin at a
    /// random one, so that engines seldom take the same.
    pub(super) fn take_ripe(&mut self, now_ns: u64, max: usize, random: usize) -> Ripe {
        let (mut own, mut others, mut next_ns) = (Vec::new(), Vec::new(), None::<u64>);
        self.has_distrusted =
            self.has_distrusted && self.keys.values().any(|plan| plan.trust != Trust::Holds);
        for (key, plan) in self.keys.iter_mut().filter(|(_, plan)| !plan.is_under_way) {
            if plan.at_ns > now_ns {
                next_ns = Some(next_ns.map_or(plan.at_ns, |next_ns| next_ns.min(plan.at_ns)));
                // All later keys have later times.
                let is_last = |at_ns| at_ns > now_ns && Some(at_ns) >= next_ns;
                if !self.has_distrusted && time_in(key).is_some_and(is_last) {
                    break;
                }
            } else if plan.is_own {
                own.push((key, plan));
            } else {
                others.push((key, plan));
            }
            if own.len() > max && !key.starts_with(&[wait::MARKER]) {
                break;
            }
        }

        let first = random.checked_rem(others.len()).unwrap_or(0);
        others.rotate_left(first);
        // K6
        if own.first().is_some_and(|(key, _)| key.starts_with(&[wait::MARKER])) {
            own.sort_by_key(|(_, plan)| plan.at_ns);
        }
        if own.len() + others.len() > max {
            next_ns = Some(now_ns);
        }

        let mut keys = Vec::new();
        for (key, plan) in own.into_iter().chain(others).take(max) {
            plan.is_under_way = true;
            keys.push(key.clone());
        }
        self.under_way += keys.len();
        Ripe { keys, next_ns }
    }

    /// Notes that the engine has acted on a key. If the key is still there, the engine acts on it again at
    /// the time that `again` returns for the number of its tries.
    pub(super) fn finish(&mut self, key: &[u8], again: impl FnOnce(u32) -> u64) {
        self.under_way -= 1;
        if let Some(plan) = self.keys.get_mut(key).filter(|plan| plan.is_under_way) {
            plan.failures = plan.failures.saturating_add(1);
            (plan.at_ns, plan.is_under_way) = (again(plan.failures), false);
        }
    }

    pub(super) fn trust(&self, key: &[u8]) -> Trust {
        self.keys.get(key).map_or(Trust::Holds, |plan| plan.trust)
    }

    /// Notes that the engine has looked at a key that was in doubt. If its time is wrong, `instead_ns` has
    /// the right one.
    pub(super) fn end_doubt(&mut self, key: &[u8], instead_ns: Option<u64>) {
        self.under_way -= 1;
        if let Some(plan) = self.keys.get_mut(key).filter(|plan| plan.is_under_way) {
            *plan = Plan::new(plan.due_ns, plan.is_own);
            if let Some(at_ns) = instead_ns.filter(|at_ns| *at_ns < plan.due_ns) {
                (plan.at_ns, plan.trust) = (at_ns, Trust::Wrong);
            }
        }
    }

    /// When the engine should look again at the marker of a line that it has acted on. At once, if it has
    /// written the marker again meanwhile.
    pub(super) fn pause_for_line(&self, marker: &[u8]) -> Option<u64> {
        let plan = self.keys.get(marker)?;
        if plan.is_own { (plan.failures == 0).then_some(0) } else { Some(OTHERS_AFTER_NS) }
    }

    /// Notes that all watchers of a marker were told at this time. The marker of an object that is written
    /// all the time is never deleted, and must not count as late for that. In a lap, it makes room (K6).
    pub(super) fn note_told(&mut self, marker: &[u8], now_ns: u64) {
        if self.is_in_lap() && self.keys.len() >= PAGE_KEYS_MAX / 2 {
            self.keys.remove(marker).inspect(|_| _ = self.left_out_ns[1].get_or_insert(now_ns));
        } else if let Some(plan) = self.keys.get_mut(marker) {
            plan.due_ns = now_ns;
        }
    }

    /// The earliest time at which a key is due, if the page has keys.
    pub(super) fn first_ns(&self) -> Option<u64> {
        let earliest_marker = || self.keys.values().map(|plan| plan.due_ns).min();
        let first_ns =
            self.keys.keys().next().and_then(|key| time_in(key).or_else(earliest_marker));
        self.left_out_ns.into_iter().chain([first_ns]).flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::broken::assert_found;
    use halfmoon_wire::wait::line::Line;
    use halfmoon_wire::{InstanceId, SeqNum};

    use super::*;

    const ME: NodeId = NodeId(1);

    fn key(at_ns: u64, engine: NodeId) -> Vec<u8> {
        Due { queue: queue(), at_ns, root: InstanceId(at_ns.into()), engine }.key()
    }

    fn queue() -> Queue {
        Queue::of(State::Waiting, "ns.f")
    }

    fn found() -> Pages {
        Pages { are_all_found: true, ..Pages::default() }
    }

    #[test]
    fn the_keys_of_other_engines_are_ripe_a_little_later() {
        let mut pages = found();
        pages.note(&key(10, NodeId(2)), true, false, 0);
        pages.note(&key(20, ME), true, true, 0);
        let page = pages.of(Topic::Times(queue()));

        assert_eq!(page.take_ripe(15, 9, 0), Ripe { keys: vec![], next_ns: Some(20) });
        let later_ns = 10 + OTHERS_AFTER_NS;
        assert_eq!(
            page.take_ripe(20, 9, 0),
            Ripe { keys: vec![key(20, ME)], next_ns: Some(later_ns) }
        );
        assert_eq!(page.take_ripe(later_ns, 9, 0).keys, [key(10, NodeId(2))]);

        page.finish(&key(20, ME), |tries| later_ns + u64::from(tries));
        assert_eq!(page.take_ripe(later_ns, 9, 0).next_ns, Some(later_ns + 1));
    }

    #[test]
    fn a_marker_is_late_from_its_first_write_until_its_watchers_are_told() {
        let (mut pages, [hot, other]) = (found(), [[wait::MARKER, 1], [wait::MARKER, 2]]);
        for (marker, written_ns) in [(other, 10), (hot, 20), (hot, 30)] {
            pages.note_all(&marker, true, (true, written_ns), |_| true);
        }
        assert_eq!(pages.of(Topic::Markers).first_ns(), Some(10));
        pages.note_all(&other, false, (true, 40), |_| true);
        assert_eq!(pages.of(Topic::Markers).first_ns(), Some(20));
        pages.of(Topic::Markers).note_told(&hot, 50);
        assert_eq!(pages.of(Topic::Markers).first_ns(), Some(50));
    }

    #[test]
    fn a_marker_with_the_highest_key_gets_its_turn_while_lower_ones_keep_coming() {
        let (mut pages, marker) =
            (found(), |it: u16| [&[wait::MARKER][..], &it.to_be_bytes()].concat());
        let mut all = std::collections::BTreeSet::from([marker(u16::MAX)]);
        for now_ns in 0..100 {
            let new = (0..2000).map(marker).chain((now_ns == 0).then(|| marker(u16::MAX)));
            for key in new {
                pages.note_all(&key, true, (true, now_ns), |_| true);
                all.insert(key);
            }
            for key in pages.of(Topic::Markers).take_ripe(now_ns, 600, 0).keys {
                all.remove(&key);
                pages.note_all(&key, false, (true, now_ns), |_| true);
            }
            if let Some((from, end)) = pages.of(Topic::Markers).begin_fill() {
                let mut rest = all.range(from.clone()..).cloned();
                let keys = rest.by_ref().take(500).collect();
                let listed = RangePage { keys, end: rest.next().unwrap_or(end) };
                pages.of(Topic::Markers).fill(&from, Some(listed), ME, now_ns);
            }
        }
        assert!(!all.contains(&marker(u16::MAX)));
    }

    #[test]
    fn the_markers_of_a_busy_queue_do_not_push_out_the_timer_of_another_one() {
        let (mut pages, timer) =
            (found(), LineMarker::timer(Line { queue: 2, key: 0 }, 5).object().key);
        pages.note(&timer, true, true, 0);
        for key in 0..2 * PAGE_KEYS_MAX as u128 {
            pages.note(
                &LineMarker::at_once(Line { queue: 1, key }, SeqNum(1)).object().key,
                true,
                true,
                0,
            );
        }
        assert_eq!(pages.of(Topic::of(&timer).unwrap()).take_ripe(5, 1, 0).keys, [&*timer]);
    }

    #[test]
    fn each_planted_bug_is_found() {
        let test = the_markers_of_a_busy_queue_do_not_push_out_the_timer_of_another_one;
        let lap = a_marker_with_the_highest_key_gets_its_turn_while_lower_ones_keep_coming;
        assert_found(&[("MarkersShareOnePage", test), ("NewMarkersStopLap", lap)]);
    }

    #[test]
    fn a_list_skips_the_keys_that_are_known_to_be_deleted_and_no_others() {
        let mut pages = found();
        let all: Vec<_> = (0..PAGE_KEYS_MAX as u64 + 2).map(|at_ns| key(at_ns, ME)).collect();
        let (kept, dropped) = all.split_at(PAGE_KEYS_MAX);
        let skip = |pages: &Pages, from: &[u8]| pages.skip_deleted(State::Waiting, from.to_vec());
        assert_eq!(skip(&pages, &[]), None);
        assert_eq!(skip(&Pages::default(), &[]), Some(Vec::new()), "nothing is known yet");
        assert_eq!(pages.skip_deleted(State::Parked, Vec::new()), Some(Vec::new()));

        all.iter().for_each(|key| pages.note(key, true, true, 0));
        pages.note(&kept[0], false, true, 0);
        assert_eq!(skip(&pages, &[]).unwrap(), kept[1]);
        assert_eq!(skip(&pages, &kept[7]).unwrap(), kept[7]);
        assert_eq!(pages.skip_deleted(State::Retrying, Vec::new()), None);

        kept.iter().for_each(|key| pages.note(key, false, true, 0));
        assert_eq!(skip(&pages, &[]).unwrap(), dropped[0]);
        assert_eq!(skip(&pages, &dropped[1]).unwrap(), dropped[1]);
        assert_eq!(skip(&pages, &end_of(&queue().prefix())), None);
    }

    #[test]
    fn a_page_that_overflows_lists_the_dropped_keys_again_and_no_earlier_ones() {
        let mut pages = found();
        let all: Vec<_> = (0..PAGE_KEYS_MAX as u64 + 2).map(|at_ns| key(at_ns, ME)).collect();
        all.iter().rev().for_each(|key| pages.note(key, true, true, 0));
        assert_eq!(pages.of(Topic::Times(queue())).begin_fill(), None);

        let (kept, dropped) = all.split_at(PAGE_KEYS_MAX);
        kept.iter().for_each(|key| pages.note(key, false, true, 0));
        let page = pages.of(Topic::Times(queue()));
        let (from, end) = page.begin_fill().unwrap();
        assert_eq!(from, dropped[0]);

        page.fill(&from, Some(RangePage { keys: dropped.to_vec(), end }), ME, 0);
        assert_eq!(page.take_ripe(u64::MAX, 9, 0).keys, dropped);
        assert_eq!(page.begin_fill(), None);
    }
}
