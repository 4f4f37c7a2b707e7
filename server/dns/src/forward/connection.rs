//! A socket to an upstream that carries several queries at once, and matches responses to them by ID and question.
//!
//! hickory supplies the TCP and TLS streams. Its multiplexer is not used, because it drops a whole response for one
//! record that it cannot decode. Nor is its UDP client, which sees no ICMP errors and takes a socket per query.

use super::question::Question;
use super::wire::{self, Response};
use fairlead_proto::lock::MutexExt as _;
use futures::{Stream, StreamExt as _};
use hickory_net::{BufDnsStreamHandle, DnsStreamHandle as _, NetError};
use hickory_proto::op::SerialMessage;
use socket2::{Domain, Socket, Type};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::timeout;

/// Larger than the size that we offer, because some servers exceed it.
const RECEIVE_BUFFER_BYTES: usize = 4096;
/// Half of all IDs, so that a free one is found quickly.
const MAX_PENDING: usize = 1 << 15;

/// A response, and whether it may have used EDNS.
type Received = (Response, bool);

/// Why a connection has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Closed {
    /// It could not be established, or the upstream refused it.
    Unreachable(String),
    /// The upstream closed it without any response.
    Unanswered,
    /// It had carried responses, so a new connection will probably work.
    AfterUse,
}

/// An open socket. Dropping it closes the socket.
pub(super) struct Connection {
    table: Arc<Table>,
    outlet: Outlet,
    reader: AbortHandle,
}

enum Outlet {
    Datagrams(Arc<UdpSocket>),
    Stream(BufDnsStreamHandle, SocketAddr),
}

/// The queries that wait for a response.
#[derive(Default)]
struct Table(Mutex<TableState>);

#[derive(Default)]
struct TableState {
    /// An ID stays taken after its response, until the query is dropped.
    pending: HashMap<u16, Option<(Question, oneshot::Sender<Received>)>>,
    closed: Option<Closed>,
}

/// A query that has an ID on a connection.
pub(super) struct Query {
    connection: Arc<Connection>,
    id: u16,
    response: oneshot::Receiver<Received>,
}

impl Connection {
    /// Opens a UDP socket. Linux picks its port at random, and delivers only datagrams from `address`.
    pub fn over_udp(address: SocketAddr) -> io::Result<Arc<Self>> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
        socket.connect(&address.into())?;
        let (socket, table) = (Arc::new(UdpSocket::from_std(socket.into())?), Arc::<Table>::default());
        let reader = tokio::spawn(read_datagrams(socket.clone(), table.clone())).abort_handle();
        Ok(Arc::new(Self { table, outlet: Outlet::Datagrams(socket), reader }))
    }

    /// Drives a TCP or TLS stream of hickory. It ends if connecting, or the wait for any response, takes too long.
    pub fn over_stream<S: Stream<Item = Result<SerialMessage, NetError>> + Send + Unpin>(
        address: SocketAddr,
        (connecting, sender): (impl Future<Output = Result<S, NetError>> + Send + 'static, BufDnsStreamHandle),
        connect_timeout: Duration,
        idle_timeout: Duration,
    ) -> Arc<Self> {
        let table = Arc::<Table>::default();
        let shared = table.clone();
        let reader = tokio::spawn(async move {
            let connected = timeout(connect_timeout, connecting).await.unwrap_or(Err(NetError::Timeout));
            shared.close(match connected {
                Ok(stream) => read_stream(stream, &shared, idle_timeout).await,
                Err(error) => Closed::Unreachable(error.to_string()),
            });
        });
        Arc::new(Self { table, outlet: Outlet::Stream(sender, address), reader: reader.abort_handle() })
    }

    /// Returns the number of its queries, or `None` if it has ended.
    pub fn load(&self) -> Option<usize> {
        let state = self.table.0.locked();
        state.closed.is_none().then_some(state.pending.len())
    }

    /// Reserves a random ID for `question`.
    pub fn start(self: Arc<Self>, question: &Question) -> Result<Query, Closed> {
        let mut state = self.table.0.locked();
        if let Some(closed) = &state.closed {
            return Err(closed.clone());
        }
        let is_full = state.pending.len() >= MAX_PENDING;
        let id = std::iter::repeat_with(rand::random).find(|id| is_full || !state.pending.contains_key(id));
        let id = id.filter(|_| !is_full).ok_or_else(|| Closed::Unreachable("too many queries".to_owned()))?;
        let (sender, response) = oneshot::channel();
        state.pending.insert(id, Some((question.clone(), sender)));
        drop(state);
        Ok(Query { connection: self, id, response })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Query {
    /// Sends the query, or another copy of it. A failure ends the connection, and so [`Self::response`].
    pub fn send(&self, question: &Question, use_edns: bool) {
        let Some(bytes) = wire::encode_query(self.id, question, use_edns) else { return };
        match &self.connection.outlet {
            // tokio's `try_send` would drop the first datagram, because it does not know yet that the socket is ready.
            Outlet::Datagrams(socket) => match socket2::SockRef::from(&**socket).send(&bytes) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    self.connection.table.close(Closed::Unreachable(error.to_string()));
                }
                _ => {}
            },
            // Each clone has room for one message. This fails only after the stream has ended.
            Outlet::Stream(sender, address) => drop(sender.clone().send(SerialMessage::new(bytes, *address))),
        }
    }

    /// Waits for the response. Cancel safe.
    pub async fn response(&mut self) -> Result<Received, Closed> {
        (&mut self.response)
            .await
            .map_err(|_| self.connection.table.0.locked().closed.clone().unwrap_or(Closed::Unanswered))
    }
}

impl Drop for Query {
    fn drop(&mut self) {
        self.connection.table.0.locked().pending.remove(&self.id);
    }
}

impl Table {
    /// Passes a message to the query that it answers. Returns whether there is one.
    fn deliver(&self, bytes: &[u8]) -> bool {
        let Some(id) = bytes.first_chunk().copied().map(u16::from_be_bytes) else { return false };
        let mut state = self.0.locked();
        let Some(slot) = state.pending.get_mut(&id) else { return false };
        let response = slot.as_ref().and_then(|(question, _)| wire::decode_response(id, question, bytes));
        response.and_then(|response| slot.take()?.1.send((response, wire::may_have_edns(bytes))).ok()).is_some()
    }

    fn close(&self, reason: Closed) {
        let mut state = self.0.locked();
        state.closed.get_or_insert(reason);
        state.pending.values_mut().for_each(|slot| *slot = None);
    }
}

async fn read_datagrams(socket: Arc<UdpSocket>, table: Arc<Table>) {
    let receive = || {
        let mut buffer = [0; RECEIVE_BUFFER_BYTES];
        let length = io::Read::read(&mut &*socket2::SockRef::from(&*socket), &mut buffer)?;
        Ok(table.deliver(&buffer[..length]))
    };
    loop {
        if let Err(error) = socket.async_io(Interest::READABLE | Interest::ERROR, receive).await {
            return table.close(Closed::Unreachable(error.to_string()));
        }
    }
}

async fn read_stream(
    mut stream: impl Stream<Item = Result<SerialMessage, NetError>> + Unpin,
    table: &Table,
    idle_timeout: Duration,
) -> Closed {
    let mut closed = Closed::Unanswered;
    while let Ok(Some(Ok(message))) = timeout(idle_timeout, stream.next()).await {
        if table.deliver(message.bytes()) {
            closed = Closed::AfterUse;
        }
    }
    closed
}
