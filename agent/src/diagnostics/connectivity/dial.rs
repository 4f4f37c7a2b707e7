//! Makes the connections and DNS queries of a connectivity test, concurrently and with a one-second timeout each.
//!
//! Connections are made in the network namespace that holds the rules. DNS queries are sent from the process's own
//! namespace, like the agent's stream to the servers.

use crate::diagnostics::connectivity::dns::{self, Kind, Reply};
use crate::diagnostics::connectivity::plan::{Attempt, By, Outcome, Seen, Task};
use crate::kernel::linux::{Asked, answering, in_namespace};
use crate::plan::service::Protocol;
use futures::stream::{self, StreamExt as _};
use socket2::{Domain, Socket, Type};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

/// Timeout of one connection or DNS query.
const WITHIN: Duration = Duration::from_secs(1);
/// Interval at which an unanswered datagram or DNS query is resent, in case it was lost.
const AGAIN: Duration = Duration::from_millis(350);
/// Timeout of each phase: first all connections, then all DNS queries. An attempt that is unfinished by then has no
/// result.
const ALL_WITHIN: Duration = Duration::from_millis(1_700);
/// Maximum number of concurrent attempts in one test.
const AT_ONCE: usize = 256;
/// Number of connections in a session affinity test, which must all reach the same endpoint.
const STAYS: usize = 4;
/// The payload of a UDP test datagram.
const WORDS: &[u8] = b"fairlead connectivity test\n";

/// The outcome of one connection, with the key to look it up in conntrack.
struct Tried {
    outcome: Outcome,
    flow: Option<Asked>,
}

/// The result of one [`Task`] before its flows are looked up in conntrack.
enum Came {
    Once(Tried),
    Often(Vec<Tried>),
    Told(Result<Reply, String>),
    Nothing,
}

/// Runs all attempts and returns, in the same order, each one's observation and duration in microseconds. Blocks.
///
/// # Errors
/// Returns an error if the network namespace cannot be entered or the runtime cannot be started.
pub fn all(attempts: &[Attempt], namespace: Option<&Path>) -> Result<Vec<(Seen, u64)>, String> {
    let is_question = |attempt: &Attempt| matches!(attempt.task, Task::Ask { .. });
    let dials = in_namespace(namespace, || here(attempts, |attempt| !is_question(attempt)));
    let dials = dials.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let questions = here(attempts, is_question).map_err(|error| error.to_string())?;
    // Each phase returns no result for the attempts of the other phase, so merge the two.
    let came = dials.into_iter().zip(questions).map(|(dial, question)| match dial.0 {
        Came::Nothing => question,
        _ => dial,
    });
    let came: Vec<(Came, u64)> = came.collect();
    let flows: Vec<Asked> = came.iter().flat_map(|(came, _)| flows(came)).collect();
    let found = in_namespace(namespace, || answering(&flows)).map_err(|error| error.to_string())?;
    let mut found = found.ok().map(Vec::into_iter);
    let mut taken = |tried: Tried| {
        let by = match (tried.flow, &mut found) {
            (None, _) => By::Nobody,
            (Some(_), None) => By::Unknown,
            // If replies come from the original destination, no rule translated the flow.
            (Some(flow), Some(found)) => {
                found.next().flatten().filter(|endpoint| *endpoint != flow.to).map_or(By::Nobody, By::Endpoint)
            }
        };
        (tried.outcome, by)
    };
    let seen = came.into_iter().map(|(came, took)| {
        let seen = match came {
            Came::Once(tried) => {
                let (outcome, by) = taken(tried);
                Seen::Dialled(outcome, by)
            }
            Came::Often(all) => Seen::Stayed(all.into_iter().map(&mut taken).collect()),
            Came::Told(told) => Seen::Told(told),
            Came::Nothing => Seen::Nothing,
        };
        (seen, took)
    });
    Ok(seen.collect())
}

fn flows(came: &Came) -> Vec<Asked> {
    match came {
        Came::Once(tried) => tried.flow.iter().cloned().collect(),
        Came::Often(all) => all.iter().filter_map(|tried| tried.flow.clone()).collect(),
        _ => Vec::new(),
    }
}

/// Runs the attempts that `is_selected` accepts, in the calling thread's network namespace. The others get no result.
fn here<'a>(attempts: &'a [Attempt], chosen: impl Fn(&Attempt) -> bool + Sync) -> io::Result<Vec<(Came, u64)>> {
    let chosen = &chosen;
    let work = || -> io::Result<Vec<(Came, u64)>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(async {
            let deadline = tokio::time::Instant::now() + ALL_WITHIN;
            let one = |attempt: &'a Attempt| async move {
                let begun = Instant::now();
                let came =
                    if chosen(attempt) { tokio::time::timeout_at(deadline, task(attempt)).await.ok() } else { None };
                let took = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
                (came.unwrap_or(Came::Nothing), took)
            };
            stream::iter(attempts).map(one).buffered(AT_ONCE).collect::<Vec<_>>().await
        }))
    };
    // The caller may be on a runtime thread, where `block_on` panics. A new thread inherits the caller's namespace.
    let joined = std::thread::scope(|scope| scope.spawn(work).join());
    joined.unwrap_or_else(|_| Err(io::Error::other("the connectivity test thread panicked")))
}

async fn task(attempt: &Attempt) -> Came {
    match &attempt.task {
        Task::Dial { protocol, to } => Came::Once(dial(*protocol, *to).await),
        Task::Stay { protocol, to } => {
            let mut all = Vec::with_capacity(STAYS);
            for _ in 0..STAYS {
                all.push(dial(*protocol, *to).await);
            }
            Came::Often(all)
        }
        Task::Ask { server, name, kind } => Came::Told(ask(server, name, *kind).await),
        Task::Follow { .. } | Task::Skip(_) => Came::Nothing,
    }
}

async fn dial(protocol: Protocol, to: SocketAddr) -> Tried {
    let tried = match protocol {
        Protocol::Udp => datagram(to).await,
        _ => connection(to).await,
    };
    tried.unwrap_or_else(|error| Tried { outcome: outcome(&error), flow: None })
}

fn outcome(error: &io::Error) -> Outcome {
    match error.kind() {
        ErrorKind::ConnectionRefused => Outcome::Refused,
        ErrorKind::TimedOut => Outcome::Silent,
        _ => Outcome::Failed(error.to_string()),
    }
}

/// Starts a non-blocking connect and returns the socket with its local address, which the conntrack lookup needs.
fn socket(to: SocketAddr, kind: Type) -> io::Result<(Socket, SocketAddr)> {
    let socket = Socket::new(Domain::for_address(to), kind, None)?;
    socket.set_nonblocking(true)?;
    match socket.connect(&to.into()) {
        // EINPROGRESS has no stable `ErrorKind`.
        Err(error) if error.raw_os_error() != Some(nix::errno::Errno::EINPROGRESS as i32) => return Err(error),
        _ => {}
    }
    let from =
        socket.local_addr()?.as_socket().ok_or_else(|| io::Error::other("the socket has no local IP address"))?;
    Ok((socket, from))
}

async fn connection(to: SocketAddr) -> io::Result<Tried> {
    let (socket, from) = socket(to, Type::STREAM)?;
    let stream = TcpStream::from_std(socket.into())?;
    let outcome = match timeout(WITHIN, stream.writable()).await {
        Err(_) => Outcome::Silent,
        Ok(Err(error)) => outcome(&error),
        Ok(Ok(())) => match stream.take_error() {
            Ok(None) if stream.peer_addr().is_ok() => Outcome::Answered,
            Ok(None) => Outcome::Failed("the socket is not connected but reported no error".to_owned()),
            Ok(Some(error)) | Err(error) => outcome(&error),
        },
    };
    Ok(Tried { outcome, flow: Some(Asked { protocol: Protocol::Tcp, from, to }) })
}

async fn datagram(to: SocketAddr) -> io::Result<Tried> {
    let (socket, from) = socket(to, Type::DGRAM)?;
    let socket = UdpSocket::from_std(socket.into())?;
    let mut stopped = false;
    let exchange = async {
        let mut answer = [0; 64];
        loop {
            // If a local rule rejects or drops the datagram, `send` fails with EPERM. A rejection may show up later, in
            // `recv`.
            match socket.send(WORDS).await {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => stopped = true,
                sent => drop(sent?),
            }
            if let Ok(received) = timeout(AGAIN, socket.recv(&mut answer)).await {
                return received.map(drop);
            }
        }
    };
    let ended = timeout(WITHIN, exchange).await;
    let outcome = match ended {
        Err(_) if stopped => Outcome::Stopped,
        Err(_) => Outcome::Silent,
        Ok(Ok(())) => Outcome::Answered,
        Ok(Err(error)) => outcome(&error),
    };
    Ok(Tried { outcome, flow: Some(Asked { protocol: Protocol::Udp, from, to }) })
}

async fn ask(server: &str, name: &str, kind: Kind) -> Result<Reply, String> {
    let found = tokio::net::lookup_host(server).await.map_err(|error| format!("{server}: {error}"))?.next();
    let at = found.ok_or_else(|| format!("{server} did not resolve to an address"))?;
    resolve(at, (name, kind), WITHIN).await
}

/// Sends one query to a DNS server over UDP, and resends it until a reply arrives or `time_limit` elapses.
///
/// # Errors
/// Returns a message if the name is invalid, the socket fails or no reply arrives in time.
pub async fn resolve(at: SocketAddr, (name, kind): (&str, Kind), within: Duration) -> Result<Reply, String> {
    let id = rand::random();
    let question = dns::question(id, name, kind).ok_or_else(|| format!("{name:?} is not a valid DNS name"))?;
    let exchange = async {
        let (socket, _) = socket(at, Type::DGRAM)?;
        let socket = UdpSocket::from_std(socket.into())?;
        let mut bytes = [0; dns::PAYLOAD as usize];
        loop {
            socket.send(&question).await?;
            if let Ok(received) = timeout(AGAIN, socket.recv(&mut bytes)).await
                && let Some(reply) = dns::reply(id, &bytes[..received?])
            {
                return Ok::<Reply, io::Error>(reply);
            }
        }
    };
    match timeout(within, exchange).await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(error)) => Err(explained(&error, at)),
        Err(_) => Err(format!("no reply from {at} within {} s", within.as_secs())),
    }
}

fn explained(error: &io::Error, at: SocketAddr) -> String {
    match error.kind() {
        ErrorKind::ConnectionRefused => format!("{at}: connection refused; no DNS server is listening there"),
        _ => format!("{at}: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::connectivity::plan::Expect;
    use std::net::TcpListener;

    fn attempt(task: Task) -> Attempt {
        Attempt { service: String::new(), kind: "", target: String::new(), task, expect: Expect::Answered }
    }

    #[test]
    fn distinguishes_answered_refused_and_silent() {
        use Outcome::{Answered, Refused, Silent};
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let echo = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let mute = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let gone = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let (open, echoes) = (listener.local_addr().unwrap(), echo.local_addr().unwrap());
        std::thread::spawn(move || {
            let mut bytes = [0; 64];
            while let Ok((count, from)) = echo.recv_from(&mut bytes) {
                let _ = echo.send_to(&bytes[..count], from);
            }
        });
        let dial = |protocol, to| attempt(Task::Dial { protocol, to });
        let silent = mute.local_addr().unwrap();
        let attempts = [
            dial(Protocol::Tcp, open),
            dial(Protocol::Tcp, gone),
            dial(Protocol::Udp, echoes),
            dial(Protocol::Udp, silent),
            attempt(Task::Stay { protocol: Protocol::Tcp, to: open }),
            attempt(Task::Ask { server: silent.to_string(), name: "x".into(), kind: Kind::A }),
            attempt(Task::Skip("no")),
        ];
        let seen = all(&attempts, None).unwrap();
        let outcomes: Vec<Option<&Outcome>> = seen
            .iter()
            .map(|(seen, _)| match seen {
                Seen::Dialled(outcome, _) => Some(outcome),
                Seen::Stayed(all) => all.first().map(|(outcome, _)| outcome),
                _ => None,
            })
            .collect();
        let wanted = [Some(&Answered), Some(&Refused), Some(&Answered), Some(&Silent), Some(&Answered), None, None];
        assert_eq!(outcomes, wanted);
        assert!(matches!(&seen[5].0, Seen::Told(Err(why)) if why.contains("no reply")), "{:?}", seen[5]);
        assert!(matches!(seen[6].0, Seen::Nothing));
        assert!(matches!(&seen[4].0, Seen::Stayed(all) if all.len() == STAYS));
    }
}
