//! The Raft snapshot file format: a magic string with the format version, the metadata, every state record (including
//! history, sessions and leases), and a SHA-256 checksum.
//!
//! Files are written and read as streams, so an encoded snapshot is never in memory as a whole.

use crate::machine::Snapshot;
use crate::machine::access::access_key;
use crate::runtime::blocking;
use crate::storage::raft_types::SnapshotMeta;
use crate::storage::writer::{self, Write};
use crate::storage::{codec, keys};
use fairlead_proto::internal::v1::{self as wire, Session, StateRecord, state_record::Kind};
use prost::Message;
use prost::encoding::encode_varint;
use ring::digest::{Context, SHA256};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAGIC: &[u8] = b"FAIRLEAD-SNAPSHOT-1\n";
const CHECKSUM_LEN: u64 = 32;
/// Maximum size of one record: enough for an event with the old and new versions of an object, with headroom.
const MAX_RECORD_BYTES: u64 = 64 * 1024 * 1024;
const BUFFER_BYTES: usize = 256 * 1024;

/// An open snapshot file. Replacing the file on disk does not affect reads through this handle.
///
/// A file that never became the current snapshot is deleted when its last handle is dropped.
#[derive(Clone, Debug)]
pub struct SnapshotFile(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    file: File,
    length: u64,
    /// Path of the file until it becomes the current snapshot. Deleted on drop.
    temp_path: PathBuf,
}

impl Drop for Handle {
    fn drop(&mut self) {
        // The path no longer exists if the file became the current snapshot.
        let _ = blocking::in_place(|| std::fs::remove_file(&self.temp_path));
    }
}

impl SnapshotFile {
    /// Wraps an open file. `temp_path` is deleted on drop, so pass a nonexistent path for a file that must be retained.
    ///
    /// # Errors
    /// Fails if the file's metadata cannot be read.
    pub fn new(file: File, temp_path: PathBuf) -> io::Result<Self> {
        let length = file.metadata()?.len();
        Ok(Self(Arc::new(Handle { file, length, temp_path })))
    }

    /// Returns the file's length in bytes.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.0.length
    }

    /// Updates the cached length after the file has grown.
    ///
    /// # Errors
    /// Fails on an I/O error, or with `InvalidInput` if the handle has been cloned.
    pub fn refresh_length(self) -> io::Result<Self> {
        let mut handle = Arc::try_unwrap(self.0).map_err(|_| io::ErrorKind::InvalidInput)?;
        handle.length = handle.file.metadata()?.len();
        Ok(Self(Arc::new(handle)))
    }

    /// Returns the path that the file has until it becomes the current snapshot.
    #[must_use]
    pub fn temp_path(&self) -> &Path {
        &self.0.temp_path
    }

    /// Reads `max_len` bytes at `offset`, or fewer at the end of the file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn read_chunk(&self, offset: u64, max_len: usize) -> io::Result<Vec<u8>> {
        let remaining = usize::try_from(self.0.length.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut chunk = vec![0; remaining.min(max_len)];
        self.0.file.read_exact_at(&mut chunk, offset)?;
        Ok(chunk)
    }

    /// Returns a reader that starts at the beginning of the file.
    pub fn reader(&self) -> impl Read + use<> {
        self.cursor()
    }

    fn cursor(&self) -> FileCursor {
        FileCursor { file: self.clone(), offset: 0 }
    }

    /// Verifies the checksum and returns the snapshot's metadata.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt or written by a newer version.
    pub fn verify(&self) -> io::Result<SnapshotMeta> {
        let mut reader = ChecksumReader::open(self.cursor(), self.length())?;
        let meta = reader.read_meta()?;
        io::copy(&mut reader, &mut io::sink())?;
        reader.finish()?;
        Ok(meta)
    }

    /// Verifies and decodes the snapshot's metadata and state.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt or written by a newer version.
    pub fn decode(&self) -> io::Result<(SnapshotMeta, Snapshot)> {
        decode(self.cursor(), self.length())
    }
}

/// Verifies and decodes a snapshot of `length` bytes from `source`.
pub(super) fn decode(source: impl Read, length: u64) -> io::Result<(SnapshotMeta, Snapshot)> {
    let mut reader = ChecksumReader::open(source, length)?;
    let meta = reader.read_meta()?;
    let mut read_error = None;
    let records = std::iter::from_fn(|| {
        let next = (reader.remaining > 0).then(|| reader.read_record::<StateRecord>())?;
        next.map_err(|error| read_error = Some(error)).ok()
    });
    let snapshot = Snapshot::from_records(records);
    if let Some(error) = read_error {
        return Err(error);
    }
    // Trust the decoded records only after verifying the checksum.
    io::copy(&mut reader, &mut io::sink())?;
    reader.finish()?;
    Ok((meta, snapshot.map_err(damaged)?))
}

fn damaged(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot can't be read: {reason}"))
}

/// Writes a snapshot of `state` to `file` and syncs it.
///
/// # Errors
/// Fails on an I/O error.
pub fn write(file: File, meta: &SnapshotMeta, state: &Snapshot) -> io::Result<File> {
    let writer = encode(BufWriter::with_capacity(BUFFER_BYTES, file), meta, state)?;
    let file = writer.into_inner().map_err(io::IntoInnerError::into_error)?;
    file.sync_all()?;
    Ok(file)
}

/// Encodes a snapshot of `state` into `writer`.
///
/// # Errors
/// Returns any I/O error from `writer`.
pub fn encode<W: io::Write>(writer: W, meta: &SnapshotMeta, state: &Snapshot) -> io::Result<W> {
    encode_with_header(writer, &codec::encode_snapshot_meta(meta), state)
}

/// Returns the first record of a snapshot of `length` bytes, without verifying the rest.
pub(super) fn read_header(source: impl Read, length: u64) -> io::Result<wire::SnapshotMeta> {
    ChecksumReader::open(source, length)?.read_record()
}

pub(super) fn encode_with_header<W: io::Write>(
    mut writer: W,
    header: &wire::SnapshotMeta,
    state: &Snapshot,
) -> io::Result<W> {
    let mut hasher = Context::new(&SHA256);
    let mut put = |bytes: &[u8]| {
        hasher.update(bytes);
        writer.write_all(bytes)
    };
    put(MAGIC)?;
    put(&header.encode_length_delimited_to_vec())?;
    let mut length = Vec::new();
    for record in state.encoded_records() {
        length.clear();
        encode_varint(record.len() as u64, &mut length);
        put(&length)?;
        put(&record)?;
    }
    let checksum = hasher.finish();
    writer.write_all(checksum.as_ref())?;
    writer.flush()?;
    Ok(writer)
}

/// A reader with its own offset, so that several can read one file concurrently.
struct FileCursor {
    file: SnapshotFile,
    offset: u64,
}

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.0.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

/// Reads and hashes a snapshot file up to its trailing checksum.
struct ChecksumReader<R> {
    inner: BufReader<R>,
    hasher: Context,
    /// Number of unread bytes before the checksum.
    remaining: u64,
}

impl<R: Read> ChecksumReader<R> {
    fn open(source: R, length: u64) -> io::Result<Self> {
        let Some(body_len) = length.checked_sub(CHECKSUM_LEN).filter(|body_len| *body_len >= MAGIC.len() as u64) else {
            return Err(damaged("the file is too short"));
        };
        let mut reader = Self {
            inner: BufReader::with_capacity(BUFFER_BYTES, source),
            hasher: Context::new(&SHA256),
            remaining: body_len,
        };
        let mut magic = [0; MAGIC.len()];
        reader.read_exact(&mut magic)?;
        if magic != MAGIC {
            return Err(damaged("the file is not a snapshot, or was written by a newer version"));
        }
        Ok(reader)
    }

    fn read_meta(&mut self) -> io::Result<SnapshotMeta> {
        let meta: wire::SnapshotMeta = self.read_record()?;
        codec::decode_snapshot_meta(&meta).map_err(damaged)
    }

    /// Reads the next length-delimited message.
    fn read_record<T: Message + Default>(&mut self) -> io::Result<T> {
        let mut length = 0_u64;
        for shift in (0..35).step_by(7) {
            let mut byte = [0];
            self.read_exact(&mut byte)?;
            length |= u64::from(byte[0] & 0x7f) << shift;
            if byte[0] < 0x80 {
                break;
            }
        }
        if length > self.remaining.min(MAX_RECORD_BYTES) {
            return Err(damaged("a record has an invalid length"));
        }
        let mut bytes = vec![0; usize::try_from(length).map_err(damaged)?];
        self.read_exact(&mut bytes)?;
        T::decode(bytes.as_slice()).map_err(damaged)
    }

    fn finish(mut self) -> io::Result<()> {
        let mut checksum = [0; CHECKSUM_LEN as usize];
        self.inner.read_exact(&mut checksum)?;
        if self.remaining == 0 && self.hasher.finish().as_ref() == checksum {
            return Ok(());
        }
        Err(damaged("the checksum does not match"))
    }
}

impl<R: Read> Read for ChecksumReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max_len = usize::try_from(self.remaining).unwrap_or(usize::MAX).min(buffer.len());
        let count = self.inner.read(&mut buffer[..max_len])?;
        self.hasher.update(&buffer[..count]);
        self.remaining -= count as u64;
        Ok(count)
    }
}

/// Converts the state's records into database writes for `generation`, in batches of about `batch_bytes`.
pub fn write_batches(generation: u64, state: &Snapshot, batch_bytes: usize) -> impl Iterator<Item = Vec<Write>> + '_ {
    let mut writes =
        state.records().filter_map(|record| record.kind).flat_map(move |kind| record_writes(generation, kind));
    std::iter::from_fn(move || {
        let mut batch = Vec::new();
        let mut size = 0;
        while size < batch_bytes
            && let Some(next) = writes.next()
        {
            size += writer::total_bytes(std::slice::from_ref(&next));
            batch.push(next);
        }
        (!batch.is_empty()).then_some(batch)
    })
}

fn record_writes(generation: u64, kind: Kind) -> Vec<Write> {
    let put = |key: Vec<u8>, value: Vec<u8>| (keys::STATE, key, Some(value));
    let key = |tag, rest: &[u8]| keys::state(generation, tag, rest);
    match kind {
        Kind::Meta(meta) => vec![put(key(keys::tag::META, &[]), meta.encode_to_vec())],
        Kind::Object(object) => super::objects::writes_for(generation, &object),
        Kind::Event(event) => {
            let key = keys::events(generation, event.revision);
            vec![put(key, event.encode_to_vec())]
        }
        Kind::Lease(lease) => {
            let key = key(keys::tag::LEASE, lease.node.as_bytes());
            vec![put(key, lease.encode_to_vec())]
        }
        Kind::Access(record) => match access_key(&record) {
            Some(name) => vec![put(key(keys::tag::ACCESS, name.as_bytes()), record.encode_to_vec())],
            None => Vec::new(),
        },
        Kind::Session(mut session) => {
            let session_writes = std::mem::take(&mut session.writes);
            let header = put(key(keys::tag::SESSION, session.client.as_bytes()), session.encode_to_vec());
            let single_write = |write: wire::SessionWrite| {
                let key = keys::session_write(generation, &session.client, write.sequence);
                let client = session.client.clone();
                let record = Session { client, writes: vec![write], ..Session::default() };
                put(key, record.encode_to_vec())
            };
            std::iter::once(header).chain(session_writes.into_iter().map(single_write)).collect()
        }
    }
}
