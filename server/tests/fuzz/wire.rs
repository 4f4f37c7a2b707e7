//! Structure-aware protobuf mutations: they change fields at any depth and keep length prefixes correct.

use super::mutate::{self, Random};

/// The value of a protobuf field. Length-delimited bytes are treated as a nested message if they parse as one.
#[derive(Clone)]
enum FieldValue {
    Varint(u64),
    Fixed(Vec<u8>),
    Bytes(Vec<u8>),
    Message(Vec<(u64, FieldValue)>),
}

fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

fn decode_fields(mut bytes: &[u8], depth: usize) -> Option<Vec<(u64, FieldValue)>> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let tag = read_varint(&mut bytes)?;
        let length = match tag & 7 {
            0 => {
                fields.push((tag, FieldValue::Varint(read_varint(&mut bytes)?)));
                continue;
            }
            1 => 8,
            2 => usize::try_from(read_varint(&mut bytes)?).ok()?,
            5 => 4,
            _ => return None,
        };
        let (value, rest) = bytes.split_at_checked(length)?;
        bytes = rest;
        let inner = if tag & 7 == 2 && depth > 0 && !value.is_empty() { decode_fields(value, depth - 1) } else { None };
        fields.push((
            tag,
            match (tag & 7, inner) {
                (2, Some(inner)) => FieldValue::Message(inner),
                (2, None) => FieldValue::Bytes(value.to_vec()),
                _ => FieldValue::Fixed(value.to_vec()),
            },
        ));
    }
    Some(fields)
}

fn write_varint(out: &mut Vec<u8>, mut number: u64) {
    while number > 127 {
        out.push(number as u8 | 128);
        number >>= 7;
    }
    out.push(number as u8);
}

fn encode_fields(fields: &[(u64, FieldValue)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (tag, value) in fields {
        write_varint(&mut out, *tag);
        let bytes = match value {
            FieldValue::Varint(number) => {
                write_varint(&mut out, *number);
                continue;
            }
            FieldValue::Fixed(bytes) => {
                out.extend_from_slice(bytes);
                continue;
            }
            FieldValue::Bytes(bytes) => bytes.clone(),
            FieldValue::Message(fields) => encode_fields(fields),
        };
        write_varint(&mut out, bytes.len() as u64);
        out.extend_from_slice(&bytes);
    }
    out
}

/// Applies one mutation to `input`, possibly copying a field from `other`. Returns `None` if either is not a Kubernetes
/// protobuf body.
pub fn mutate_body(random: &mut Random, input: &[u8], other: &[u8]) -> Option<Vec<u8>> {
    let mut fields = decode_fields(input.strip_prefix(b"k8s\0")?, 12)?;
    let other = decode_fields(other.strip_prefix(b"k8s\0")?, 12)?;
    mutate_fields(random, &mut fields, &other);
    Some([b"k8s\0".as_slice(), &encode_fields(&fields)].concat())
}

/// Picks a random field at any depth.
fn random_field<'a>(random: &mut Random, fields: &'a [(u64, FieldValue)]) -> Option<&'a (u64, FieldValue)> {
    let field = fields.get(random.below(fields.len()))?;
    match &field.1 {
        FieldValue::Message(inner) if !inner.is_empty() && !random.chance(3) => random_field(random, inner),
        _ => Some(field),
    }
}

fn mutate_fields(random: &mut Random, fields: &mut Vec<(u64, FieldValue)>, other: &[(u64, FieldValue)]) {
    let index = random.below(fields.len());
    if let Some((_, FieldValue::Message(inner))) = fields.get_mut(index)
        && !random.chance(3)
    {
        return mutate_fields(random, inner, other);
    }
    let copied = random_field(random, other).cloned();
    match (random.below(7), fields.get_mut(index)) {
        (0, Some(_)) => drop(fields.remove(index)),
        (1, Some(field)) => {
            let field = field.clone();
            fields.insert(index, field);
        }
        (2, Some((tag, _))) => *tag = (*tag & 7) | (1 + random.below(45) as u64) << 3,
        (3, Some((_, value))) => {
            if let Some((_, copied)) = copied {
                *value = copied;
            }
        }
        (_, Some((_, FieldValue::Varint(number)))) => {
            let edges =
                [0, 1, 127, 128, 65_535, 1 << 31, (1 << 31) - 1, 1 << 32, 1 << 63, u64::MAX, number.wrapping_add(1)];
            *number = edges[random.below(edges.len())];
        }
        (4 | 5, Some((_, FieldValue::Bytes(bytes)))) => {
            *bytes = mutate::bytes(random, bytes, b"TCP", &["", "None", "10.0.0.1"])
        }
        _ => fields.extend(copied),
    }
}
