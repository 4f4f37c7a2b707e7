//! A scripted upstream that listens on UDP and TCP and records its queries.

use super::{address_response, queried_name};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use hickory_proto::op::Message;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;

#[derive(Clone)]
pub struct Received {
    pub query: Message,
    pub over_tcp: bool,
    pub source: SocketAddr,
}

type Script = Arc<dyn Fn(Received) -> BoxFuture<'static, Option<Message>> + Send + Sync>;

pub struct Mock {
    pub address: SocketAddr,
    received: Arc<Mutex<Vec<Received>>>,
}

impl Mock {
    /// Starts a mock that responds with the result of `script`, or not at all.
    pub async fn start(script: impl Fn(&Received) -> Option<Message> + Send + Sync + 'static) -> Self {
        Self::start_async(move |received| std::future::ready(script(&received))).await
    }

    /// Starts a mock that resolves every name to 192.0.2.`host`.
    pub async fn answering(host: u8) -> Self {
        Self::start(move |received| Some(address_response(&received.query, host))).await
    }

    /// Like [`Self::answering`], but holds its responses back while the returned value is false, as it is at first.
    pub async fn paused(host: u8) -> (Self, watch::Sender<bool>) {
        let (resume, resumed) = watch::channel(false);
        let mock = Self::start_async(move |received| {
            let mut resumed = resumed.clone();
            async move {
                let is_resumed = resumed.wait_for(|resumed| *resumed).await.is_ok();
                is_resumed.then(|| address_response(&received.query, host))
            }
        });
        (mock.await, resume)
    }

    pub async fn start_async<F>(script: impl Fn(Received) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Option<Message>> + Send + 'static,
    {
        let (udp, tcp) = loop {
            let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()).await {
                break (udp, tcp);
            }
        };
        let mock = Self { address: udp.local_addr().unwrap(), received: Arc::default() };
        let log = Arc::clone(&mock.received);
        let script: Script = Arc::new(move |received: Received| {
            log.lock().unwrap().push(received.clone());
            script(received).boxed()
        });
        tokio::spawn(serve_udp(Arc::new(udp), Arc::clone(&script)));
        tokio::spawn(serve_tcp(tcp, script));
        mock
    }

    /// Returns its address as a value of `--dns-upstream`.
    pub fn entry(&self) -> String {
        self.address.to_string()
    }

    pub fn zone_entry(&self, zone: &str) -> String {
        format!("{zone}={}", self.address)
    }

    /// Returns all queries so far, including health checks and probes.
    pub fn received(&self) -> Vec<Received> {
        self.received.lock().unwrap().clone()
    }

    pub fn received_for(&self, name: &str) -> Vec<Received> {
        self.received().into_iter().filter(|received| queried_name(&received.query) == name).collect()
    }
}

async fn serve_udp(socket: Arc<UdpSocket>, script: Script) {
    let mut buffer = [0; 512];
    loop {
        let (length, source) = socket.recv_from(&mut buffer).await.unwrap();
        let query = Message::from_vec(&buffer[..length]).unwrap();
        let response = script(Received { query, over_tcp: false, source });
        let socket = Arc::clone(&socket);
        tokio::spawn(async move {
            if let Some(response) = response.await {
                socket.send_to(&response.to_vec().unwrap(), source).await.unwrap();
            }
        });
    }
}

async fn serve_tcp(listener: TcpListener, script: Script) {
    loop {
        let (mut stream, source) = listener.accept().await.unwrap();
        let length = stream.read_u16().await.unwrap();
        let mut buffer = vec![0; usize::from(length)];
        stream.read_exact(&mut buffer).await.unwrap();
        let query = Message::from_vec(&buffer).unwrap();
        if let Some(response) = script(Received { query, over_tcp: true, source }).await {
            let bytes = response.to_vec().unwrap();
            stream.write_u16(u16::try_from(bytes.len()).unwrap()).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
        }
    }
}
