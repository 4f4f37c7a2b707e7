//! The `token` command, which manages join tokens.

use super::access::{print_table, ttl_seconds, value_name, yes_or_no};
use crate::client::Session;
use crate::client::connect::{InterceptedChannel, ServerPool};
use crate::client::failure::Failure;
use crate::client::installation::firewall;
use crate::client::output::print;
use crate::options::GlobalOptions;
use crate::options::duration::parse_timeout;
use crate::options::join_token::AddressedToken;
use clap::{Args, Subcommand, ValueEnum};
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::{CreateTokenRequest, DeleteTokenRequest, ListTokensRequest};
use std::time::Duration;

type Client = AccessClient<InterceptedChannel>;

/// The kind of process that may join with a token.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum JoinRole {
    /// Let agents join as nodes
    Agent,
    /// Let servers join as members
    Server,
}

/// Subcommands of `token`.
#[derive(Debug, Subcommand)]
pub enum TokenVerb {
    /// Create a join token for agents or servers; it is printed only once
    Create(CreateTokenArgs),
    /// List join tokens, without their secrets
    List,
    /// Revoke a join token
    Delete {
        /// Token ID, as shown by `fairlead token list`
        id: String,
    },
}

/// Flags of `token create`.
#[derive(Args, Debug)]
pub struct CreateTokenArgs {
    /// Kind of process that may join with the token
    #[arg(long, value_enum, default_value = "agent")]
    role: JoinRole,
    /// How long the token is valid, such as 30m or 24h; 0 means that it never expires
    #[arg(long, default_value = "1h", value_parser = parse_timeout)]
    ttl: Duration,
    /// Allow only one agent or server to join with the token
    #[arg(long)]
    single_use: bool,
    /// Note to show in `fairlead token list`
    #[arg(long, default_value = "")]
    description: String,
    /// Print a whole `fairlead join` command, whose token also has the servers' addresses
    #[arg(long)]
    print_join_command: bool,
}

/// Runs `token`.
///
/// # Errors
/// Fails if no server responds or the request is rejected.
pub async fn run(global: &GlobalOptions, verb: TokenVerb) -> Result<(), Failure> {
    let Session { servers, .. } = global.session()?;
    match verb {
        TokenVerb::Create(args) => {
            let request = CreateTokenRequest {
                role: value_name(args.role),
                ttl_seconds: ttl_seconds(args.ttl),
                single_use: args.single_use,
                description: args.description,
            };
            let text = match args.print_join_command {
                true => create_join_command(&servers, request).await?,
                false => create(&servers, request).await?,
            };
            print(&format!("{text}\n"))?;
            // Scripts run the standard output as it is.
            if let Some(admission) = args.print_join_command.then(firewall::describe_own_admission).flatten() {
                crate::console::write_lines(std::io::stderr(), &format!("\n{admission}"));
            }
            Ok(())
        }
        TokenVerb::List => {
            let list = async |mut client: Client, request| client.list_tokens(request).await;
            let response = servers.access(ListTokensRequest {}, list).await?;
            let rows = response.tokens.into_iter().map(|token| {
                let expires = match (token.expired, token.expires.is_empty()) {
                    (true, _) => "<expired>".to_owned(),
                    (_, true) => "<never>".to_owned(),
                    _ => token.expires,
                };
                let uses = token.uses.to_string();
                vec![token.id, token.role, expires, yes_or_no(token.single_use), uses, token.used_by, token.description]
            });
            print_table(&["ID", "ROLE", "EXPIRES", "SINGLE-USE", "USES", "USED BY", "DESCRIPTION"], rows)
        }
        TokenVerb::Delete { id } => {
            let request = DeleteTokenRequest { id: id.clone() };
            servers
                .send_admin_change(request, async |channel, request| Client::new(channel).delete_token(request).await)
                .await?;
            print(&format!("token/{id} deleted\n"))
        }
    }
}

/// Creates a join token and returns it.
pub async fn create(servers: &ServerPool, request: CreateTokenRequest) -> Result<String, Failure> {
    let create = async |channel, request| Client::new(channel).create_token(request).await;
    Ok(servers.send_admin_change(request, create).await?.token)
}

/// Creates a join token and returns the `fairlead join` command that uses it.
pub async fn create_join_command(servers: &ServerPool, request: CreateTokenRequest) -> Result<String, Failure> {
    let (members, is_server) = (servers.status().await?.members, request.role == "server");
    let addresses = members.into_iter().map(|member| member.grpc_address).filter(|address| !address.is_empty());
    let token = create(servers, request).await?.parse().map_err(|error| Failure::local(format!("{error}")))?;
    Ok(AddressedToken { servers: addresses.collect(), token }.join_command(is_server))
}
