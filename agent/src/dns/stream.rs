//! Opens a zone stream, on a connection of its own.

use super::followed_zone::FollowedZone;
use crate::runtime::overload::stretch;
use crate::sync::certificate::NodeCertificate;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::tls::{SERVER_NAME, Traffic};
use fairlead_proto::v1::node_dns_client::NodeDnsClient;
use fairlead_proto::v1::{ZoneMessage, ZoneRequest};
use futures::stream::{Peekable, Stream, StreamExt as _};
use std::error::Error;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

/// Time limit for connecting, and then for the start of the stream, which includes a read.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a stream could not be opened, or has ended.
pub(super) type StreamError = Box<dyn Error + Send + Sync>;

/// An open zone stream. It sends each barrier that is requested, until it is dropped.
pub(super) struct ZoneStream {
    pub server: String,
    pub messages: Peekable<Streaming<ZoneMessage>>,
    pub traffic: Traffic,
    /// Changes when the node has a newer certificate than this stream's.
    pub renewed: watch::Receiver<()>,
    /// The call stays open, and the server keeps reading for it, as long as the requests have not ended.
    _end_requests: DropGuard,
}

impl ZoneStream {
    /// Opens a stream that continues at the position of `followed`.
    pub async fn open(
        certificate: &NodeCertificate,
        followed: &FollowedZone,
        server: &str,
    ) -> Result<Self, StreamError> {
        let traffic = Traffic::default();
        let renewed = certificate.subscribe_renewed();
        let mut client = connect(certificate, server, &traffic).await?;

        let ended = CancellationToken::new();
        let requests = requests(followed).take_until(ended.clone().cancelled_owned());
        let end_requests = ended.drop_guard();
        let response = timeout(stretch(OPEN_TIMEOUT), client.follow(requests)).await??;
        Ok(Self {
            server: server.to_owned(),
            messages: response.into_inner().peekable(),
            traffic,
            renewed,
            _end_requests: end_requests,
        })
    }
}

/// Connects to a server with the certificate that the node has now.
pub(super) async fn connect(
    certificate: &NodeCertificate,
    server: &str,
    traffic: &Traffic,
) -> Result<NodeDnsClient<Channel>, StreamError> {
    let authority = server.split_once("://").map_or(server, |(_, authority)| authority);
    // The scheme is `http` because the transport adds TLS itself.
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))?.tcp_nodelay(true);
    let transport = certificate.current_transport()?.counting(traffic);
    let channel = timeout(stretch(OPEN_TIMEOUT), transport.connect(endpoint, SERVER_NAME)).await??;
    Ok(NodeDnsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// Returns the requests of a new stream: the zone's position, and then each new barrier.
fn requests(followed: &FollowedZone) -> impl Stream<Item = ZoneRequest> + use<> {
    let mut requested = followed.subscribe_requested();
    let barrier = *requested.borrow_and_update();
    let first = followed.first_request(barrier);
    // The channel may skip numbers. That is harmless, because an echo passes all lower barriers too.
    let later = WatchStream::from_changes(requested).map(|barrier| ZoneRequest { barrier, ..ZoneRequest::default() });
    tokio_stream::once(first).chain(later)
}
