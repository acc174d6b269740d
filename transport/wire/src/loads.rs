//! The load of tables: how often functions read and write them. Each engine appends its own figures to the
//! log, so that all engines know the whole load when they choose how a table is logged.
//!
//! These records have a tag of their own. It does no harm if one of them is missing.

use crate::limits::TABLE_NAME_MAX_BYTES;
use crate::{DecodeError, Reader, Writer};

/// The most tables that one record lists.
pub const LOADS_MAX: usize = 64;

/// The operations on a table. Rates are per second.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Load {
    /// Reads.
    pub reads: u32,
    /// Writes.
    pub writes: u32,
    /// How many of the writes follow a write to another object. Such a write may need a fence.
    pub after_others: u32,
    /// How many of the writes are the first thing that their root logs or writes. If such a write is
    /// log-free, it waits for the root's Init.
    pub first_writes: u32,
    /// How many of the writes follow another one in a batch. Under `halfmoon-read`, such a write waits for no
    /// append.
    pub batched_writes: u32,
    /// Bytes of a value, on average.
    pub value_bytes: u32,
}

impl Load {
    /// The reads and writes together.
    #[must_use]
    pub const fn operations(&self) -> u32 {
        self.reads.saturating_add(self.writes)
    }

    /// The sum of the loads of two engines. `value_bytes` is their average, weighted by their operations.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let [own, others] = [self, other].map(|load| u64::from(load.operations()));
        let bytes = u64::from(self.value_bytes) * own + u64::from(other.value_bytes) * others;
        Self {
            reads: self.reads.saturating_add(other.reads),
            writes: self.writes.saturating_add(other.writes),
            after_others: self.after_others.saturating_add(other.after_others),
            first_writes: self.first_writes.saturating_add(other.first_writes),
            batched_writes: self.batched_writes.saturating_add(other.batched_writes),
            value_bytes: u32::try_from(bytes / (own + others).max(1)).unwrap_or(u32::MAX),
        }
    }
}

/// Encodes the loads of tables, each with the table's full name. Only the first [`LOADS_MAX`] are encoded.
#[must_use]
pub fn encode(loads: &[(String, Load)]) -> Vec<u8> {
    let loads = &loads[..loads.len().min(LOADS_MAX)];
    let mut payload = Vec::new();
    let mut out = Writer(&mut payload);
    out.u32(u32::try_from(loads.len()).unwrap_or(u32::MAX));
    for (table, Load { reads, writes, after_others, value_bytes, .. }) in loads {
        out.text(table).u32(*reads).u32(*writes).u32(*after_others).u32(*value_bytes);
    }

    // Earlier releases refuse a payload with these numbers.
    let has_batches = loads.iter().any(|(_, load)| load.batched_writes > 0);
    if has_batches || loads.iter().any(|(_, load)| load.first_writes > 0) {
        for (_, load) in loads {
            out.u32(load.first_writes);
        }
    }
    for (_, load) in loads.iter().filter(|_| has_batches) {
        out.u32(load.batched_writes);
    }
    payload
}

/// Parses what [`encode`] has made.
///
/// # Errors
/// The payload is not a list of loads.
pub fn parse(payload: &[u8]) -> Result<Vec<(String, Load)>, DecodeError> {
    let mut reader = Reader::new(payload, "load of tables");
    let mut loads = Vec::new();
    for _ in 0..reader.count(LOADS_MAX)? {
        let table = reader.text(TABLE_NAME_MAX_BYTES)?.to_owned();
        let (reads, writes) = (reader.u32()?, reader.u32()?);
        let (after_others, value_bytes) = (reader.u32()?, reader.u32()?);
        loads.push((table, Load { reads, writes, after_others, value_bytes, ..Load::default() }));
    }

    if !reader.rest().is_empty() {
        for (_, load) in &mut loads {
            load.first_writes = reader.u32()?;
        }
    }
    if !reader.rest().is_empty() {
        for (_, load) in &mut loads {
            load.batched_writes = reader.u32()?;
        }
    }
    reader.finish()?;
    Ok(loads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_are_parsed_as_they_were_encoded_and_truncated_ones_are_refused() {
        let load =
            |reads| Load { reads, writes: 2, after_others: 1, value_bytes: 300, ..Load::default() };
        let mut loads =
            vec![("shop/hotels".to_owned(), load(7)), ("shop/rooms".to_owned(), load(9))];
        let payload = encode(&loads);
        assert_eq!(parse(&payload), Ok(loads.clone()));
        assert!((0..payload.len()).all(|len| parse(&payload[..len]).is_err()));

        loads[1].1.first_writes = 2;
        assert!(encode(&loads).starts_with(&payload));
        assert_eq!(parse(&encode(&loads)), Ok(loads.clone()));

        (loads[0].1.batched_writes, loads[1].1.first_writes) = (1, 0);
        assert_eq!(parse(&encode(&loads)), Ok(loads.clone()));

        loads.resize(LOADS_MAX + 1, ("shop/more".to_owned(), load(1)));
        assert_eq!(parse(&encode(&loads)).map(|loads| loads.len()), Ok(LOADS_MAX));
    }

    #[test]
    fn loads_of_two_engines_add_up() {
        let one = Load {
            reads: 10,
            writes: 20,
            after_others: 5,
            first_writes: 3,
            batched_writes: 4,
            value_bytes: 100,
        };
        let other = Load { reads: 60, value_bytes: 400, ..Load::default() };
        let both = Load {
            reads: 70,
            writes: 20,
            after_others: 5,
            first_writes: 3,
            batched_writes: 4,
            value_bytes: 300,
        };
        assert_eq!(one.merge(other), both);
        assert_eq!(Load::default().merge(one), one);
    }
}
