//! A node's delta in the form in which it is sent. The data that nodes share is encoded only once for all of them.

use crate::transport::grpc::framed::Framed;
use bytes::Bytes;
use fairlead_proto::v1::NodeDelta;

/// The field number of `delta` in `ServerMessage`.
const DELTA_TAG: u32 = 2;

/// An update to one node's view, as one or more messages.
#[derive(Clone, Default)]
pub struct EncodedDelta(Vec<Part>);

/// One message, made of pre-encoded shared fields followed by this node's own fields.
///
/// When it is decoded, `own` overrides scalar fields and extends repeated ones (Protocol Buffers, "Last One Wins").
#[derive(Clone, Default)]
struct Part {
    shared: Bytes,
    own: NodeDelta,
}

impl EncodedDelta {
    /// Creates a single-message delta with no shared data.
    #[must_use]
    pub fn unshared(own: NodeDelta) -> Self {
        Self(vec![Part { own, ..Part::default() }])
    }

    /// Appends one message for each pre-encoded part in `shared`, each combined with the fields of `own`.
    #[must_use]
    pub fn with_shared_parts(mut self, shared: &[Bytes], own: &NodeDelta) -> Self {
        self.0.extend(shared.iter().map(|shared| Part { shared: shared.clone(), own: own.clone() }));
        self
    }

    /// Makes the delta apply to a view at `revision`, which must have the same content as at the delta's own start.
    #[must_use]
    pub fn starting_at(mut self, revision: u64) -> Self {
        self.0.iter_mut().for_each(|part| part.own.from = Some(revision));
        self
    }

    /// Modifies the node's own fields in the last message.
    #[must_use]
    pub fn modify_last(mut self, modify: impl FnOnce(&mut NodeDelta)) -> Self {
        if let Some(last) = self.0.last_mut() {
            modify(&mut last.own);
        }
        self
    }

    /// Returns the framed messages in order.
    pub fn framed(&self) -> impl Iterator<Item = Framed> + '_ {
        self.0.iter().map(|part| Framed::nested_in_field(DELTA_TAG, &part.shared, &part.own))
    }

    /// Decodes the messages as the node would.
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
