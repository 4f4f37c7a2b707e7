//! The header of TCP (RFC 9293). Pure.

use super::reader::Reader;
use super::{checksum, ip};
use std::net::IpAddr;

// Flags.
pub const SYN: u8 = 0x02;
pub const RST: u8 = 0x04;
pub const ACK: u8 = 0x10;

/// The size of a header without options.
pub const HEADER_BYTES: usize = 20;
pub const ACKNOWLEDGED_OFFSET: usize = 8;
pub const FLAGS_OFFSET: usize = 13;

const CHECKSUM_OFFSET: usize = 16;
/// The header states its size in 32-bit words. It has this many without options.
const HEADER_WORDS: u8 = 5;
/// The kind and the length with which the option for the maximum segment size begins.
const MSS_OPTION: [u8; 2] = [2, 4];
/// The window that a SYN from Linux usually has.
pub const USUAL_WINDOW: u16 = 64_240;

/// The fields of a header that the agent uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub source_port: u16,
    pub destination_port: u16,
    pub sequence: u32,
    pub acknowledged: u32,
    pub flags: u8,
    pub window: u16,
    /// It is parsed only from the first option, which is where TCP implementations put it.
    pub max_segment_size: Option<u16>,
}

impl Header {
    /// Parses the start of a segment, without verifying its checksum.
    pub fn parse(segment: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(segment);
        let source_port = reader.u16()?;
        let destination_port = reader.u16()?;
        let sequence = reader.u32()?;
        let acknowledged = reader.u32()?;
        let header_words = reader.u8()? >> 4;
        let flags = reader.u8()?;
        let window = reader.u16()?;
        let _checksum = reader.u16()?;
        let _urgent_pointer = reader.u16()?;

        let has_options = header_words > HEADER_WORDS;
        let mut max_segment_size = None;
        if has_options && reader.array() == Some(MSS_OPTION) {
            max_segment_size = reader.u16();
        }
        Some(Self { source_port, destination_port, sequence, acknowledged, flags, window, max_segment_size })
    }

    /// Returns a segment without data. Its checksum covers the addresses.
    pub fn encode(self, source: IpAddr, destination: IpAddr) -> Vec<u8> {
        let header_words = if self.max_segment_size.is_some() { HEADER_WORDS + 1 } else { HEADER_WORDS };
        let mut segment = Vec::new();
        segment.extend(self.source_port.to_be_bytes());
        segment.extend(self.destination_port.to_be_bytes());
        segment.extend(self.sequence.to_be_bytes());
        segment.extend(self.acknowledged.to_be_bytes());
        segment.push(header_words << 4);
        segment.push(self.flags);
        segment.extend(self.window.to_be_bytes());
        // The checksum and the urgent pointer.
        segment.extend([0; 4]);
        if let Some(size) = self.max_segment_size {
            segment.extend(MSS_OPTION);
            segment.extend(size.to_be_bytes());
        }
        set_checksum(&mut segment, source, destination);
        segment
    }
}

/// Replaces the checksum of an encoded segment.
pub fn set_checksum(segment: &mut [u8], source: IpAddr, destination: IpAddr) {
    checksum::store(segment, CHECKSUM_OFFSET, 0);
    let sum = checksum::with_pseudo_header(source, destination, ip::TCP, segment);
    checksum::store(segment, CHECKSUM_OFFSET, sum);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn header_is_parsed_as_encoded(
            address: IpAddr, ports: [u16; 2], sequence: u32, acknowledged: u32, flags: u8, max_segment_size: Option<u16>,
        ) {
            let [source_port, destination_port] = ports;
            let header = Header { source_port, destination_port, sequence, acknowledged, flags, window: ports[0], max_segment_size };
            let segment = header.encode(address, address);
            prop_assert_eq!(Header::parse(&segment), Some(header));
            prop_assert_eq!(checksum::with_pseudo_header(address, address, ip::TCP, &segment), 0);
        }

        #[test]
        fn any_whole_header_is_parsed(bytes: Vec<u8>) {
            prop_assert_eq!(Header::parse(&bytes).is_some(), bytes.len() >= HEADER_BYTES);
        }
    }
}
