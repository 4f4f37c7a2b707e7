//! What a node adds to its ARP and NDP frames, so that other nodes can tell it from a foreign machine and settle who
//! answers without a server. Pure.
//!
//! A signature is not authenticated, like the frame that carries it. Nodes of different versions read each other's
//! signatures, so the encoding and the hash of names must not change.

use crate::packet::neighbor::EXTENSION_BYTES;
use crate::packet::reader::Reader;

/// Tells a signature from the padding of a foreign machine's frame.
const MAGIC: [u8; 3] = *b"FL1";
/// Stands in the place of [`Fitness::Fit`] if the holder's clients fail. Earlier releases read it as that.
const FIT_WITH_FAILING_CLIENTS: u8 = 4;

// The parameters of the 32-bit FNV hash.
const FNV_OFFSET_BASIS: u32 = 0x811c_9dc5;
const FNV_PRIME: u32 = 0x0100_0193;

/// A hash of a node's name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeId(u32);

impl NodeId {
    /// Hashes a name with FNV-1a.
    pub fn new(name: &str) -> Self {
        let mut hash = FNV_OFFSET_BASIS;
        for byte in name.bytes() {
            hash ^= u32::from(byte);
            hash = hash.wrapping_mul(FNV_PRIME);
        }
        Self(hash)
    }
}

/// Orders the claims to an address. The higher term wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    /// The generation of the assignment that the claim rests on. It is compared first.
    pub generation: u64,
    /// The number of takeovers since then.
    pub takeovers: u16,
}

impl Term {
    /// Returns the term of a node that takes over from the holder of this one.
    pub fn next(self) -> Self {
        Self { takeovers: self.takeovers.saturating_add(1), ..self }
    }
}

/// How well a node can serve an address, by its own judgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fitness {
    /// It knows of no problem.
    #[default]
    Fit,
    /// Its gateway does not respond. That may be the gateway's fault.
    NoGateway,
    /// Its firewall blocks the traffic, or its own endpoints are failing.
    Unfit,
    /// It answers only until the new owner does.
    HandingOver,
}

impl Fitness {
    fn encode(self) -> u8 {
        match self {
            Self::Fit => 0,
            Self::NoGateway => 1,
            Self::Unfit => 2,
            Self::HandingOver => 3,
        }
    }

    /// A value that this version does not know counts as [`Self::Fit`].
    fn decode(value: u8) -> Self {
        match value {
            1 => Self::NoGateway,
            2 => Self::Unfit,
            3 => Self::HandingOver,
            _ => Self::Fit,
        }
    }
}

/// A node's claim to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Signature {
    pub node: NodeId,
    pub term: Term,
    pub fitness: Fitness,
    /// Whether clients keep getting no answer through this node, although it is fit. That asks its successors for a
    /// test, and is by itself no reason to take over: the endpoints may be overloaded.
    pub has_failing_clients: bool,
}

impl Signature {
    /// Returns the encoding, which fills a frame's room for an extension exactly.
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(EXTENSION_BYTES);
        bytes.extend(MAGIC);
        if self.fitness == Fitness::Fit && self.has_failing_clients {
            bytes.push(FIT_WITH_FAILING_CLIENTS);
        } else {
            bytes.push(self.fitness.encode());
        }
        bytes.extend(self.node.0.to_be_bytes());
        bytes.extend(self.term.generation.to_be_bytes());
        bytes.extend(self.term.takeovers.to_be_bytes());
        bytes
    }

    /// Decodes the signature at the start of `bytes`, if there is one.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        if reader.array()? != MAGIC {
            return None;
        }
        let state = reader.u8()?;
        let fitness = Fitness::decode(state);
        let has_failing_clients = state == FIT_WITH_FAILING_CLIENTS;
        let node = NodeId(reader.u32()?);
        let generation = reader.u64()?;
        let takeovers = reader.u16()?;
        Some(Self { node, term: Term { generation, takeovers }, fitness, has_failing_clients })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_that_of_released_versions() {
        let all = [Fitness::Fit, Fitness::NoGateway, Fitness::Unfit, Fitness::HandingOver];
        for (value, fitness) in (0..).zip(all) {
            let signature = Signature {
                node: NodeId::new("a"),
                term: Term { generation: 7, takeovers: 2 },
                fitness,
                has_failing_clients: false,
            };
            let bytes: [u8; EXTENSION_BYTES] =
                [b'F', b'L', b'1', value, 0xe4, 0x0c, 0x29, 0x2c, 0, 0, 0, 0, 0, 0, 0, 7, 0, 2];
            assert_eq!(signature.encode(), bytes);
            assert_eq!(Signature::decode(&bytes), Some(signature));
            assert_eq!(Signature::decode(&bytes[..EXTENSION_BYTES - 1]), None);
        }
    }

    #[test]
    fn failing_clients_leave_a_holder_fit() {
        let signature = Signature::decode(b"FL1\x04node\0\0\0\0\0\0\0\x07\0\0").unwrap();
        assert_eq!((signature.fitness, signature.has_failing_clients), (Fitness::Fit, true));
        assert_eq!(signature.encode()[3], 4);
    }
}
