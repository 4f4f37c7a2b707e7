//! Client commands (verbs). They follow kubectl's flags, tables, messages and exit codes, but use the gRPC API.
//!
//! Commands have no object logic of their own: they rely on the servers and on `fairlead_proto`. Results go to standard
//! output and everything else to standard error.

mod agent_mode;
mod bearer;
mod changes;
mod columns;
mod config;
mod config_files;
mod connect;
mod connectivity_matrix;
mod diagnosis;
mod failure;
mod fetch;
mod files;
#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod fuzz;
mod installation;
mod jsonpath;
mod kinds;
mod known_servers;
mod local;
mod member_cache;
mod model;
mod observer;
mod output;
pub mod overview;
mod plural;
mod policy;
mod programmed;
mod progress;
mod quorum;
mod quorum_search;
mod retry;
mod revisions;
mod scope;
mod setup;
mod table;
mod targets;
mod traffic;
mod ui;
mod unserved;
mod verbs;

pub use observer::observe_cluster;

use crate::console;
use crate::options::GlobalOptions;
use crate::telemetry;
use clap::{Command, Subcommand};
use config::{Overrides, Target};
use connect::ServerPool;
use failure::Failure;
use fairlead_proto::tls::{self, Transport};
use fairlead_proto::trace;
use jiff::Timestamp;
use member_cache::MemberCache;
use progress::Progress;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use tracing::{Instrument as _, Span};
use verbs::{
    about, access, apply, contexts, create, dataplane, debug, delete, describe, diff, drain, edit, events, expose, get,
    history, kubeconfig, label, members, move_address, patch, snapshot, status, wait,
};

/// Request timeout used when `--request-timeout` is not given.
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The client commands.
#[derive(Subcommand)]
pub enum Verb {
    /// Create a cluster: start a server and an agent on this host, and print the commands that add more hosts
    Init(Box<setup::init::InitArgs>),
    /// Add this host to a cluster, as a node or also as a server; repeat it to change that
    Join(Box<setup::join::JoinArgs>),
    /// Take this host out of its cluster, and remove the rules, data and credentials from it
    Leave(setup::leave::LeaveArgs),
    /// Create or update objects to match manifests
    Apply(Box<apply::ApplyArgs>),
    /// Create objects from manifests, or a Namespace or Service from flags
    Create(Box<create::CreateArgs>),
    /// Replace existing objects with the contents of manifests
    Replace(Box<create::ReplaceArgs>),
    /// Edit objects in a text editor
    Edit(Box<edit::EditArgs>),
    /// Change fields of objects with a strategic merge patch, a JSON merge patch or a JSON patch
    Patch(Box<patch::PatchArgs>),
    /// List or show objects
    Get(Box<get::GetArgs>),
    /// Show details of objects
    Describe(Box<describe::DescribeArgs>),
    /// Delete objects, or remove a host that is gone for good
    Delete(Box<delete::DeleteArgs>),
    /// Wait until objects meet a condition
    Wait(Box<wait::WaitArgs>),
    /// Restart or deploy a unit, container or Compose project on this host without losing requests
    Restart(verbs::restart::RestartArgs),
    /// Take hosts or pods out of service without dropping connections
    Drain(drain::DrainArgs),
    /// Send no new connections to hosts; unlike after a drain, open ones have no time limit
    Cordon(drain::cordon::CordonArgs),
    /// Return drained or cordoned hosts to service, and wait until their pods are in use
    Uncordon(drain::cordon::UncordonArgs),
    /// Move a Service's LoadBalancer address to its preferred node, or to another one
    Move(move_address::MoveArgs),
    /// Put a program of this host behind a Service, or create a Service for an object in the cluster
    Expose(Box<expose::ExposeArgs>),
    /// Add, update or remove labels on objects
    Label(Box<label::LabelArgs>),
    /// Add, update or remove annotations on objects
    Annotate(Box<label::LabelArgs>),
    /// Say on which host the log of a pod or Service is, and how to read it there
    #[command(hide = true)]
    Logs(verbs::logs::LogsArgs),
    /// List recent events
    Events(events::EventsArgs),
    /// Show the changes to an object, revision by revision
    History(history::HistoryArgs),
    /// Compare manifests with live objects, or an object at two revisions; exits with 1 if they differ and 2 on error
    Diff(Box<diff::DiffArgs>),
    /// Restore an object to an earlier revision
    Rollback(history::RollbackArgs),
    /// List the supported resource types
    ApiResources(about::ApiResourcesArgs),
    /// Print the client and server versions
    Version(about::VersionArgs),
    /// Print a shell completion script
    Completion(about::CompletionArgs),
    /// Show whether all is well: the problems, the hosts and the Services
    Status(status::StatusArgs),
    /// Show the connections to Services, live: the failing ones first, and then the busiest
    Top(verbs::top::TopArgs),
    /// Serve a read-only web page that shows the cluster, its Services and its nodes
    Ui(ui::UiArgs),
    /// Inspect the kernel rules on nodes and compare them with the desired state
    #[command(subcommand)]
    Dataplane(dataplane::DataplaneVerb),
    /// Trace a packet through a node's rules
    Trace(verbs::trace::TraceArgs),
    /// Diagnose a Service or a host, and suggest the next step; exits with 1 if a check fails, but not for a warning
    Why(verbs::why::WhyArgs),
    /// Check the cluster, or this host with --pre; exits with 1 if a check fails and 2 if the checks cannot run
    Check(verbs::check::CheckArgs),
    /// Test connectivity from nodes to Services
    #[command(subcommand)]
    Connectivity(verbs::connectivity::ConnectivityVerb),
    /// Give containers addresses of their own, which are reachable across hosts
    #[command(subcommand)]
    Network(verbs::network::NetworkVerb),
    /// Audit and enforce network policies, which say who may call whom
    #[command(subcommand)]
    Policy(verbs::policy::PolicyVerb),
    /// Send a message to a webhook or a program when a problem begins and when it ends
    #[command(subcommand)]
    Notify(verbs::notify::NotifyVerb),
    /// List and manage cluster members
    #[command(subcommand)]
    Member(members::MemberVerb),
    /// Save, inspect and restore snapshots of the cluster state
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotVerb),
    /// Write a support bundle; it contains no keys, tokens or object contents
    Debug(debug::DebugArgs),
    /// Transfer leadership or recover from quorum loss
    #[command(subcommand)]
    Operator(members::OperatorVerb),
    /// Create, list and delete join tokens for agents and servers
    #[command(subcommand)]
    Token(verbs::token::TokenVerb),
    /// Inspect certificates, and create, rotate or retire CAs
    #[command(subcommand)]
    Cert(access::CertVerb),
    /// Check permissions and manage role bindings
    #[command(subcommand)]
    Auth(access::AuthVerb),
    /// Create, list and delete users and their bearer tokens
    #[command(subcommand)]
    User(access::UserVerb),
    /// Import the file that gives you access, view the client configuration, and switch contexts
    #[command(subcommand)]
    Config(contexts::ConfigVerb),
    /// Print a kubeconfig file for kubectl
    Kubeconfig(kubeconfig::KubeconfigArgs),
}

/// The servers and the namespace that a command operates on.
pub struct Session {
    servers: ServerPool,
    namespace: String,
    namespace_given: bool,
}

impl GlobalOptions {
    /// Returns the TOML settings file of a server or agent, if one is named.
    ///
    /// `FAIRLEAD_CONFIG` also names client configurations, and a shell that exports one must still be able to start them.
    pub fn settings_file(&self) -> Option<&Path> {
        self.config.as_deref().filter(|path| !(self.config_from_env && config::is_client_config(path)))
    }

    /// Resolves the servers, namespace and credentials from the flags and the client configuration.
    fn target(&self) -> Result<Target, Failure> {
        let servers: Vec<String> = self.server.iter().filter(|server| !server.is_empty()).cloned().collect();
        let has_connection_flags = !servers.is_empty() || self.context.is_some() || self.token_file.is_some();
        let client_config = match &self.config {
            Some(path) => Some(config::read(path)?),
            None if self.insecure => None,
            None => match config::running_dev_config().filter(|_| !has_connection_flags) {
                None => config_files::find(self.context.as_deref())?,
                dev => dev,
            },
        };
        let namespace = self.namespace.as_deref().filter(|name| !name.is_empty());
        let overrides = Overrides {
            servers: &servers,
            insecure: self.insecure,
            context: self.context.as_deref(),
            namespace,
            token_file: self.token_file.as_deref(),
        };
        config::resolve(&overrides, client_config.as_ref())
    }

    /// Creates a [`Session`] for a command that changes the whole cluster unless it gets `-n`. An unset shell variable must
    /// not select that.
    fn scoped_session(&self) -> Result<Session, Failure> {
        if self.namespace.as_deref() == Some("") {
            return Err(Failure::local("the namespace is empty; name one with -n, or leave -n out"));
        }
        self.session()
    }

    /// Creates a [`Session`]. Connections are opened on first use.
    fn session(&self) -> Result<Session, Failure> {
        let target = self.target()?;
        let mut expired_at = None;
        let transport = match &target.credentials {
            None => Transport::plain(),
            Some(credentials) => {
                let expiry =
                    tls::not_after(&credentials.certificate).and_then(|expiry| Timestamp::from_second(expiry).ok());
                expired_at = expiry.filter(|expiry| *expiry < Timestamp::now());
                if let Some(expiry) = expired_at {
                    eprintln!(
                        "warning: the client certificate expired at {expiry}; ask an administrator to issue a \
                             new one with `fairlead user create`"
                    );
                }
                let config = tls::client_config(credentials);
                Transport::tls(config.map_err(|error| {
                    Failure::local(format!("invalid TLS credentials in the client configuration: {error}"))
                })?)
            }
        };
        let request_timeout = self.request_timeout.unwrap_or(DEFAULT_REQUEST_TIMEOUT);
        let ca = target.credentials.as_ref().map_or("", |credentials| &credentials.ca);
        let cache = MemberCache::from_env(&target.servers, ca);
        let servers = ServerPool::new(&target.servers, transport, target.token, request_timeout)
            .with_member_cache(cache)
            .with_expired_certificate(expired_at);
        Ok(Session { servers, namespace: target.namespace, namespace_given: target.namespace_given })
    }
}

/// Runs a command and returns its exit code: 0 on success, 1 on failure, 2 if a check or comparison could not run, and
/// 3 if the outcome of a write is unknown.
pub async fn run(global: GlobalOptions, name: &str, verb: Verb, command_tree: fn() -> Command) -> ExitCode {
    let telemetry = telemetry::start_for_client(&global);
    // `top` and `ui` poll for as long as they run, which would make one endless trace.
    let span = match trace::is_enabled() && !matches!(verb, Verb::Top(_) | Verb::Ui(_)) {
        true => {
            tracing::info_span!(target: trace::TARGET, "cli", otel.name = format!("fairlead {name}"), otel.kind = "client")
        }
        false => Span::none(),
    };
    let result = dispatch(&global, verb, command_tree).instrument(span).await;
    telemetry.shutdown().await;
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let text = quorum::explain(&global, &failure).await;
            if !text.is_empty() {
                console::write_lines(std::io::stderr(), &text);
            }
            let is_unreachable = match &failure {
                Failure::NotRun(cause) => matches!(**cause, Failure::Connection(_)),
                failure => matches!(failure, Failure::Connection(_)),
            };
            if let Some(advice) =
                (is_unreachable && global.config.is_none()).then(installation::stopped_server_advice).flatten()
            {
                eprintln!("hint: {advice}");
            }
            ExitCode::from(failure.exit_code())
        }
    }
}

async fn dispatch(global: &GlobalOptions, verb: Verb, command_tree: fn() -> Command) -> Result<(), Failure> {
    match verb {
        Verb::Init(args) => setup::init::run(global, &args).await.map_err(installation::command_failure),
        Verb::Join(args) => setup::join::run(global, &args).await.map_err(installation::command_failure),
        Verb::Leave(args) => setup::leave::run(&args).await.map_err(installation::command_failure),
        Verb::Apply(args) => apply::run(global, &args).await,
        Verb::Create(args) => create::run(global, *args).await,
        Verb::Replace(args) => create::replace(global, &args).await,
        Verb::Edit(args) => edit::run(global, &args).await,
        Verb::Patch(args) => patch::run(global, &args).await,
        Verb::Get(args) => get::run(global, &args).await,
        Verb::Describe(args) => describe::run(global, &args).await,
        Verb::Delete(args) => delete::run(global, &args).await,
        Verb::Wait(args) => Progress::during("waiting for the condition", wait::run(global, &args)).await,
        Verb::Restart(args) => verbs::restart::run(&args).await.map_err(installation::command_failure),
        Verb::Drain(args) => Progress::during("draining", drain::run(global, &args)).await,
        Verb::Cordon(args) => Progress::during("cordoning", drain::cordon::cordon(global, &args)).await,
        Verb::Uncordon(args) => drain::cordon::uncordon(global, &args).await,
        Verb::Move(args) => move_address::run(global, &args).await,
        Verb::Expose(args) => expose::run(global, &args).await,
        Verb::Label(args) => label::run(global, &args, label::LABELS).await,
        Verb::Annotate(args) => label::run(global, &args, label::ANNOTATIONS).await,
        Verb::Logs(args) => Err(verbs::logs::advise(global, &args).await),
        Verb::Events(args) => events::run(global, &args).await,
        Verb::History(args) => history::run(global, &args).await,
        Verb::Diff(args) => diff::run(global, &args).await,
        Verb::Rollback(args) => history::rollback(global, &args).await,
        Verb::ApiResources(args) => about::api_resources(&args),
        Verb::Version(args) => about::version(global, &args).await,
        Verb::Completion(args) => about::completion(&args, command_tree()),
        Verb::Status(args) => status::run(global, &args).await,
        Verb::Top(args) => verbs::top::run(global, &args).await,
        Verb::Ui(args) => ui::run(global, &args).await,
        Verb::Dataplane(verb) => dataplane::run(global, verb).await,
        Verb::Trace(args) => verbs::trace::run(global, &args).await,
        Verb::Why(args) => verbs::why::run(global, &args).await,
        Verb::Check(args) => verbs::check::run(global, &args).await,
        Verb::Connectivity(verb) => verbs::connectivity::run(global, verb).await,
        Verb::Network(verb) => verbs::network::run(global, verb).await,
        Verb::Policy(verb) => verbs::policy::run(global, verb).await,
        Verb::Notify(verb) => verbs::notify::run(global, verb).await,
        Verb::Member(verb) => members::member(global, verb).await,
        Verb::Snapshot(verb) => snapshot::run(global, verb).await,
        Verb::Debug(args) => debug::run(global, &args).await,
        Verb::Operator(verb) => members::operator(global, verb).await,
        Verb::Token(verb) => verbs::token::run(global, verb).await,
        Verb::Cert(verb) => access::cert(global, verb).await,
        Verb::Auth(verb) => access::auth(global, verb).await,
        Verb::User(verb) => access::user(global, verb).await,
        Verb::Config(verb) => contexts::run(global, verb),
        Verb::Kubeconfig(args) => kubeconfig::run(global, &args).await,
    }
}

/// Writes a client configuration with one context that connects to `servers` (`host:port`) in plaintext.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_client_config(path: &Path, servers: &[String]) -> anyhow::Result<()> {
    config::write_value(path, &config::dev_config(servers))
        .map_err(|failure| anyhow::anyhow!(failure.text_without_prefix()))
}

/// Writes a kubeconfig with which kubectl connects in plaintext to the REST API at `address`.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_kubeconfig(path: &Path, address: SocketAddr) -> anyhow::Result<()> {
    let namespace = fairlead_proto::model::DEFAULT_NAMESPACE.to_owned();
    let target = Target { servers: Vec::new(), namespace, namespace_given: false, credentials: None, token: None };
    config::write_value(path, &config::kubeconfig(&format!("http://{address}"), &target))
        .map_err(|failure| anyhow::anyhow!(failure.text_without_prefix()))
}
