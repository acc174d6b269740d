//! Finds without parsing that a write keeps all fields. That is the usual case, and has to be quick.

use std::collections::BTreeMap;
use std::ops::Range;

/// To compare the names in longer values takes more time than to ask the engine.
pub(super) const COMPARED_MAX_BYTES: usize = 4096;

/// One of the values that an attempt has read, for each list of shapes. Most values of a type have the same.
pub(super) struct Samples {
    by_shapes: BTreeMap<Vec<u64>, Vec<u8>>,
    /// Their bytes. Beyond [`COMPARED_MAX_BYTES`], some are missing.
    bytes: usize,
}

impl Samples {
    pub(super) const NONE: Self = Self { by_shapes: BTreeMap::new(), bytes: 0 };

    pub(super) fn add(&mut self, stored: &[u8]) {
        if self.bytes.max(stored.len()) > COMPARED_MAX_BYTES {
            self.bytes = self.bytes.max(stored.len());
            return;
        }
        self.by_shapes.entry(shapes_of(stored)).or_insert_with(|| {
            self.bytes += stored.len();
            stored.to_vec()
        });
    }

    /// Whether an object of one of these values may be in `new`, without one of its fields.
    pub(super) fn may_have_lost_field_in(&self, new: &[u8]) -> bool {
        if self.bytes.max(new.len()) > COMPARED_MAX_BYTES {
            return new.contains(&b'{');
        }
        let shapes = shapes_of(new);
        self.by_shapes.iter().any(|(stored_shapes, stored)| {
            !stored_shapes.iter().all(|shape| shapes.contains(shape)) && share_a_name(stored, new)
        })
    }
}

/// Whether each object of `stored` has its like in `new`: at the same path, and with the same names. Then the
/// type knows all fields of `stored`.
pub(super) fn has_all_shapes(stored: &[u8], new: &[u8]) -> bool {
    let shapes = shapes_of(new);
    shapes_of(stored).iter().all(|shape| shapes.contains(shape))
}

/// Whether a name is in both texts. Otherwise, no object of one has moved into the other.
fn share_a_name(one: &[u8], other: &[u8]) -> bool {
    let (mut names, mut is_shared) = (Vec::new(), false);
    scan(one, |mark, name| names.extend((mark == b':').then_some(name)));
    scan(other, |mark, name| is_shared |= mark == b':' && names.contains(&name));
    is_shared
}

/// A hash for each object, of its names and of those that come before it in the objects around it.
fn shapes_of(json: &[u8]) -> Vec<u64> {
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let (mut shapes, mut around, mut shape) = (Vec::new(), Vec::new(), 0);
    scan(json, |mark, name| match mark {
        b':' => shape = name.iter().fold(shape, mix),
        b'{' => {
            around.push(shape);
            shape = mix(shape, &mark);
        }
        _ => shapes.push(std::mem::replace(&mut shape, around.pop().unwrap_or(0))),
    });
    shapes.dedup();
    shapes
}

/// Visits each brace and each colon, with the last text before it.
fn scan<'a>(json: &'a [u8], mut visit: impl FnMut(u8, &'a [u8])) {
    let (mut text, mut at): (Range<usize>, _) = (0..0, 0);
    while let Some(byte) = json.get(at) {
        at += 1;
        match byte {
            b'"' => {
                text.start = at;
                while let Some(letter) = json.get(at).filter(|letter| **letter != b'"') {
                    at += 1 + usize::from(*letter == b'\\');
                }
                at += 1;
                text.end = at;
            }
            b':' | b'{' | b'}' => visit(*byte, &json[text.clone()]),
            _ => {}
        }
    }
}
