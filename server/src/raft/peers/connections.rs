//! The two connections to another member. Entries, snapshots and forwarded writes have one of their own, so that
//! heartbeats, votes and reads never queue behind them.

use crate::pki::authority::peer_name;
use crate::raft::Timing;
use crate::raft::peers::data_link::DataLink;
use crate::storage::raft_types::MemberAddress;
use crate::transport::grpc::{CONNECTION_WINDOW, STREAM_WINDOW};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tls::{Traffic, Transport};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

/// HTTP/2 keepalive interval and minimum timeout of the control connection. A middlebox may drop a connection silently,
/// which would otherwise stall forwarded reads.
const CONTROL_KEEPALIVE: Duration = Duration::from_secs(2);
/// The same for the data connection, whose pings may wait behind a large frame on a slow link.
const DATA_KEEPALIVE: Duration = Duration::from_secs(20);

/// One connection. It opens on first use.
#[derive(Clone)]
pub(in crate::raft) struct Connection {
    pub(in crate::raft) channel: Channel,
    pub(in crate::raft) traffic: Traffic,
    /// Shared with the connections before and after this one.
    pub(in crate::raft) link: Arc<DataLink>,
    /// Cancelled when this connection should no longer be used. Its next user gets a new one.
    pub(in crate::raft) retired: CancellationToken,
}

impl Connection {
    /// Gives this connection up because a stream on it has stalled.
    pub(in crate::raft) fn retire_stalled(&self) {
        self.link.record_stall();
        self.retired.cancel();
    }

    /// Returns whether both are handles of one connection.
    pub(in crate::raft) fn is_same_as(&self, other: &Self) -> bool {
        self.retired == other.retired
    }
}

/// Holds the current connection for one purpose.
pub(in crate::raft) struct Slot {
    transport: Transport,
    endpoint: Endpoint,
    name: String,
    pub(in crate::raft) link: Arc<DataLink>,
    current: Mutex<Connection>,
}

impl Slot {
    pub(in crate::raft) fn for_control(
        transport: &Transport,
        member: &MemberAddress,
        timing: Timing,
    ) -> Result<Self, tonic::transport::Error> {
        Self::new(transport, member, timing, CONTROL_KEEPALIVE)
    }

    pub(in crate::raft) fn for_data(
        transport: &Transport,
        member: &MemberAddress,
        timing: Timing,
    ) -> Result<Self, tonic::transport::Error> {
        Self::new(transport, member, timing, DATA_KEEPALIVE)
    }

    fn new(
        transport: &Transport,
        member: &MemberAddress,
        timing: Timing,
        keepalive: Duration,
    ) -> Result<Self, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("http://{}", member.peer_address))?
            .connect_timeout(timing.election_timeout())
            .http2_keep_alive_interval(keepalive)
            .keep_alive_timeout(keepalive.max(timing.rpc_timeout()))
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let name = peer_name(&member.name);
        let link = Arc::default();
        let current = Mutex::new(connect(transport, &endpoint, &name, &link));
        Ok(Self { transport: transport.clone(), endpoint, name, link, current })
    }

    pub(in crate::raft) fn get(&self) -> Connection {
        let mut current = self.current.locked();
        if current.retired.is_cancelled() {
            *current = connect(&self.transport, &self.endpoint, &self.name, &self.link);
        }
        current.clone()
    }

    /// Returns a further connection, which holds up nothing else if it stalls.
    pub(in crate::raft) fn separate(&self, connect_timeout: Duration) -> Connection {
        connect(&self.transport, &self.endpoint.clone().connect_timeout(connect_timeout), &self.name, &self.link)
    }

    pub(in crate::raft) fn retire(&self) {
        self.current.locked().retired.cancel();
    }
}

fn connect(transport: &Transport, endpoint: &Endpoint, name: &str, link: &Arc<DataLink>) -> Connection {
    let traffic = Traffic::default();
    let channel = transport.counting(&traffic).connect_lazy(endpoint, name.to_owned());
    Connection { channel, traffic, link: link.clone(), retired: CancellationToken::new() }
}
