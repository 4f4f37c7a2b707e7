//! A reader for the protobuf wire format.
//!
//! It never reads past the end of its input, and its work is linear in the input size. Groups (wire types 3 and 4) are
//! rejected because Kubernetes does not use them.

/// The value of a field, as encoded on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Read<'a> {
    /// A varint.
    Number(u64),
    /// A length-delimited value.
    Bytes(&'a [u8]),
    /// A 32-bit or 64-bit value. No supported message has such a field, so the content is discarded.
    Fixed,
}

/// Reads the fields of one message in order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wire<'a> {
    rest: &'a [u8],
}

const CUT: &str = "unexpected end of input";

impl<'a> Wire<'a> {
    pub(super) fn new(rest: &'a [u8]) -> Self {
        Self { rest }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads the next field's number and value. Returns `None` at the end of the input.
    pub(super) fn next(&mut self) -> Result<Option<(u32, Read<'a>)>, String> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let tag = self.varint()?;
        let number = u32::try_from(tag >> 3).ok().filter(|number| *number != 0);
        let number = number.ok_or_else(|| format!("illegal tag {tag}"))?;
        let read = match tag & 7 {
            0 => Read::Number(self.varint()?),
            1 => self.take(8).map(|_| Read::Fixed)?,
            2 => {
                let length = usize::try_from(self.varint()?).map_err(|_| CUT.to_owned())?;
                Read::Bytes(self.take(length)?)
            }
            5 => self.take(4).map(|_| Read::Fixed)?,
            other => return Err(format!("illegal wire type {other}")),
        };
        Ok(Some((number, read)))
    }

    /// Reads a varint: seven bits per byte, least significant first.
    pub(super) fn varint(&mut self) -> Result<u64, String> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = self.rest.split_first().ok_or(CUT)?;
            self.rest = rest;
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

    fn take(&mut self, length: usize) -> Result<&'a [u8], String> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or(CUT)?;
        self.rest = rest;
        Ok(taken)
    }
}
