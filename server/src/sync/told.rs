//! What a node is told, as it is sent: what other nodes are told too is encoded once for all of them.

use crate::grpc::framed::Framed;
use bytes::Bytes;
use fairlead_proto::v1::NodeDelta;

/// Tag of a `ServerMessage`'s delta.
const DELTA: u32 = 2;

/// A step of one node's view, in one message or several.
#[derive(Clone, Default)]
pub struct Told(Vec<Part>);

/// One message: an encoding that other nodes get too, and what this one gets beside it. Of a field that both have the second
/// holds, and lists are joined: so an encoding is read (Protocol Buffers, "Last One Wins").
#[derive(Clone, Default)]
struct Part {
    shared: Bytes,
    own: NodeDelta,
}

impl Told {
    /// What nobody else is told.
    #[must_use]
    pub fn own(own: NodeDelta) -> Self {
        Self(vec![Part { own, ..Part::default() }])
    }

    /// Adds messages that others get too.
    #[must_use]
    pub fn and(mut self, shared: &[Bytes], own: &NodeDelta) -> Self {
        self.0.extend(shared.iter().map(|shared| Part { shared: shared.clone(), own: own.clone() }));
        self
    }

    /// Adds something of its own to the last message.
    #[must_use]
    pub fn ending(mut self, add: impl FnOnce(&mut NodeDelta)) -> Self {
        if let Some(last) = self.0.last_mut() {
            add(&mut last.own);
        }
        self
    }

    /// The messages, in their order.
    pub fn framed(&self) -> impl Iterator<Item = Framed> + '_ {
        self.0.iter().map(|part| Framed::of_field((DELTA, &part.shared), &part.own))
    }

    /// The deltas, as the node decodes them.
    #[cfg(test)]
    pub fn deltas(&self) -> Vec<NodeDelta> {
        use fairlead_proto::v1::{ServerMessage, server_message};
        let decoded = self.framed().map(|framed| match framed.message::<ServerMessage>().unwrap().kind {
            Some(server_message::Kind::Delta(delta)) => delta,
            other => panic!("{other:?}"),
        });
        decoded.collect()
    }
}
