//! The built-in echo pod: a minimal HTTP server that responds with the request line and the client's address.

use anyhow::Context as _;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

/// Starts the server on a free port in this process's network namespace, and returns its address.
pub fn start_on_host(ip: IpAddr) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((ip, 0)).context("failed to start the echo pod")?;
    let address = listener.local_addr()?;
    std::thread::Builder::new().name("echo".into()).spawn(move || serve(&listener))?;
    Ok(address)
}

/// Starts the server on a dedicated thread that enters the network namespace `netns`.
pub fn start_in_namespace(netns: &Path, address: SocketAddr) -> anyhow::Result<()> {
    let namespace = std::fs::File::open(netns).with_context(|| format!("failed to open {}", netns.display()))?;
    let (bound, result) = std::sync::mpsc::channel();
    std::thread::Builder::new().name("echo".into()).spawn(move || {
        let listener = nix::sched::setns(&namespace, nix::sched::CloneFlags::CLONE_NEWNET)
            .map_err(std::io::Error::from)
            .and_then(|()| TcpListener::bind(address));
        match listener {
            Ok(listener) => {
                let _ = bound.send(Ok(()));
                serve(&listener);
            }
            Err(error) => {
                let _ = bound.send(Err(error));
            }
        }
    })?;
    result.recv()?.with_context(|| format!("failed to start the echo pod on {address}"))
}

fn serve(listener: &TcpListener) {
    for stream in listener.incoming().flatten() {
        // Connections are served one at a time with a short timeout, which is enough for a demo.
        let _ = respond(stream);
    }
}

fn respond(mut stream: TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_millis(500)))?;
    let mut request = [0; 4096];
    let length = stream.read(&mut request)?;
    let line = String::from_utf8_lossy(&request[..length]).lines().next().unwrap_or_default().to_owned();
    let body = format!("echo: {line} from {}\n", stream.peer_addr()?);
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}
