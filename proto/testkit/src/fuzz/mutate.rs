//! A seeded random number generator and byte-level mutations.

use super::driver::LONGEST;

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
    fn part(&mut self, length: usize) -> std::ops::Range<usize> {
        let from = self.below(length + 1);
        let most = if self.chance(4) { length - from } else { (length - from).min(16) };
        from..from + self.below(most + 1)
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
pub fn bytes(random: &mut Random, (input, other): (&[u8], &[u8]), words: &[&str]) -> Vec<u8> {
    let mut out = input.to_vec();
    let at = random.below(out.len() + 1);
    match random.below(11) {
        0 if at < out.len() => out[at] ^= 1 << random.below(8),
        1 if at < out.len() => out[at] = random.next_u64() as u8,
        2 => out.insert(at, random.next_u64() as u8),
        3 => drop(out.drain(random.part(input.len()))),
        4 => {
            let part = input[random.part(input.len())].to_vec();
            let times = if random.chance(8) { 1 + random.below(200) } else { 1 };
            out.splice(at..at, part.repeat(times).into_iter().take(LONGEST));
        }
        5 => drop(out.splice(random.part(input.len()), other[random.part(other.len())].to_vec())),
        6 => out.truncate(at),
        7 => {
            let digits = |byte: &u8| byte.is_ascii_digit();
            let first = out[at..].iter().position(digits).map_or(at, |found| at + found);
            let end = out[first..].iter().position(|byte| !digits(byte)).map_or(out.len(), |found| first + found);
            out.splice(first..end, NUMBERS[random.below(NUMBERS.len())].bytes());
        }
        8 => {
            out.truncate(at);
            out.extend_from_slice(&other[random.below(other.len() + 1)..]);
        }
        _ => {
            let word = words.get(random.below(words.len())).copied().unwrap_or_default();
            let until = if random.chance(2) { at } else { random.part(input.len()).end.max(at) };
            out.splice(at..until, word.bytes());
        }
    }
    out.truncate(LONGEST);
    out
}
