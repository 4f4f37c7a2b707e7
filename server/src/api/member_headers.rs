//! The response headers from which a client learns the members, so that it can fail over to one that it was not
//! configured with.

use crate::machine::State;
use http::{HeaderMap, HeaderValue};

/// In a request, with any value, asks for both headers. In a response, has the members' comma-separated gRPC addresses.
pub const MEMBERS_HEADER: &str = "fairlead-members";
/// The response header with the cluster ID.
pub const CLUSTER_ID_HEADER: &str = "fairlead-cluster-id";

/// Adds both headers, unless the cluster is not initialized yet.
pub(super) fn insert(headers: &mut HeaderMap, state: &State) {
    let addresses: Vec<&str> = state.members().map(|member| member.grpc_address.as_str()).collect();
    if let Ok(cluster_id) = HeaderValue::from_str(&state.settings().cluster_id)
        && let Ok(members) = HeaderValue::from_str(&addresses.join(","))
        && !cluster_id.is_empty()
    {
        headers.insert(CLUSTER_ID_HEADER, cluster_id);
        headers.insert(MEMBERS_HEADER, members);
    }
}
