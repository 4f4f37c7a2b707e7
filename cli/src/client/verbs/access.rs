//! The `cert`, `auth` and `user` commands, which manage certificates, role bindings and user credentials.

use crate::client::Session;
use crate::client::config::{self, Target};
use crate::client::connect::{InterceptedChannel, ServerPool};
use crate::client::diagnosis::findings::TextOrJson;
use crate::client::failure::Failure;
use crate::client::output::{print, to_yaml_string};
use crate::client::retry::RequestKind;
use crate::client::table::Aligner;
use crate::options::GlobalOptions;
use crate::options::duration::parse_timeout;
use clap::{Args, Subcommand, ValueEnum};
use fairlead_proto::tls::{self, Credentials};
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::revocations_client::RevocationsClient;
use fairlead_proto::v1::{
    BindRequest, BindResponse, CertificatesRequest, CreateUserTokenRequest, DeleteUserTokenRequest, IssueUserRequest,
    ListBindingsRequest, ListRevocationsRequest, ListUserTokensRequest, RetireAuthorityRequest,
    RevokeCertificatesRequest, RoleBinding, RotateAuthorityRequest, UnbindRequest,
};
use fairlead_server::maintenance::certificates;
use std::path::PathBuf;
use std::time::Duration;

/// Selects one of the cluster's two CAs.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum CaPurpose {
    /// The CA for API traffic between servers and agents or users
    Client,
    /// The CA for traffic between servers
    Peer,
}

/// A role that can be bound to a user or group.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Role {
    /// Read objects
    Viewer,
    /// Read, create, update and delete objects
    Editor,
    /// Full access
    Admin,
}

/// A permission that `auth can-i` checks.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Permission {
    /// Read objects
    Read,
    /// Create, update and delete objects
    Write,
    /// Manage role bindings and the cluster
    Admin,
}

/// Subcommands of `cert`.
#[derive(Debug, Subcommand)]
pub enum CertVerb {
    /// Create the CAs and an admin client configuration for a new multi-server cluster; copy DIR/ca to pki/ca in each
    /// initial member's data directory
    Init {
        /// Directory to write the CAs and admin.yaml to; created if missing
        dir: PathBuf,
    },
    /// Show the CAs and the certificates of the server that responds
    Status,
    /// Create a new generation of a CA to sign all new certificates; older generations stay trusted until retired
    Rotate {
        /// CA to rotate
        #[arg(value_enum)]
        authority: CaPurpose,
    },
    /// Stop trusting an old generation of a CA
    Retire {
        /// CA that the generation belongs to
        #[arg(value_enum)]
        authority: CaPurpose,
        /// Generation to retire, as shown by `fairlead cert status`
        generation: u32,
        /// Retire the generation even if certificates that it signed may still be in use
        #[arg(long)]
        force: bool,
    },
    /// Revoke every certificate issued to a user or node so far, and close its connections; certificates issued
    /// afterwards are valid
    Revoke {
        /// User or node, as user:NAME or node:NAME
        subject: String,
    },
    /// List the users and nodes whose certificates have been revoked
    Revocations,
}

/// Subcommands of `auth`.
#[derive(Debug, Subcommand)]
pub enum AuthVerb {
    /// Check whether you have a permission in a namespace; exits with 1 if you do not
    CanI {
        /// Permission to check
        #[arg(value_enum)]
        verb: Permission,
        /// Check the permission cluster-wide instead of in one namespace
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show the identity and groups that you are authenticated as
    Whoami,
    /// Grant a role to a user or group, in the namespace given with -n or otherwise cluster-wide
    Bind {
        /// User or group, as user:NAME or group:NAME
        subject: String,
        /// Role to grant
        #[arg(long, value_enum)]
        role: Role,
    },
    /// Remove the role of a user or group, in the namespace given with -n or otherwise the cluster-wide one
    Unbind {
        /// User or group, as user:NAME or group:NAME
        subject: String,
    },
    /// List role bindings
    List,
}

/// Subcommands of `user`.
#[derive(Debug, Subcommand)]
pub enum UserVerb {
    /// Create a key and certificate for a user and print its client configuration; grant access with --role or
    /// `fairlead auth bind`
    Create(CreateUserArgs),
    /// List who has access: users with their groups, roles, certificates and tokens
    List {
        /// Output format
        #[arg(short, long, value_enum, default_value = "text")]
        output: TextOrJson,
    },
    /// End a user's access: revoke its certificates, delete its tokens and roles, and close its connections
    Delete {
        /// Name of the user, as shown by `fairlead user list`
        name: String,
    },
    /// Create, list and delete bearer tokens, for use with kubectl, --token-file and programs without a client
    /// certificate
    #[command(subcommand)]
    Token(UserTokenVerb),
}

/// Subcommands of `user token`.
#[derive(Debug, Subcommand)]
pub enum UserTokenVerb {
    /// Create a bearer token for a user; it is printed only once. Grant access with `fairlead auth bind`
    Create(CreateUserTokenArgs),
    /// List bearer tokens, without their secrets
    List,
    /// Revoke a bearer token; new requests are rejected immediately and open watches end within seconds
    Delete {
        /// Token ID, as shown by `fairlead user token list`
        id: String,
    },
}

/// Flags of `user token create`.
#[derive(Args, Debug)]
pub struct CreateUserTokenArgs {
    /// Name of the user that the token authenticates
    name: String,
    /// Group that the user belongs to; can be repeated
    #[arg(long)]
    group: Vec<String>,
    /// How long the token is valid, from 1s to 8760h
    #[arg(long, default_value = "24h", value_parser = parse_timeout)]
    ttl: Duration,
    /// Note to show in `fairlead user token list`
    #[arg(long, default_value = "")]
    description: String,
}

/// Flags of `user create`.
#[derive(Args, Debug)]
pub struct CreateUserArgs {
    /// Name of the user
    name: String,
    /// Group that the user belongs to; can be repeated
    #[arg(long)]
    group: Vec<String>,
    /// How long the certificate is valid, such as 720h; 0 means one year
    #[arg(long, default_value = "8760h", value_parser = parse_timeout)]
    ttl: Duration,
    /// Also grant this role, in the namespace given with -n or otherwise cluster-wide. The configuration then works with
    /// both kubectl and fairlead
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// With --role, the name or address under which the user reaches a server, such as one of its TLS names [default: the
    /// servers' addresses]
    #[arg(long, requires = "role")]
    host: Option<String>,
}

/// Returns the command-line spelling of an enum value, which the API also uses.
pub(super) fn value_name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Rounds a lifetime up to whole seconds. Rounding down could give 0, which means the default or no expiry.
pub fn ttl_seconds(ttl: Duration) -> u64 {
    ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0)
}

pub(super) fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

pub(super) fn print_table(headers: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> Result<(), Failure> {
    let headers = headers.iter().map(|header| (*header).to_owned()).collect();
    let rows: Vec<Vec<String>> = std::iter::once(headers).chain(rows).collect();
    print(&Aligner::default().render(&rows))
}

type Client = AccessClient<InterceptedChannel>;

/// Runs `cert`.
///
/// # Errors
/// Fails if no server responds, the request is rejected, or `cert init` cannot create its files.
pub async fn cert(global: &GlobalOptions, verb: CertVerb) -> Result<(), Failure> {
    if let CertVerb::Init { dir } = &verb {
        let servers = if global.server.is_empty() { vec!["127.0.0.1:7400".to_owned()] } else { global.server.clone() };
        certificates::init(dir, &servers).map_err(|error| Failure::local(error.to_string()))?;
        return print(&format!(
            "created the CAs in {0}/ca; copy that directory to pki/ca in the data directory of each initial \
                 member, and keep no other copy\nwrote the admin client configuration to {0}/admin.yaml\n",
            dir.display()
        ));
    }
    let Session { servers, .. } = global.session()?;
    match verb {
        CertVerb::Init { .. } => Ok(()),
        CertVerb::Status => {
            let list = async |mut client: Client, request| client.certificates(request).await;
            let response = servers.access(CertificatesRequest {}, list).await?;
            let rows = response.certificates.into_iter().map(|certificate| {
                let label = if certificate.member.is_empty() {
                    certificate.what
                } else {
                    format!("{} of {}", certificate.what, certificate.member)
                };
                let generation =
                    if certificate.generation == 0 { String::new() } else { certificate.generation.to_string() };
                let signs = if certificate.generation == 0 { String::new() } else { yes_or_no(certificate.signs) };
                vec![
                    label,
                    generation,
                    signs,
                    certificate.not_before,
                    certificate.not_after,
                    certificate.sha256.chars().take(16).collect(),
                ]
            });
            print_table(&["CERTIFICATE", "GENERATION", "SIGNS", "FROM", "TO", "SHA-256"], rows)
        }
        CertVerb::Rotate { authority } => {
            let request = RotateAuthorityRequest { purpose: value_name(authority) };
            let rotate = async |channel, request| Client::new(channel).rotate_authority(request).await;
            let rotated = servers.send_admin_change(request, rotate).await?;
            let (authority, generation) = (value_name(authority), rotated.generation);
            print(&format!(
                "{authority} CA generation {generation} now signs new certificates; retire generation {} once \
                     all certificates have been renewed\n",
                generation - 1
            ))
        }
        CertVerb::Retire { authority, generation, force } => {
            let request = RetireAuthorityRequest { purpose: value_name(authority), generation, force };
            let retire = async |channel, request| Client::new(channel).retire_authority(request).await;
            servers.send_admin_change(request, retire).await?;
            print(&format!("{} CA generation {generation} is no longer trusted\n", value_name(authority)))
        }
        CertVerb::Revoke { subject } => revoke(&servers, subject).await,
        CertVerb::Revocations => list_revocations(&servers).await,
    }
}

async fn revoke(servers: &ServerPool, subject: String) -> Result<(), Failure> {
    let call = async |channel: InterceptedChannel, request: tonic::Request<RevokeCertificatesRequest>| {
        RevocationsClient::new(channel).revoke_certificates(request).await
    };
    let request = RevokeCertificatesRequest { subject: subject.clone() };
    for warning in servers.send_admin_change(request, call).await?.warnings {
        eprintln!("warning: {warning}");
    }
    print(&format!("revoked every certificate issued to {subject} so far\n"))
}

async fn list_revocations(servers: &ServerPool) -> Result<(), Failure> {
    let call = async |channel: InterceptedChannel, request: ListRevocationsRequest| {
        RevocationsClient::new(channel).list_revocations(request).await
    };
    let response = servers.send(ListRevocationsRequest {}, RequestKind::Read, call).await?;
    let rows = response.revocations.into_iter().map(|revocation| {
        vec![revocation.subject, revocation.revoked, revocation.revoked_by, revocation.ca_generation.to_string()]
    });
    print_table(&["SUBJECT", "REVOKED", "REVOKED BY", "CA GENERATION"], rows)
}

/// Runs `auth`.
///
/// # Errors
/// Fails if no server responds or the request is rejected. Returns [`Failure::Silent`] if `can-i` is denied.
pub async fn auth(global: &GlobalOptions, verb: AuthVerb) -> Result<(), Failure> {
    let Session { servers, namespace, namespace_given } = global.scoped_session()?;
    let scope = if namespace_given { namespace.clone() } else { String::new() };
    match verb {
        AuthVerb::CanI { verb, all_namespaces } => {
            let namespace = if all_namespaces { String::new() } else { namespace };
            let response = servers.can_i(&value_name(verb), &namespace).await?;
            print(&format!("{}\n", yes_or_no(response.allowed)))?;
            if response.allowed {
                return Ok(());
            }
            eprintln!("{}", response.reason);
            Err(Failure::Silent)
        }
        AuthVerb::Whoami => {
            let response = servers.can_i("", "").await?;
            let groups =
                if response.groups.is_empty() { String::new() } else { format!(" ({})", response.groups.join(", ")) };
            let token_suffix = if response.authentication.starts_with("token ") {
                format!(" by {}", response.authentication)
            } else {
                String::new()
            };
            print(&format!("{}{groups}{token_suffix}\n", response.identity))
        }
        AuthVerb::Bind { subject, role } => {
            let binding = RoleBinding { subject, role: value_name(role), namespace: scope };
            print(&format!("{}\n", bind(&servers, binding).await?))
        }
        AuthVerb::Unbind { subject } => {
            let request = UnbindRequest { subject: subject.clone(), namespace: scope.clone() };
            servers
                .send_admin_change(request, async |channel, request| Client::new(channel).unbind(request).await)
                .await?;
            print(&format!("removed the role binding of {subject} {}\n", describe_scope(&scope)))
        }
        AuthVerb::List => {
            let list = async |mut client: Client, request| client.list_bindings(request).await;
            let response = servers.access(ListBindingsRequest { namespace: scope }, list).await?;
            let rows = response.bindings.into_iter().map(|binding| {
                let scope = if binding.namespace.is_empty() { "<all>".to_owned() } else { binding.namespace };
                vec![binding.subject, binding.role, scope]
            });
            print_table(&["SUBJECT", "ROLE", "NAMESPACE"], rows)
        }
    }
}

fn describe_scope(namespace: &str) -> String {
    if namespace.is_empty() { "in the whole cluster".to_owned() } else { format!("in namespace {namespace}") }
}

/// Runs `user`.
///
/// # Errors
/// Fails if no server responds, the request is rejected, or a key cannot be generated.
pub async fn user(global: &GlobalOptions, verb: UserVerb) -> Result<(), Failure> {
    let args = match verb {
        UserVerb::Create(args) => args,
        UserVerb::List { output } => return super::users::list(global, output).await,
        UserVerb::Delete { name } => return super::users::delete(global, &name).await,
        UserVerb::Token(verb) => return user_token(global, verb).await,
    };
    let mut target = global.target()?;
    let Session { servers, .. } = if args.role.is_some() { global.scoped_session()? } else { global.session()? };
    if let Some(host) = args.host {
        let host = if host.parse::<std::net::Ipv6Addr>().is_ok() { format!("[{host}]") } else { host };
        let port = target.servers.first().and_then(|server| server.rsplit(':').next()).unwrap_or_default();
        target.servers = vec![config::parse_address(&format!("{host}:{port}"))?];
    }
    let to_failure = |error: tls::TlsError| Failure::local(error.to_string());
    let (key, certificate_request) = tls::certificate_request(&[]).map_err(to_failure)?;
    let request = IssueUserRequest {
        name: args.name.clone(),
        groups: args.group,
        certificate_request,
        ttl_seconds: ttl_seconds(args.ttl),
    };
    let response =
        servers.access(request, async |mut client: Client, request| client.issue_user(request).await).await?;
    let credentials = Credentials { ca: response.ca, certificate: response.certificate, key };
    let Some(role) = args.role else {
        print(&certificates::render_client_config("fairlead", &args.name, &target.servers, &credentials))?;
        eprintln!("No role was granted. To grant one, run `fairlead auth bind user:{} --role viewer`.", args.name);
        print_import_command(&args.name);
        return Ok(());
    };
    let scope = global.namespace.clone().unwrap_or_default();
    let binding = RoleBinding { subject: format!("user:{}", args.name), role: value_name(role), namespace: scope };
    eprintln!("{}", bind(&servers, binding).await?);
    let target = Target { credentials: Some(credentials), token: None, ..target };
    let mut document = config::kubeconfig(&super::kubeconfig::default_url(&target)?, &target);
    config::add_grpc_servers(&mut document, &target.servers);
    print(&to_yaml_string(&document)?)?;
    print_import_command(&args.name);
    Ok(())
}

/// Says what the new user has to do with the configuration that was just printed.
fn print_import_command(user: &str) {
    use std::os::unix::fs::PermissionsExt as _;
    let redirected_to = std::fs::read_link("/proc/self/fd/1").ok().filter(|path| path.is_file());
    let is_shared = |path: &std::path::PathBuf| path.metadata().is_ok_and(|it| it.permissions().mode() & 0o044 != 0);
    if redirected_to.as_ref().is_some_and(is_shared) {
        eprintln!("warning: other users of this host may be able to read the file; restrict it with `chmod 600`");
    }
    let file = redirected_to.and_then(|path| Some(path.file_name()?.to_str()?.to_owned()));
    let needs_no_quotes = |name: &String| name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.@+".contains(it));
    let file = file.filter(needs_no_quotes).unwrap_or_else(|| format!("{user}.yaml"));
    crate::console::write_lines(
        std::io::stderr(),
        &format!("The file has a private key. Give it only to {user}, who runs:\n\n  fairlead config import {file}"),
    );
}

/// Grants a role, and returns the sentence that says so.
async fn bind(servers: &ServerPool, binding: RoleBinding) -> Result<String, Failure> {
    let granted =
        format!("granted role {} to {} {}", binding.role, binding.subject, describe_scope(&binding.namespace));
    let bind = async |channel, request| Client::new(channel).bind(request).await;
    let BindResponse { warning } = servers.send_admin_change(BindRequest { binding: Some(binding) }, bind).await?;
    if !warning.is_empty() {
        eprintln!("warning: {warning}");
    }
    Ok(granted)
}

async fn user_token(global: &GlobalOptions, verb: UserTokenVerb) -> Result<(), Failure> {
    let Session { servers, .. } = global.session()?;
    match verb {
        UserTokenVerb::Create(args) => {
            let request = CreateUserTokenRequest {
                name: args.name,
                groups: args.group,
                // Not rounded up, so that the server rejects a lifetime below its minimum.
                ttl_seconds: args.ttl.as_secs(),
                description: args.description,
            };
            let create = async |channel, request| Client::new(channel).create_user_token(request).await;
            let created = servers.send_admin_change(request, create).await?;
            eprintln!("The token expires at {} and will not be shown again.", created.expires);
            print(&format!("{}\n", created.token))
        }
        UserTokenVerb::List => {
            let list = async |mut client: Client, request| client.list_user_tokens(request).await;
            let response = servers.access(ListUserTokensRequest {}, list).await?;
            let rows = response.tokens.into_iter().map(|token| {
                let expires = if token.expired { "<expired>".to_owned() } else { token.expires };
                let groups = token.groups.join(",");
                vec![token.id, token.name, groups, expires, token.created, token.created_by, token.description]
            });
            print_table(&["ID", "USER", "GROUPS", "EXPIRES", "CREATED", "CREATED BY", "DESCRIPTION"], rows)
        }
        UserTokenVerb::Delete { id } => {
            let request = DeleteUserTokenRequest { id: id.clone() };
            let delete = async |channel, request| Client::new(channel).delete_user_token(request).await;
            servers.send_admin_change(request, delete).await?;
            print(&format!("usertoken/{id} deleted\n"))
        }
    }
}
