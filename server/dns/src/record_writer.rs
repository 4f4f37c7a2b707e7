//! Encodes records of any type, such as an upstream's, within a size limit. Pure.
//!
//! hickory encodes the names and the data. It compresses only the first 120 names of a message, so the owner that the
//! records of a set share is written as a pointer here. An answer then fits wherever the upstream's own did.

use hickory_proto::ProtoError;
use hickory_proto::op::Query;
use hickory_proto::rr::{Name, Record};
use hickory_proto::serialize::binary::{BinEncodable as _, BinEncoder};

const POINTER: u16 = 0xC000;

pub(crate) struct RecordWriter<'a> {
    encoder: BinEncoder<'a>,
    limit: usize,
    /// The last owner, with a pointer to it.
    owner: Option<(&'a Name, u16)>,
}

impl<'a> RecordWriter<'a> {
    /// Creates a writer that appends to `bytes` until they have `limit` bytes.
    pub fn new(bytes: &'a mut Vec<u8>, limit: usize) -> Self {
        let offset = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        Self { encoder: BinEncoder::with_offset(bytes, offset), limit, owner: None }
    }

    pub fn question(&mut self, question: &'a Query) -> Result<(), ProtoError> {
        self.owner(question.name())?;
        question.query_type().emit(&mut self.encoder)?;
        question.query_class().emit(&mut self.encoder)
    }

    /// Writes as many of `records` as fit, and returns their number. After the first that does not, nothing fits.
    pub fn records(&mut self, records: &'a [Record]) -> u16 {
        let mut count = 0;
        for record in records {
            let start = self.encoder.offset();
            if self.record(record).is_err() || self.encoder.offset() > self.limit {
                self.encoder.set_offset(start);
                self.encoder.trim();
                self.limit = 0;
                break;
            }
            count += 1;
        }
        count
    }

    fn record(&mut self, record: &'a Record) -> Result<(), ProtoError> {
        self.owner(&record.name)?;
        let encoder = &mut self.encoder;
        record.record_type().emit(encoder)?;
        record.dns_class.emit(encoder)?;
        encoder.emit_u32(record.ttl)?;
        let place = encoder.place::<u16>()?;
        record.data.emit(encoder)?;
        let length = u16::try_from(encoder.len_since_place(&place)).unwrap_or(u16::MAX);
        place.replace(encoder, length)
    }

    fn owner(&mut self, name: &'a Name) -> Result<(), ProtoError> {
        if let Some((_, pointer)) = self.owner.filter(|(owner, _)| owner.iter().eq(name.iter())) {
            return self.encoder.emit_u16(pointer);
        }
        let start = self.encoder.offset();
        name.emit(&mut self.encoder)?;
        let pointer = match *self.encoder.slice_of(start, self.encoder.offset()) {
            [_root] => None,
            [high, low] => Some(u16::from_be_bytes([high, low])),
            _ => u16::try_from(start).ok().filter(|start| start & POINTER == 0).map(|start| POINTER | start),
        };
        self.owner = pointer.map(|pointer| (name, pointer));
        Ok(())
    }
}
