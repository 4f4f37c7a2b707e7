//! Builds socket filters in classic BPF, so that the kernel drops what a socket does not need. Pure.
//!
//! A filter reads from top to bottom. Each load selects a field, and each test after it either ends the filter with a
//! verdict or goes on. This one delivers ARP replies:
//!
//! ```text
//! Builder::new()
//!     .skip(ethernet::HEADER_BYTES)
//!     .load_u8(arp::OPERATION_OFFSET)
//!     .if_equal(arp::REPLY, Verdict::Deliver)
//!     .otherwise(Verdict::Drop)
//! ```
//!
//! A load beyond the end of a packet drops the packet.

use socket2::SockFilter;

// An opcode is a class, combined with a size and a mode or with an operation (linux/bpf_common.h).
const LOAD: u16 = 0x00;
const LOAD_INDEX: u16 = 0x01;
const ARITHMETIC: u16 = 0x04;
const JUMP: u16 = 0x05;
const RETURN: u16 = 0x06;

// The sizes of a load.
const WORD: u16 = 0x00;
const HALF_WORD: u16 = 0x08;
const BYTE: u16 = 0x10;

// The modes of a load.
const ABSOLUTE: u16 = 0x20;
const INDEXED: u16 = 0x40;
const IPV4_HEADER_LENGTH: u16 = 0xa0;

// Operations.
const AND: u16 = 0x50;
const IF_EQUAL: u16 = 0x10;
const IF_ABOVE: u16 = 0x20;
const IF_AT_LEAST: u16 = 0x30;
const IF_ANY_SET: u16 = 0x40;

/// A finished filter, as `attach_filter` takes it.
pub type Filter = Vec<SockFilter>;

/// What becomes of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Deliver,
    Drop,
}

/// A filter that lacks its last verdict.
#[derive(Default)]
#[must_use]
pub struct Builder {
    instructions: Vec<SockFilter>,
    /// The size of the headers of fixed size that have been skipped.
    skipped: usize,
    /// Whether an IPv4 header has been skipped as well. The index register then holds its size.
    is_indexed: bool,
}

impl Builder {
    pub fn new() -> Self {
        Self::default()
    }

    /// Skips a header of fixed size. The offsets of later loads count from its end.
    pub fn skip(mut self, bytes: usize) -> Self {
        self.skipped += bytes;
        self
    }

    /// Skips an IPv4 header, whose size each packet states. A filter can do this only once.
    pub fn skip_ipv4_header(mut self) -> Self {
        let position = self.position(0);
        self.is_indexed = true;
        self.statement(LOAD_INDEX | BYTE | IPV4_HEADER_LENGTH, position)
    }

    pub fn load_u8(self, offset: usize) -> Self {
        self.load(BYTE, offset)
    }

    /// Loads a field in network byte order.
    pub fn load_u16(self, offset: usize) -> Self {
        self.load(HALF_WORD, offset)
    }

    /// Loads a field in network byte order.
    pub fn load_u32(self, offset: usize) -> Self {
        self.load(WORD, offset)
    }

    /// Clears the bits of the loaded field that are not in `mask`.
    pub fn mask(self, mask: u32) -> Self {
        self.statement(ARITHMETIC | AND, mask)
    }

    /// Ends with `verdict` if the loaded field equals `value`.
    pub fn if_equal(self, value: impl Into<u32>, verdict: Verdict) -> Self {
        self.jump_unless(IF_EQUAL, value.into(), 1).end(verdict)
    }

    /// Ends with `verdict` if the loaded field differs from `value`.
    pub fn unless_equal(self, value: impl Into<u32>, verdict: Verdict) -> Self {
        self.jump_if(IF_EQUAL, value.into(), 1).end(verdict)
    }

    /// Ends with `verdict` if the loaded field has none of `bits` set.
    pub fn unless_any_set(self, bits: impl Into<u32>, verdict: Verdict) -> Self {
        self.jump_if(IF_ANY_SET, bits.into(), 1).end(verdict)
    }

    /// Ends with `verdict` if the loaded field is at least `low` and at most `high`.
    pub fn if_between(self, low: u32, high: u32, verdict: Verdict) -> Self {
        // Both jumps lead to the instruction after the verdict.
        self.jump_unless(IF_AT_LEAST, low, 2).jump_if(IF_ABOVE, high, 1).end(verdict)
    }

    /// Finishes the filter with the verdict for the packets that no test has decided.
    pub fn otherwise(self, verdict: Verdict) -> Filter {
        self.end(verdict).instructions
    }

    fn load(self, size: u16, offset: usize) -> Self {
        let mode = if self.is_indexed { INDEXED } else { ABSOLUTE };
        let position = self.position(offset);
        self.statement(LOAD | size | mode, position)
    }

    fn position(&self, offset: usize) -> u32 {
        u32::try_from(self.skipped + offset).unwrap_or(u32::MAX)
    }

    fn end(self, verdict: Verdict) -> Self {
        // A filter returns the number of bytes to deliver.
        let bytes = match verdict {
            Verdict::Deliver => u32::MAX,
            Verdict::Drop => 0,
        };
        self.statement(RETURN, bytes)
    }

    /// Jumps over the next `count` instructions if the comparison holds.
    fn jump_if(mut self, comparison: u16, operand: u32, count: u8) -> Self {
        self.instructions.push(SockFilter::new(JUMP | comparison, count, 0, operand));
        self
    }

    /// Jumps over the next `count` instructions if the comparison does not hold.
    fn jump_unless(mut self, comparison: u16, operand: u32, count: u8) -> Self {
        self.instructions.push(SockFilter::new(JUMP | comparison, 0, count, operand));
        self
    }

    fn statement(mut self, opcode: u16, operand: u32) -> Self {
        self.instructions.push(SockFilter::new(opcode, 0, 0, operand));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::fixtures::passes;

    #[test]
    fn each_test_ends_the_filter_or_goes_on() {
        let delivered = |test: fn(Builder) -> Builder| {
            let filter = test(Builder::new().load_u8(0)).otherwise(Verdict::Drop);
            (0..6).filter(|value| passes(&filter, &[*value])).collect::<Vec<u8>>()
        };
        assert_eq!(delivered(|filter| filter.if_equal(2_u8, Verdict::Deliver)), [2]);
        assert_eq!(delivered(|filter| filter.unless_equal(2_u8, Verdict::Deliver)), [0, 1, 3, 4, 5]);
        assert_eq!(delivered(|filter| filter.unless_any_set(6_u8, Verdict::Deliver)), [0, 1]);
        assert_eq!(delivered(|filter| filter.if_between(2, 4, Verdict::Deliver)), [2, 3, 4]);
        assert_eq!(delivered(|filter| filter.mask(1).if_equal(1_u8, Verdict::Deliver)), [1, 3, 5]);
    }

    #[test]
    fn offsets_count_from_the_skipped_headers_and_short_packets_are_dropped() {
        let field = Builder::new().skip(3).skip_ipv4_header().load_u16(1);
        let filter = field.unless_equal(0x1234_u16, Verdict::Drop).otherwise(Verdict::Deliver);
        for words in [5, 6, 15] {
            let header = vec![0x40 | words; usize::from(words) * 4];
            let packet = [&[0; 3][..], &header, &[0, 0x12, 0x34]].concat();
            assert!(passes(&filter, &packet));
            assert!(!passes(&filter, &packet[..packet.len() - 1]));
        }
    }
}
