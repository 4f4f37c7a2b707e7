//! A reader for the protobuf wire format.
//!
//! It never reads past the end of its input, and its work is linear in the input size. Groups (wire types 3 and 4) are
//! rejected because Kubernetes does not use them.

/// The value of a field, as encoded on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WireValue<'a> {
    /// A varint.
    Varint(u64),
    /// A length-delimited value.
    Bytes(&'a [u8]),
    /// A 32-bit or 64-bit value. No supported message has such a field, so the content is discarded.
    Fixed,
}

/// Reads the fields of one message in order.
#[derive(Clone, Copy, Debug)]
pub(super) struct WireReader<'a> {
    remaining: &'a [u8],
}

const TRUNCATED: &str = "unexpected end of input";

impl<'a> WireReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { remaining: bytes }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Reads the next field's number and value. Returns `None` at the end of the input.
    pub(super) fn next_field(&mut self) -> Result<Option<(u32, WireValue<'a>)>, String> {
        if self.remaining.is_empty() {
            return Ok(None);
        }
        let tag = self.read_varint()?;
        let number = u32::try_from(tag >> 3).ok().filter(|number| *number != 0);
        let number = number.ok_or_else(|| format!("illegal tag {tag}"))?;
        let value = match tag & 7 {
            0 => WireValue::Varint(self.read_varint()?),
            1 => self.read_bytes(8).map(|_| WireValue::Fixed)?,
            2 => {
                let length = usize::try_from(self.read_varint()?).map_err(|_| TRUNCATED.to_owned())?;
                WireValue::Bytes(self.read_bytes(length)?)
            }
            5 => self.read_bytes(4).map(|_| WireValue::Fixed)?,
            other => return Err(format!("illegal wire type {other}")),
        };
        Ok(Some((number, value)))
    }

    /// Reads a varint: seven bits per byte, least significant first.
    pub(super) fn read_varint(&mut self) -> Result<u64, String> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let (byte, remaining) = self.remaining.split_first().ok_or(TRUNCATED)?;
            self.remaining = remaining;
            if shift == 63 && *byte > 1 {
                break;
            }
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err("varint overflows 64 bits".to_owned())
    }

    fn read_bytes(&mut self, length: usize) -> Result<&'a [u8], String> {
        let (bytes, remaining) = self.remaining.split_at_checked(length).ok_or(TRUNCATED)?;
        self.remaining = remaining;
        Ok(bytes)
    }
}
