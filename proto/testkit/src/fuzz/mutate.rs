//! A seeded random number generator and byte-level mutations.

use super::driver::MAX_INPUT_BYTES;

/// A deterministic random number generator (SplitMix64).
pub struct Random(u64);

impl Random {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: usize) -> usize {
        (self.next_u64() % end.max(1) as u64) as usize
    }

    /// Returns true with a probability of one in `one_in`.
    pub fn chance(&mut self, one_in: usize) -> bool {
        self.below(one_in) == 0
    }

    /// Returns a random subrange of `0..length`, usually a short one.
    fn subrange(&mut self, length: usize) -> std::ops::Range<usize> {
        let from = self.below(length + 1);
        let max_len = if self.chance(4) { length - from } else { (length - from).min(16) };
        from..from + self.below(max_len + 1)
    }
}

/// Boundary values that commonly trigger bugs.
pub const NUMBERS: [&str; 16] = [
    "0",
    "-1",
    "1",
    "01",
    "127",
    "128",
    "255",
    "256",
    "32767",
    "65535",
    "65536",
    "2147483648",
    "4294967296",
    "9223372036854775807",
    "18446744073709551616",
    "1e309",
];

/// Applies one random mutation to `input`: changes a bit, byte or range, or inserts a part of `other`, a dictionary
/// token or a boundary number.
pub fn bytes(random: &mut Random, input: &[u8], other: &[u8], dictionary: &[&str]) -> Vec<u8> {
    let mut out = input.to_vec();
    let offset = random.below(out.len() + 1);
    match random.below(11) {
        0 if offset < out.len() => out[offset] ^= 1 << random.below(8),
        1 if offset < out.len() => out[offset] = random.next_u64() as u8,
        2 => out.insert(offset, random.next_u64() as u8),
        3 => drop(out.drain(random.subrange(input.len()))),
        4 => {
            let chunk = input[random.subrange(input.len())].to_vec();
            let times = if random.chance(8) { 1 + random.below(200) } else { 1 };
            out.splice(offset..offset, chunk.repeat(times).into_iter().take(MAX_INPUT_BYTES));
        }
        5 => drop(out.splice(random.subrange(input.len()), other[random.subrange(other.len())].to_vec())),
        6 => out.truncate(offset),
        7 => {
            let is_digit = |byte: &u8| byte.is_ascii_digit();
            let first = out[offset..].iter().position(is_digit).map_or(offset, |found| offset + found);
            let end = out[first..].iter().position(|byte| !is_digit(byte)).map_or(out.len(), |found| first + found);
            out.splice(first..end, NUMBERS[random.below(NUMBERS.len())].bytes());
        }
        8 => {
            out.truncate(offset);
            out.extend_from_slice(&other[random.below(other.len() + 1)..]);
        }
        _ => {
            let token = dictionary.get(random.below(dictionary.len())).copied().unwrap_or_default();
            let until = if random.chance(2) { offset } else { random.subrange(input.len()).end.max(offset) };
            out.splice(offset..until, token.bytes());
        }
    }
    out.truncate(MAX_INPUT_BYTES);
    out
}
