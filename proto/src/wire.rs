//! Low-level Protocol Buffers encoding, for assembling messages from parts that are already encoded.

use prost::encoding::{WireType, encode_key, encode_varint};

/// Writes the tag and length of a length-delimited field. The caller must append the field's `length` bytes.
pub fn begin_field(tag: u32, length: usize, buffer: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, buffer);
    encode_varint(length as u64, buffer);
}
