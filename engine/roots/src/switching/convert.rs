//! Converts the objects of a table that is being switched, so that they can be found under the new protocol.
//! A few objects are converted at the same time.

use std::collections::BTreeSet;
use std::rc::Rc;

use halfmoon_client::ListedKeys;
use halfmoon_protocol::switching::{Converted, convert};
use halfmoon_protocol::{Object, Stop};
use halfmoon_wire::payload::Entry;
use halfmoon_wire::{RecordRef, SeqNum};

use super::table_state::PhaseSince;
use super::{is_outage, ops};
use crate::deployments::HeldSafePoint;
use crate::engine::Engine;
use crate::ops::OpsError;
use crate::session::Halt;
use crate::sync::give_way;

/// How many objects are converted at the same time.
const OBJECTS_AT_ONCE: usize = 4;
/// How often the conversion of an object is tried. A try fails if functions change the object all the time,
/// or if the state store does not answer.
const TRIES_MAX: u32 = 64;
/// How long the state store may take to list some objects, or the log to return a record, in ns.
const LIST_WITHIN_NS: u64 = 10_000_000_000;
/// How many records are scanned before other tasks may run.
const RECORDS_AT_ONCE: u64 = 256;
/// The most converted objects that an engine remembers. Others may be converted twice, which changes nothing.
const REMEMBERED_MAX: usize = 100_000;

/// The keys of some objects.
type Keys = BTreeSet<Vec<u8>>;

/// Converts all objects of a table. The table is between two protocols, in the phase that `switch` names.
///
/// Returns false if the conversion is not complete: the table has left that phase, the engine stops, or the
/// conversion has to begin anew after a pause.
pub(super) async fn convert_table(
    engine: &Rc<Engine>,
    table: &str,
    switch: PhaseSince,
) -> Result<bool, Halt> {
    tracing::info!(table, "the objects of a table are converted");

    // Objects whose writes are in the log get a base when the log is folded. So the log is read first, and
    // then the list of bases. In the other order, an object that is folded in between could be missed.
    let mut keys = written_in_log(engine, table).await?;
    // The state store lists only the keys after a given one, so it never lists the empty key. That key is
    // added here.
    keys.insert(Vec::new());
    let mut converted: Keys = keys.iter().take(REMEMBERED_MAX).cloned().collect();
    if !convert_objects(engine, table, switch, keys).await? {
        return Ok(false);
    }

    for listed in [ListedKeys::Bases, ListedKeys::Cells] {
        let mut after = Vec::new();
        loop {
            let deadline_ns = engine.executor.now_ns() + LIST_WITHIN_NS;
            let page = engine.state.objects(table, &after, listed, deadline_ns).await;
            let page = page.map_err(|error| Stop::Ops(OpsError::from(error)))?;
            if let Some(last) = page.keys.last() {
                after.clone_from(last);
            }

            // During the switch, functions write both the log and the cell. So a converted object stays
            // converted.
            let keys = page.keys.into_iter().filter(|key| !converted.contains(key));
            let keys: Keys = keys.collect();
            let room = REMEMBERED_MAX.saturating_sub(converted.len());
            converted.extend(keys.iter().take(room).cloned());
            if !convert_objects(engine, table, switch, keys).await? {
                return Ok(false);
            }
            if page.is_last {
                break;
            }
        }
    }
    Ok(true)
}

/// Scans the log for writes to a table. Returns the keys of the written objects.
async fn written_in_log(engine: &Rc<Engine>, table: &str) -> Result<Keys, Halt> {
    let mut keys = Keys::new();
    let add_written = |keys: &mut Keys, record: RecordRef<'_>| {
        let Ok(entry) = Entry::decode(record.payload()) else { return };
        let written = entry.writes().filter(|(object, _)| object.table == table);
        keys.extend(written.map(|(object, _)| object.key.clone()));
    };

    for seq in engine.log.start().0 + 1..=engine.log.applied().0 {
        if seq % RECORDS_AT_ONCE == 0 {
            give_way().await;
        }
        if engine.log.with_cached(SeqNum(seq), |record| add_written(&mut keys, record)).is_some() {
            continue;
        }

        let deadline_ns = engine.executor.now_ns() + LIST_WITHIN_NS;
        match engine.log.record(SeqNum(seq), deadline_ns).await.map_err(OpsError::from) {
            Ok(record) => add_written(&mut keys, record.view()),
            // The record was folded meanwhile, so the object has a base.
            Err(error) if error.is_trimmed() => {}
            Err(error) => return Err(Stop::Ops(error)),
        }
    }
    Ok(keys)
}

/// Converts these objects. Returns false if the conversion is not complete, as [`convert_table`] does.
async fn convert_objects(
    engine: &Rc<Engine>,
    table: &str,
    switch: PhaseSince,
    keys: Keys,
) -> Result<bool, Halt> {
    // Storage nodes refuse writes of cells from before the safe point. So the safe point must not pass this
    // conversion.
    let _held = HeldSafePoint::new(Rc::clone(engine));

    // Each task converts a share of the objects.
    let mut shares = vec![Vec::new(); OBJECTS_AT_ONCE.min(keys.len())];
    let count = shares.len();
    for (index, key) in keys.into_iter().enumerate() {
        shares[index % count].push(Object { table: table.to_owned(), key });
    }

    let (executor, mut under_way) = (engine.executor.clone(), Vec::with_capacity(count));
    for share in shares {
        let engine = Rc::clone(engine);
        let task = async move {
            for object in &share {
                let began_ns = engine.executor.now_ns();
                if !convert_object(&engine, object, switch).await? {
                    return Ok(false);
                }
                // Functions use the same disks. So the task pauses for as long as this object took.
                let took_ns = engine.executor.now_ns() - began_ns;
                engine.executor.sleep(took_ns).await;
            }
            Ok::<bool, Halt>(true)
        };
        // Without room for the task, the conversion begins anew after a pause.
        let Ok(handle) = executor.spawn(task) else { return Ok(false) };
        under_way.push(handle);
    }

    let mut is_complete = true;
    for share in under_way {
        is_complete &= share.await.unwrap_or(Ok(false))?;
    }
    Ok(is_complete)
}

/// Converts an object. Returns false if the table has left the phase that `switch` names, if the engine
/// stops, or if the object still has to be converted after [`TRIES_MAX`] tries.
async fn convert_object(
    engine: &Rc<Engine>,
    object: &Object,
    switch: PhaseSince,
) -> Result<bool, Halt> {
    let is_in_phase = || {
        let phase = engine.registry.borrow().transitions().phase(&object.table);
        phase == Some((switch.since, switch.phase))
    };
    let mut tries = 0;
    loop {
        if engine.is_draining() {
            return Ok(false);
        }
        tries += 1;
        match convert(&ops(engine), object, switch.phase, is_in_phase).await {
            Ok(Converted::Yes) => return Ok(true),
            Ok(Converted::Over) => return Ok(false),
            Ok(Converted::Again) if tries < TRIES_MAX => {}
            Err(stop) if tries < TRIES_MAX && is_outage(&stop) => {}
            // The conversion begins anew after a pause.
            Ok(Converted::Again) => return Ok(false),
            Err(stop) => return Err(stop),
        }
        engine.executor.sleep(engine.backoff_ns(tries.min(6))).await;
    }
}
