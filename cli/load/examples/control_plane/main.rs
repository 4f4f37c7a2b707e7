//! The client of `deploy/bench/control_plane`. It speaks the Kubernetes REST API over HTTP/2, so the same code measures
//! Fairlead and kube-apiserver. Requests come from standard input, one JSON array per line, and the result is one JSON
//! object on standard output.

mod agents;
#[path = "../raw_grpc/mod.rs"]
mod raw_grpc;
mod readiness;
mod rest;
mod writes;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use fairlead_proto::token::JoinToken;
use raw_grpc::tls::TlsFlags;
use rest::{Api, Request};
use std::net::SocketAddrV4;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

/// Load a Kubernetes API and measure it. A request is {"method": …, "path": …, "body": "…"}.
#[derive(Parser)]
struct Args {
    /// Comma-separated addresses of the REST API, as HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    servers: Vec<String>,
    #[command(flatten)]
    tls: TlsFlags,
    #[command(subcommand)]
    what: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Send the writes of each line in order, and fail unless each one changes an object
    Write {
        /// Number of clients, each with one request in flight and its own share of the lines
        #[arg(long)]
        clients: NonZeroUsize,
        /// The current resourceVersion, which every write must exceed
        #[arg(long)]
        after: u64,
        /// Repeat the lines for this many seconds. @UNIQUE@ in a body is replaced by a new value each time
        #[arg(long)]
        seconds: Option<f64>,
    },
    /// Open a watch for each line, print "ready", and discard the events until killed
    Watch,
    /// Measure the time from a pod's readiness to a connection. The line has the writes for unready and for ready
    Readiness {
        /// ClusterIP and port of a Service whose only endpoint is the pod
        #[arg(long)]
        service: SocketAddrV4,
        /// Address of the pod, on this host
        #[arg(long)]
        pod: SocketAddrV4,
        #[command(flatten)]
        pace: Pace,
    },
    /// Connect simulated agents, and measure the time until each has a change. The line has two alternating writes
    Agents {
        /// Comma-separated gRPC addresses of the servers, as HOST:PORT
        #[arg(long, value_delimiter = ',', required = true)]
        grpc: Vec<String>,
        /// File with a join token
        #[arg(long)]
        token_file: PathBuf,
        /// Number of agents, each with its own certificate and connection
        #[arg(long)]
        count: NonZeroUsize,
        /// Measure nothing: print "ready", and acknowledge deltas until killed
        #[arg(long)]
        stay: bool,
        #[command(flatten)]
        pace: Pace,
    },
}

/// How often a latency is measured.
#[derive(Clone, Copy, clap::Args)]
struct Pace {
    /// Number of changes to measure
    #[arg(long, default_value_t = 20)]
    changes: usize,
    /// Milliseconds between the effect of one change and the next change
    #[arg(long, default_value_t = 20)]
    pause_ms: u64,
}

impl Pace {
    async fn pause(self) {
        tokio::time::sleep(Duration::from_millis(self.pause_ms)).await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let api = Api { servers: args.servers, credentials: args.tls.credentials()? };
    let lines = rest::read_lines()?;
    let result = match args.what {
        Command::Write { clients, after, seconds } => {
            let duration = seconds.map(Duration::try_from_secs_f64).transpose()?;
            writes::measure(&api, lines, clients.get(), after, duration).await?
        }
        Command::Watch => return rest::watch(&api, lines.into_iter().flatten()).await,
        Command::Readiness { service, pod, pace } => {
            readiness::measure(&api, only_pair(&lines)?, service, pod, pace).await?
        }
        Command::Agents { grpc, token_file, count, stay, pace } => {
            let token: JoinToken = std::fs::read_to_string(token_file)?.trim().parse()?;
            let agents = agents::Agents::connect(&grpc, &token, count.get()).await?;
            if stay {
                return agents.stay().await;
            }
            agents.measure(&api, only_pair(&lines)?, pace).await?
        }
    };
    println!("{result}");
    Ok(())
}

fn only_pair(lines: &[Vec<Request>]) -> anyhow::Result<&[Request; 2]> {
    lines.first().and_then(|line| line.as_slice().try_into().ok()).context("expected a line with two requests")
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Returns the CPU time that this process has used, in seconds.
fn cpu_seconds() -> anyhow::Result<f64> {
    use nix::sys::resource::{UsageWho, getrusage};
    use nix::sys::time::TimeValLike as _;
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    let micros = (usage.user_time() + usage.system_time()).num_microseconds();
    Ok(Duration::from_micros(micros.try_into()?).as_secs_f64())
}
