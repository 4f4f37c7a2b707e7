//! What a node adds to its ARP and NDP frames, so that other nodes can tell it from a foreign machine and settle who
//! answers without a server. Pure.
//!
//! A signature is not authenticated, like the frame that carries it.

/// Size of an encoded signature, which is the padding that an ARP frame has anyway.
pub const LENGTH: usize = 18;
const MAGIC: [u8; 3] = *b"FL1";

/// A hash of a node's name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeId(u32);

impl NodeId {
    /// Hashes a name with FNV-1a.
    pub fn new(name: &str) -> Self {
        Self(name.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)))
    }
}

/// Orders the claims to an address. The higher term wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    /// The generation of the assignment that the claim rests on.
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

/// A node's claim to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Signature {
    pub node: NodeId,
    pub term: Term,
    pub fitness: Fitness,
}

impl Signature {
    pub fn encode(self) -> Vec<u8> {
        let Term { generation, takeovers } = self.term;
        let (node, fitness) = (self.node.0.to_be_bytes(), [self.fitness as u8]);
        [&MAGIC[..], &fitness, &node, &generation.to_be_bytes(), &takeovers.to_be_bytes()].concat()
    }

    /// Decodes the signature at the start of `bytes`, if there is one.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (fitness, bytes) = bytes.strip_prefix(&MAGIC)?.split_first()?;
        let (node, bytes) = bytes.split_first_chunk()?;
        let (generation, bytes) = bytes.split_first_chunk()?;
        let takeovers = u16::from_be_bytes(*bytes.first_chunk()?);
        let known = [Fitness::NoGateway, Fitness::Unfit, Fitness::HandingOver];
        Some(Self {
            node: NodeId(u32::from_be_bytes(*node)),
            term: Term { generation: u64::from_be_bytes(*generation), takeovers },
            fitness: known.into_iter().find(|known| *known as u8 == *fitness).unwrap_or_default(),
        })
    }
}
