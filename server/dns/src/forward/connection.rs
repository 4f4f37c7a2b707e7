//! A socket to an upstream that carries several queries at once, and matches responses to them by ID and question.
//!
//! Each connection has a task that reads the socket and passes responses to the queries in a shared table.
//!
//! hickory supplies the TCP and TLS streams. Its multiplexer is not used, because it drops a whole response for one
//! record that it cannot decode. Nor is its UDP client, which sees no ICMP errors and takes a socket per query.

use super::question::Question;
use super::wire::{self, Format, Response};
use fairlead_proto::lock::MutexExt as _;
use futures::{Stream, StreamExt as _};
use hickory_net::{BufDnsStreamHandle, DnsStreamHandle as _, NetError};
use hickory_proto::op::SerialMessage;
use socket2::{Domain, SockRef, Socket, Type};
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
/// Maximum number of queries on one connection: half of all IDs, so that a free one is found quickly.
const MAX_PENDING: usize = 1 << 15;

/// A response as it arrived.
pub(super) struct Received {
    pub response: Response,
    /// `false` if it certainly has no OPT record.
    pub may_have_edns: bool,
}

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

/// The time limits of a TCP or TLS connection. It ends if one is exceeded.
#[derive(Clone, Copy)]
pub(super) struct StreamTimeouts {
    pub connect: Duration,
    /// The longest time without any response.
    pub idle: Duration,
}

/// An open socket. Dropping it closes the socket.
pub(super) struct Connection {
    table: Arc<Table>,
    outlet: Outlet,
    /// The task that reads the socket.
    reader: AbortHandle,
}

/// Where queries are written.
enum Outlet {
    Datagrams(Arc<UdpSocket>),
    Stream { sender: BufDnsStreamHandle, address: SocketAddr },
}

/// The queries that wait for a response.
#[derive(Default)]
struct Table {
    state: Mutex<TableState>,
}

#[derive(Default)]
struct TableState {
    /// The queries by ID. An ID stays taken, with `None`, after its response, until the query is dropped.
    pending: HashMap<u16, Option<Waiter>>,
    closed: Option<Closed>,
}

/// The table's end of a [`Query`].
struct Waiter {
    question: Question,
    sender: oneshot::Sender<Received>,
}

/// A query that has an ID on a connection. It keeps the connection open.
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
        let socket = Arc::new(UdpSocket::from_std(socket.into())?);
        let table = Arc::new(Table::default());
        let reader = tokio::spawn(read_datagrams(socket.clone(), table.clone()));
        Ok(Arc::new(Self { table, outlet: Outlet::Datagrams(socket), reader: reader.abort_handle() }))
    }

    /// Drives a TCP or TLS stream of hickory. Queries can be sent at once: `sender` queues them while it connects.
    pub fn over_stream<S: Stream<Item = Result<SerialMessage, NetError>> + Send + Unpin>(
        address: SocketAddr,
        connecting: impl Future<Output = Result<S, NetError>> + Send + 'static,
        sender: BufDnsStreamHandle,
        timeouts: StreamTimeouts,
    ) -> Arc<Self> {
        let table = Arc::new(Table::default());
        let reader_table = table.clone();
        let reader = tokio::spawn(async move {
            let connected = timeout(timeouts.connect, connecting).await;
            let closed = match connected.unwrap_or(Err(NetError::Timeout)) {
                Ok(stream) => read_stream(stream, &reader_table, timeouts.idle).await,
                Err(error) => Closed::Unreachable(error.to_string()),
            };
            reader_table.close(closed);
        });
        Arc::new(Self { table, outlet: Outlet::Stream { sender, address }, reader: reader.abort_handle() })
    }

    /// Returns the number of its queries, or `None` if it has ended.
    pub fn load(&self) -> Option<usize> {
        let state = self.table.state.locked();
        if state.closed.is_some() {
            return None;
        }
        Some(state.pending.len())
    }

    /// Returns whether it has not ended.
    pub fn is_open(&self) -> bool {
        self.load().is_some()
    }

    /// Returns whether it is open and has no query.
    pub fn is_idle(&self) -> bool {
        self.load() == Some(0)
    }

    /// Reserves an ID for `question`. Nothing is sent yet.
    pub fn start(self: Arc<Self>, question: &Question) -> Result<Query, Closed> {
        let mut state = self.table.state.locked();
        if let Some(closed) = &state.closed {
            return Err(closed.clone());
        }
        if state.pending.len() >= MAX_PENDING {
            return Err(Closed::Unreachable("too many queries".to_owned()));
        }
        // A random ID makes a response hard to forge (RFC 5452).
        let mut id: u16 = rand::random();
        while state.pending.contains_key(&id) {
            id = rand::random();
        }
        let (sender, response) = oneshot::channel();
        state.pending.insert(id, Some(Waiter { question: question.clone(), sender }));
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
    pub fn send(&self, question: &Question, format: Format) {
        let Some(bytes) = wire::encode_query(self.id, question, format) else { return };
        match &self.connection.outlet {
            Outlet::Datagrams(socket) => {
                // tokio's `try_send` would drop the first datagram, because it does not know yet that the socket is
                // ready.
                let sent = SockRef::from(socket.as_ref()).send(&bytes);
                // A full buffer is like packet loss, which the next copy repairs.
                if let Err(error) = sent
                    && error.kind() != io::ErrorKind::WouldBlock
                {
                    self.connection.table.close(Closed::Unreachable(error.to_string()));
                }
            }
            Outlet::Stream { sender, address } => {
                // Each clone has room for one message. This fails only after the stream has ended, which the reader
                // reports.
                let mut sender = sender.clone();
                let _ = sender.send(SerialMessage::new(bytes, *address));
            }
        }
    }

    /// Waits for the response. Cancel safe.
    pub async fn response(&mut self) -> Result<Received, Closed> {
        if let Ok(received) = (&mut self.response).await {
            return Ok(received);
        }
        // The table drops the senders when the connection ends, and keeps the reason.
        let state = self.connection.table.state.locked();
        Err(state.closed.clone().unwrap_or(Closed::Unanswered))
    }
}

impl Drop for Query {
    fn drop(&mut self) {
        let mut state = self.connection.table.state.locked();
        state.pending.remove(&self.id);
    }
}

impl Table {
    /// Passes a message to the query that it answers. Returns whether there is one.
    fn deliver(&self, bytes: &[u8]) -> bool {
        // A message starts with its ID.
        let Some(&id_bytes) = bytes.first_chunk() else { return false };
        let id = u16::from_be_bytes(id_bytes);
        let mut state = self.state.locked();
        let Some(slot) = state.pending.get_mut(&id) else { return false };

        // A message that has the ID but not the question may be forged, so the query keeps waiting.
        let Some(waiter) = slot.as_ref() else { return false };
        let Some(response) = wire::decode_response(id, &waiter.question, bytes) else { return false };

        let Some(waiter) = slot.take() else { return false };
        let received = Received { response, may_have_edns: wire::may_have_edns(bytes) };
        waiter.sender.send(received).is_ok()
    }

    /// Marks the connection as ended, and wakes its queries. The first reason stays.
    fn close(&self, reason: Closed) {
        let mut state = self.state.locked();
        if state.closed.is_none() {
            state.closed = Some(reason);
        }
        for slot in state.pending.values_mut() {
            *slot = None;
        }
    }
}

/// Delivers datagrams until the socket reports an error.
async fn read_datagrams(socket: Arc<UdpSocket>, table: Arc<Table>) {
    // The buffer is on the stack of this closure, so a waiting task does not hold one.
    let receive = || {
        let mut buffer = [0; RECEIVE_BUFFER_BYTES];
        let socket = SockRef::from(socket.as_ref());
        let mut reader: &Socket = &socket;
        let length = io::Read::read(&mut reader, &mut buffer)?;
        table.deliver(&buffer[..length]);
        Ok(())
    };
    // An ICMP error, such as that for a closed port, does not make the socket readable.
    let interest = Interest::READABLE | Interest::ERROR;
    loop {
        if let Err(error) = socket.async_io(interest, receive).await {
            table.close(Closed::Unreachable(error.to_string()));
            return;
        }
    }
}

/// Delivers messages until the stream ends, fails or stays idle. Polling it also writes the queued queries.
async fn read_stream(
    mut stream: impl Stream<Item = Result<SerialMessage, NetError>> + Unpin,
    table: &Table,
    idle_timeout: Duration,
) -> Closed {
    let mut was_used = false;
    // How it ends does not matter. Whether it has carried a response decides whether its queries are sent again.
    while let Ok(Some(Ok(message))) = timeout(idle_timeout, stream.next()).await {
        if table.deliver(message.bytes()) {
            was_used = true;
        }
    }
    if was_used { Closed::AfterUse } else { Closed::Unanswered }
}
