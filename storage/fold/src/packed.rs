//! Packs a short result into about a third of its bytes, and loses nothing. Only the files of a store have
//! this form. `docs/formats/state.md` describes it.

use std::collections::BTreeMap;
use std::mem::take;

use halfmoon_wire::payload::{End, Init, KeptRoot, Point, Provenance, Seed, Status, Stored};
use halfmoon_wire::{FunctionName, InstanceId, Reader, SeqNum, Writer, broken};

use crate::key::root_of;
use crate::value::short_until;

/// The most names. One has at most 256 bytes. A result that needs a further one is not packed.
const NAMES_MAX: usize = 1 << 16;

/// The offset of the flags. A result that is not packed has 0 or 1 there.
const FLAGS_AT: usize = 16;
const PACKED: u8 = 0x80;
const HAS_CURSOR: u8 = 0x40;
const HAS_KEY: u8 = 0x20;
const HAS_FINGERPRINT: u8 = 0x10;
const HAS_TRAIL: u8 = 0x08;
const IS_COMPARED: u8 = 0x04;
/// The lowest bits of the flags choose one of these.
const STATUSES: [Status; 4] = [Status::Returned, Status::Failed, Status::Cancelled, Status::Parked];

/// An Init begins with this many zeros once its usual fields are taken out.
const BLANK_BYTES: usize = 74;

/// The names of functions and the hashes of their binaries. Packed results have only their numbers.
#[derive(Default, Debug)]
pub struct Names {
    in_order: Vec<Box<[u8]>>,
    numbers: BTreeMap<Box<[u8]>, u64>,
}

impl Names {
    /// All names, in the order of their numbers.
    #[must_use]
    pub fn all(&self) -> &[Box<[u8]>] {
        &self.in_order
    }

    /// The number of a name. A new name gets the next one, if there is room.
    pub fn number(&mut self, name: &[u8]) -> Option<u64> {
        self.numbers.get(name).copied().or_else(|| {
            let number = Some(self.in_order.len()).filter(|len| *len < NAMES_MAX)? as u64;
            self.in_order.push(name.into());
            self.numbers.insert(name.into(), number);
            Some(number)
        })
    }

    /// Packs the result with this key, if it is short. That may add names.
    pub fn pack(&mut self, key: &[u8], result: &[u8]) -> Option<Vec<u8>> {
        let kept = KeptRoot::decode(result).ok().filter(|it| root_of(key) == Some(it.init.root))?;
        short_until(&kept, result.len())?;
        let (mut init, End { status, result, point, kept_until_ns, trail }) =
            (kept.init, kept.end?);
        let (Seed { secret, began_ns, has_key, is_compared }, cursor) =
            (init.seed.take()?, init.cursor.take());
        let Provenance { key, caller, at_ns } = take(&mut init.provenance);
        let (input, result) = (inline(&init.input)?, inline(&result)?);
        let has_fingerprint = init.fingerprint != hash(input) && !broken!(FingerprintNotPacked);

        let flags = [
            (HAS_CURSOR, cursor.is_some()),
            (HAS_KEY, has_key),
            (HAS_FINGERPRINT, has_fingerprint),
            (HAS_TRAIL, trail.is_some()),
            (IS_COMPARED, is_compared),
        ];
        let flags: u8 = flags.into_iter().map(|(flag, is_set)| flag * u8::from(is_set)).sum();
        let mut out = Vec::with_capacity(128);
        Writer(&mut out).u128(secret).u8(PACKED | flags | status as u8).u64(kept_until_ns);

        let cursor = cursor.unwrap_or_default().0;
        for number in [
            self.number(init.function.as_bytes())?,
            self.number(&init.version)?,
            cursor,
            point.cursor.0.wrapping_sub(cursor),
            point.counter.into(),
            kept_until_ns.wrapping_sub(began_ns),
            at_ns,
        ] {
            put_number(&mut out, number);
        }
        let trail = trail.iter().filter_map(inline);
        for bytes in [&key[..], caller.as_bytes(), input, result].into_iter().chain(trail) {
            put_number(&mut out, bytes.len() as u64);
            out.extend_from_slice(bytes);
        }
        if has_fingerprint {
            Writer(&mut out).u128(init.fingerprint);
        }
        out.extend_from_slice(&rest_of(init)[BLANK_BYTES..]);
        Some(out)
    }

    /// Whether a stored result is packed.
    #[must_use]
    pub fn is_packed(stored: &[u8]) -> bool {
        expiry_ns(stored).is_some()
    }

    /// Returns the bytes that were packed. `None` if no result was packed like this.
    #[must_use]
    pub fn unpack(&self, key: &[u8], packed: &[u8]) -> Option<Vec<u8>> {
        let reader = &mut Reader::new(packed, "packed result");
        let (secret, flags, kept_until_ns) =
            (reader.u128().ok()?, reader.u8().ok()?, reader.u64().ok()?);
        let has = |flag| flags & flag != 0;
        let [function, version, cursor, moved, counter, age_ns, at_ns] =
            [(); 7].map(|()| take_number(reader));
        let [text, caller, input, result] = [(); 4].map(|()| take_bytes(reader));
        let trail = if has(HAS_TRAIL) { Some(Stored::Inline(take_bytes(reader)?)) } else { None };
        let input = input?;
        let fingerprint = if has(HAS_FINGERPRINT) { reader.u128().ok()? } else { hash(&input) };

        let name = |number: u64| Some(&**self.in_order.get(usize::try_from(number).ok()?)?);
        let began_ns = kept_until_ns.wrapping_sub(age_ns?);
        let init = Init {
            root: root_of(key)?,
            cursor: has(HAS_CURSOR).then_some(SeqNum(cursor?)),
            function: FunctionName::recorded(str::from_utf8(name(function?)?).ok()?),
            version: name(version?)?.try_into().ok()?,
            input: Stored::Inline(input),
            fingerprint,
            seed: Some(Seed {
                secret,
                began_ns,
                has_key: has(HAS_KEY),
                is_compared: has(IS_COMPARED),
            }),
            provenance: Provenance { key: text?, caller: caller?.try_into().ok()?, at_ns: at_ns? },
            ..KeptRoot::decode(&[&[0; BLANK_BYTES], reader.rest()].concat()).ok()?.init
        };
        let cursor = SeqNum(cursor?.wrapping_add(moved?));
        let end = End {
            status: STATUSES[usize::from(flags) % STATUSES.len()],
            result: Stored::Inline(result?),
            point: Point { cursor, counter: counter?.try_into().ok()? },
            kept_until_ns,
            trail,
        };
        Some(KeptRoot { init, end: Some(end) }.encode())
    }
}

/// The time at which a result expires, if it is packed.
pub(crate) fn expiry_ns(stored: &[u8]) -> Option<u64> {
    let (flags, rest) = stored.get(FLAGS_AT..)?.split_first()?;
    rest.first_chunk().filter(|_| flags & PACKED != 0).copied().map(u64::from_le_bytes)
}

/// Encodes the fields that few roots use, and all that a later release adds.
fn rest_of(init: Init) -> Vec<u8> {
    let (function, input) = (FunctionName::recorded(""), Stored::Inline(Vec::new()));
    let init =
        Init { root: InstanceId(0), function, version: [0; 32], input, fingerprint: 0, ..init };
    KeptRoot { init, end: None }.encode()
}

fn inline(value: &Stored) -> Option<&[u8]> {
    if let Stored::Inline(bytes) = value { Some(bytes) } else { None }
}

/// The fingerprint that most inputs have. It belongs to this format, whatever engines compute.
fn hash(input: &[u8]) -> u128 {
    u128::from_be_bytes(*blake3::hash(input).as_bytes().first_chunk().expect("32 bytes have 16"))
}

fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_number(reader: &mut Reader<'_>) -> Option<u64> {
    let len = 1 + reader.rest().iter().position(|byte| *byte < 0x80)?;
    Some(reader.raw(len).ok()?.iter().rfold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)))
}

fn take_bytes(reader: &mut Reader<'_>) -> Option<Vec<u8>> {
    let len = usize::try_from(take_number(reader)?).ok()?;
    reader.raw(len).ok().map(<[u8]>::to_vec)
}
