//! Structure-aware protobuf mutations: they change fields at any depth and keep length prefixes correct.

use super::mutate::{self, Random};

/// The value of a protobuf field. Length-delimited bytes are treated as a nested message if they parse as one.
#[derive(Clone)]
enum Held {
    Number(u64),
    Fixed(Vec<u8>),
    Bytes(Vec<u8>),
    Fields(Vec<(u64, Held)>),
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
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

fn read(mut bytes: &[u8], depth: usize) -> Option<Vec<(u64, Held)>> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let tag = varint(&mut bytes)?;
        let length = match tag & 7 {
            0 => {
                fields.push((tag, Held::Number(varint(&mut bytes)?)));
                continue;
            }
            1 => 8,
            2 => usize::try_from(varint(&mut bytes)?).ok()?,
            5 => 4,
            _ => return None,
        };
        let (held, rest) = bytes.split_at_checked(length)?;
        bytes = rest;
        let inner = if tag & 7 == 2 && depth > 0 && !held.is_empty() { read(held, depth - 1) } else { None };
        fields.push((
            tag,
            match (tag & 7, inner) {
                (2, Some(inner)) => Held::Fields(inner),
                (2, None) => Held::Bytes(held.to_vec()),
                _ => Held::Fixed(held.to_vec()),
            },
        ));
    }
    Some(fields)
}

fn put(out: &mut Vec<u8>, mut number: u64) {
    while number > 127 {
        out.push(number as u8 | 128);
        number >>= 7;
    }
    out.push(number as u8);
}

fn written(fields: &[(u64, Held)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (tag, held) in fields {
        put(&mut out, *tag);
        let bytes = match held {
            Held::Number(number) => {
                put(&mut out, *number);
                continue;
            }
            Held::Fixed(bytes) => {
                out.extend_from_slice(bytes);
                continue;
            }
            Held::Bytes(bytes) => bytes.clone(),
            Held::Fields(fields) => written(fields),
        };
        put(&mut out, bytes.len() as u64);
        out.extend_from_slice(&bytes);
    }
    out
}

/// Applies one mutation to `input`, possibly copying a field from `other`. Returns `None` if either is not a Kubernetes
/// protobuf body.
pub fn mutated(random: &mut Random, input: &[u8], other: &[u8]) -> Option<Vec<u8>> {
    let mut fields = read(input.strip_prefix(b"k8s\0")?, 12)?;
    let other = read(other.strip_prefix(b"k8s\0")?, 12)?;
    change(random, &mut fields, &other);
    Some([b"k8s\0".as_slice(), &written(&fields)].concat())
}

/// Picks a random field at any depth.
fn any<'a>(random: &mut Random, fields: &'a [(u64, Held)]) -> Option<&'a (u64, Held)> {
    let field = fields.get(random.below(fields.len()))?;
    match &field.1 {
        Held::Fields(inner) if !inner.is_empty() && !random.chance(3) => any(random, inner),
        _ => Some(field),
    }
}

fn change(random: &mut Random, fields: &mut Vec<(u64, Held)>, other: &[(u64, Held)]) {
    let at = random.below(fields.len());
    if let Some((_, Held::Fields(inner))) = fields.get_mut(at)
        && !random.chance(3)
    {
        return change(random, inner, other);
    }
    let copied = any(random, other).cloned();
    match (random.below(7), fields.get_mut(at)) {
        (0, Some(_)) => drop(fields.remove(at)),
        (1, Some(field)) => {
            let field = field.clone();
            fields.insert(at, field);
        }
        (2, Some((tag, _))) => *tag = (*tag & 7) | (1 + random.below(45) as u64) << 3,
        (3, Some((_, held))) => {
            if let Some((_, copied)) = copied {
                *held = copied;
            }
        }
        (_, Some((_, Held::Number(number)))) => {
            let edges =
                [0, 1, 127, 128, 65_535, 1 << 31, (1 << 31) - 1, 1 << 32, 1 << 63, u64::MAX, number.wrapping_add(1)];
            *number = edges[random.below(edges.len())];
        }
        (4 | 5, Some((_, Held::Bytes(bytes)))) => {
            *bytes = mutate::bytes(random, (bytes, b"TCP"), &["", "None", "10.0.0.1"])
        }
        _ => fields.extend(copied),
    }
}
