//! The random changes. They know what all our formats have in common: little-endian numbers, fields behind a
//! length of four bytes, and decimal numbers in JSON.

use fastrand::Rng;

use crate::Case;

/// The most changes of one case.
const CHANGES_MAX: u32 = 4;
/// The most pieces of a case.
const PIECES_MAX: usize = 32;
/// The longest piece. This is above the longest key of the embedded database, and the longest inline input.
const PIECE_MAX_BYTES: usize = 80 << 10;

/// Draws one of these cases, and changes it.
pub(crate) fn draw(cases: &[Case], random: &mut Rng) -> Case {
    let mut case = pick(cases, random).clone();
    // Most cases get few changes, so that the decoder gets far.
    let most = random.u32(1..=CHANGES_MAX);
    for _ in 0..random.u32(1..=most) {
        let other: &Case = pick(cases, random);
        let other = pick(other, random);
        let index = random.usize(..case.len());
        match random.u8(..16) {
            0 if case.len() > 1 => drop(case.remove(index)),
            1 if case.len() < PIECES_MAX => case.insert(random.usize(..=case.len()), other.clone()),
            2 => {
                let with = random.usize(..case.len());
                case.swap(index, with);
            }
            _ => {
                change(&mut case[index], other, random);
                case[index].truncate(PIECE_MAX_BYTES);
            }
        }
    }
    case
}

fn pick<'a, T>(all: &'a [T], random: &mut Rng) -> &'a T {
    &all[random.usize(..all.len())]
}

/// Changes a piece. Some changes take bytes from the `other` one.
fn change(piece: &mut Vec<u8>, other: &[u8], random: &mut Rng) {
    // Headers are at the front, and have most of the fields.
    let end = if random.bool() { piece.len().min(128) } else { piece.len() };
    let at = random.usize(..=end);
    let span = at..piece.len().min(at + random.usize(1..=16));
    let taken = &other[random.usize(..=other.len())..];

    match random.u8(..12) {
        0 if at < piece.len() => piece[at] ^= 1 << random.u8(..8),
        1 if at < piece.len() => piece[at] = random.u8(..32),
        2 => piece[span].fill_with(|| random.u8(..)),
        3 => piece.truncate(at),
        4 => drop(piece.drain(span)),
        5 => drop(piece.splice(at..at, taken.iter().copied().take(random.usize(1..=64)))),
        6 => drop(piece.splice(at.., taken.iter().copied())),
        7 => resize_field(piece, at, random),
        8 => change_decimal(piece, at, random),
        _ => change_number(piece, at, random),
    }
}

/// A number at which code tends to go wrong: close to a power of two, to the end of its range, or to `old`.
fn edge(old: u64, random: &mut Rng) -> u64 {
    let base = match random.u8(..4) {
        0 => 0,
        1 => old,
        2 => 1 << random.u32(..26),
        _ => 1 << random.u32(..64),
    };
    base.wrapping_add_signed(random.i64(-2..=2))
}

/// Replaces a little-endian number.
fn change_number(piece: &mut [u8], at: usize, random: &mut Rng) {
    let width = *pick(&[1, 2, 4, 8, 8], random);
    // Fixed layouts align their numbers.
    let at = if random.bool() { at - at % width } else { at };
    let Some(field) = piece.get_mut(at..at + width) else { return };

    let mut old = [0; 8];
    old[..width].copy_from_slice(field);
    field.copy_from_slice(&edge(u64::from_le_bytes(old), random).to_le_bytes()[..width]);
}

/// Replaces the next decimal number.
fn change_decimal(piece: &mut Vec<u8>, at: usize, random: &mut Rng) {
    let Some(start) = (at..piece.len()).find(|at| piece[*at].is_ascii_digit()) else { return };
    let digits = piece[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let old = String::from_utf8_lossy(&piece[start..start + digits]).parse().unwrap_or(0);
    piece.splice(start..start + digits, edge(old, random).to_string().into_bytes());
}

/// Looks for the next four bytes that could be the length of a field. Changes the length together with the
/// field.
fn resize_field(piece: &mut Vec<u8>, at: usize, random: &mut Rng) {
    let field_at = |at: usize| {
        let (len, rest) = piece.get(at..)?.split_first_chunk()?;
        let len = u32::from_le_bytes(*len) as usize;
        (1..=rest.len()).contains(&len).then_some((at, len))
    };
    let Some((at, len)) = (at..piece.len()).find_map(field_at) else { return };

    let new_len = (1_u32 << random.u32(..=16)).saturating_add_signed(random.i32(-2..=1));
    let mut field = piece[at + 4..][..len].to_vec();
    field.resize(new_len as usize, b'a');
    piece.splice(at..at + 4 + len, [&new_len.to_le_bytes()[..], &field].concat());
}
