//! The format of the agent's state files: records that each have a length and a checksum.

use sha2::{Digest as _, Sha256};
use std::io;
use std::path::Path;

pub const CHECKSUM_BYTES: usize = 8;
/// Files larger than this cannot be valid state and are not read.
const MAX_FILE_BYTES: u64 = 1 << 30;

/// Reads a state file, or returns `None` if it does not exist.
pub fn read_optional(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.len() > MAX_FILE_BYTES => {
            Err(io::Error::other(format!("{} is too large", path.display())))
        }
        Ok(_) => std::fs::read(path).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Appends a record.
pub fn push_record(bytes: &mut Vec<u8>, payload: &[u8]) {
    // A payload is at most one view, far below 4 GiB. A larger one would fail to load and be fetched from a server.
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(&checksum(payload));
    bytes.extend_from_slice(payload);
}

/// Takes the next record, or returns `None` if it is incomplete or damaged.
pub fn take_record<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, tail) = rest.split_first_chunk::<4>()?;
    let (sum, tail) = tail.split_first_chunk::<CHECKSUM_BYTES>()?;
    let (payload, tail) = tail.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    (*sum == checksum(payload)).then(|| {
        *rest = tail;
        payload
    })
}

fn checksum(payload: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut sum = [0; CHECKSUM_BYTES];
    sum.copy_from_slice(&Sha256::digest(payload)[..CHECKSUM_BYTES]);
    sum
}
