//! The Internet checksum (RFC 1071). Pure.
//!
//! To fill a checksum field, compute the checksum while the field is 0. Over bytes whose field is right, it is 0.

use std::net::IpAddr;

/// Returns the checksum of `bytes` alone, as the IPv4 header and ICMP have it.
pub fn of(bytes: &[u8]) -> u16 {
    finish(sum_words(bytes))
}

/// Returns the checksum of an IP packet's `payload` and its pseudo-header, as TCP and ICMPv6 have it.
pub fn with_pseudo_header(source: IpAddr, destination: IpAddr, protocol: u8, payload: &[u8]) -> u16 {
    // The pseudo-headers of IPv4 and IPv6 differ in order and padding, neither of which changes a sum.
    let pseudo_header = sum_address(source) + sum_address(destination) + u64::from(protocol) + payload.len() as u64;
    finish(pseudo_header + sum_words(payload))
}

/// Writes a checksum into its field, which is at `offset`.
pub fn store(bytes: &mut [u8], offset: usize, checksum: u16) {
    bytes[offset..offset + 2].copy_from_slice(&checksum.to_be_bytes());
}

fn sum_address(address: IpAddr) -> u64 {
    match address {
        IpAddr::V4(address) => sum_words(&address.octets()),
        IpAddr::V6(address) => sum_words(&address.octets()),
    }
}

fn sum_words(bytes: &[u8]) -> u64 {
    let mut sum = 0;
    for word in bytes.chunks(2) {
        // An odd last byte is padded with a zero.
        let low = word.get(1).copied().unwrap_or(0);
        sum += u64::from(u16::from_be_bytes([word[0], low]));
    }
    sum
}

/// Adds the carries back in until the sum fits 16 bits, and returns its complement.
fn finish(mut sum: u64) -> u16 {
    loop {
        if let Ok(folded) = u16::try_from(sum) {
            return !folded;
        }
        sum = (sum >> 16) + (sum & 0xffff);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::ip;
    use proptest::prelude::*;

    #[test]
    fn checksum_matches_the_example_of_rfc_1071() {
        assert_eq!(of(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), !0xddf2_u16);
    }

    proptest! {
        #[test]
        fn stored_checksum_verifies(data: Vec<u8>) {
            let mut bytes = [&[0, 0][..], &data].concat();
            let checksum = of(&bytes);
            store(&mut bytes, 0, checksum);
            prop_assert_eq!(of(&bytes), 0);
        }

        #[test]
        fn pseudo_headers_are_those_of_the_rfcs(v4: [[u8; 4]; 2], v6: [[u8; 16]; 2], payload: Vec<u8>) {
            let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
            let covered = [v4.as_flattened(), &[0, ip::TCP], &length, &payload].concat();
            prop_assert_eq!(with_pseudo_header(v4[0].into(), v4[1].into(), ip::TCP, &payload), of(&covered));
            let covered = [v6.as_flattened(), &[0, 0], &length, &[0, 0, 0, ip::TCP], &payload].concat();
            prop_assert_eq!(with_pseudo_header(v6[0].into(), v6[1].into(), ip::TCP, &payload), of(&covered));
        }
    }
}
