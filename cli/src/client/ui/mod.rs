//! The `ui` command: serves a read-only web page on loopback, with the caller's credentials.
//!
//! [`sync`] keeps a [`Model`] of the cluster current, [`view`] renders pages from it, and [`server`] sends them
//! to the browser again whenever they change. The browser never reaches the cluster's API.
//!
//! Invariants:
//! - Nothing is shown as healthy unless a quorum has just confirmed that the model is current.
//! - No Service or node is shown as healthy until test connections have passed.
//! - Secrets and ConfigMaps are never requested.

mod access;
mod browser;
mod route;
mod server;
mod shared;
mod sync;
mod view;

use crate::client::failure::Failure;
use crate::client::model::Model;
use crate::client::output::print;
use crate::options::GlobalOptions;
use access::Access;
use clap::Args;
use data_encoding::HEXLOWER;
use shared::Shared;
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

/// The port is fixed by default so that links keep working after a restart.
const DEFAULT_PORT: u16 = 7480;

/// Flags of `ui`.
#[derive(Args, Debug)]
pub struct UiArgs {
    /// Print the URL without opening a browser
    #[arg(long)]
    no_open: bool,
    /// Port to listen on at 127.0.0.1; 0 picks a free one [default: 7480, or a free port if that is in use]
    #[arg(long)]
    port: Option<u16>,
}

/// Runs `ui` until SIGINT or SIGTERM.
///
/// # Errors
/// Fails if no server responds at the start, the credentials are rejected, or the port cannot be used.
pub async fn run(global: &GlobalOptions, args: &UiArgs) -> Result<(), Failure> {
    let io_failure = |error: std::io::Error| Failure::local(error.to_string());
    let mut interrupt = signal(SignalKind::interrupt()).map_err(io_failure)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(io_failure)?;
    tokio::select! {
        result = serve(global, args) => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}

async fn serve(global: &GlobalOptions, args: &UiArgs) -> Result<(), Failure> {
    let session = global.session()?;
    // This needs no quorum, so the page can be opened during an outage.
    let identity = session.servers.can_i("", "").await?.identity;
    let listener = listen(args.port).await?;
    let port = listener.local_addr().map_err(|error| Failure::local(error.to_string()))?.port();
    let url = |token: &str| format!("http://127.0.0.1:{port}/?token={token}");
    let (token, launch_token) = (new_token(), (!args.no_open).then(new_token));
    print(&format!("{}\n", url(&token)))?;
    eprintln!("Serving a read-only page with your permissions, so keep the URL private. Press Ctrl-C to stop.");
    if let Some(launch_token) = &launch_token {
        tokio::spawn(browser::open(url(launch_token), port));
    }
    let shared = Arc::new(Shared::new(Model::new(identity)));
    tokio::select! {
        never = sync::run(global, &session, &shared) => match never {},
        result = server::serve(listener, Access::new(port, token, launch_token), shared.clone()) => {
            result.map_err(|error| Failure::local(format!("failed to serve the page: {error}")))
        }
    }
}

async fn listen(port: Option<u16>) -> Result<TcpListener, Failure> {
    let preferred = port.unwrap_or(DEFAULT_PORT);
    let result = match TcpListener::bind((Ipv4Addr::LOCALHOST, preferred)).await {
        Err(error) if port.is_none() && error.kind() == ErrorKind::AddrInUse => {
            eprintln!("Port {DEFAULT_PORT} is in use, so another one was chosen.");
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
        }
        result => result,
    };
    result.map_err(|error| {
        Failure::local(format!("failed to listen on 127.0.0.1:{preferred}: {error}; choose another port with --port"))
    })
}

fn new_token() -> String {
    HEXLOWER.encode(&rand::random::<[u8; 24]>())
}
