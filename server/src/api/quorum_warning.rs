//! Warns about a Service whose failover needs a quorum that the cluster cannot keep. Performs no IO.

use crate::machine::State;
use fairlead_proto::model::annotations::ACTIVE_ENDPOINTS;
use fairlead_proto::v1::Object;

/// The fewest servers that keep their quorum when one of them fails.
const MIN_SERVERS: usize = 3;

/// Returns a warning if `written` is a Service with a single active endpoint, and no server may fail.
pub(super) fn warning(state: &State, written: &Object) -> Option<String> {
    let choice = written.as_service()?.metadata.as_ref()?.annotations.get(ACTIVE_ENDPOINTS)?;
    let servers = state.members().count();
    if choice != "one" || servers >= MIN_SERVERS {
        return None;
    }
    Some(format!(
        "{ACTIVE_ENDPOINTS}: \"one\" fails over only while the servers have a quorum, and this cluster has {servers} of the \
         {MIN_SERVERS} servers that it needs to survive the loss of one; add servers, or use \"tier\" with backup endpoints"
    ))
}
