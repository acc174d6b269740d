//! Finds without parsing that a write keeps all fields. That is the usual case, and has to be quick.

use std::ops::Range;

/// Whether each field of `stored` is in `new`, at the same path. An object in an array needs one with just
/// the same names there. Then the type knows all fields of `stored`.
pub(super) fn has_all_shapes(stored: &[u8], new: &[u8]) -> bool {
    let shapes = shapes_of(new);
    shapes_of(stored).iter().all(|shape| shapes.binary_search(shape).is_ok())
}

/// Visits a hash of each name. If two texts share none, no object of one has moved into the other.
pub(super) fn names_of(json: &[u8], mut visit: impl FnMut(u64)) {
    scan(json, |mark, name| {
        if mark == b':' {
            visit(name.iter().fold(0, mix));
        }
    });
}

/// Sorted hashes. Outside of arrays, each field has one, of its path. Within, each object has one, of its
/// names and of those that come before it in the objects around it.
pub(super) fn shapes_of(json: &[u8]) -> Vec<u64> {
    let (mut shapes, mut around) = (Vec::new(), Vec::new());
    let (mut object, mut field, mut arrays) = (0, 0, 0_usize);
    scan(json, |mark, name| match mark {
        b':' if arrays > 0 => field = name.iter().fold(field, mix),
        b':' => {
            field = name.iter().fold(object, mix);
            shapes.push(field);
        }
        b'[' => arrays += 1,
        b']' => arrays = arrays.saturating_sub(1),
        b'{' => {
            around.push((object, field));
            object = mix(field, &mark);
            field = object;
        }
        _ => {
            shapes.extend((arrays > 0 && shapes.last() != Some(&field)).then_some(field));
            (object, field) = around.pop().unwrap_or_default();
        }
    });
    shapes.sort_unstable();
    shapes.dedup();
    shapes
}

fn mix(hash: u64, byte: &u8) -> u64 {
    (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
}

/// Visits each brace, bracket and colon, with the last text before it.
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
            b':' | b'{' | b'}' | b'[' | b']' => visit(*byte, &json[text.clone()]),
            _ => {}
        }
    }
}
