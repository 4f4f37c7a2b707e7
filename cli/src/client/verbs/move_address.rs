//! The `move` command: gives the LoadBalancer addresses of Services another owner.

use crate::client::failure::Failure;
use crate::client::output::print;
use crate::client::targets::Targets;
use crate::client::{Session, programmed};
use crate::options::{GlobalOptions, duration};
use clap::Args;
use fairlead_proto::model::{Key, annotations};
use fairlead_proto::v1::{Input, Kind, UpdateRequest, WriteOptions, input};
use std::time::Duration;

/// Maximum number of attempts to update a Service when concurrent writes conflict.
const MAX_ATTEMPTS: u32 = 8;

/// Flags of `move`.
#[derive(Args, Debug)]
pub struct MoveArgs {
    /// Services whose addresses to move: service NAME… or service/NAME
    #[arg(value_name = "KIND NAME", required = true)]
    targets: Vec<String>,
    /// The new owner [default: the first preferred node that can take the address]
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// Maximum time to wait for all nodes to program the change
    #[arg(long, default_value = "30s", value_parser = duration::parse)]
    timeout: Duration,
}

/// Runs `move`.
///
/// # Errors
/// Fails at the first Service whose addresses the node cannot take.
pub async fn run(global: &GlobalOptions, args: &MoveArgs) -> Result<(), Failure> {
    let targets = Targets::parse(&args.targets)?;
    if targets.named.is_empty() || targets.named.iter().any(|(resource, _)| resource.kind != Kind::Service) {
        return Err(Failure::local("name a Service, as in `fairlead move service/web`"));
    }
    let session = global.session()?;
    let key_of = |name: &str| Key::new(Kind::Service, session.namespace.as_str(), name);
    // A misspelt name must not leave the command half done.
    for (_, name) in &targets.named {
        session.get_object(&key_of(name)).await?;
    }
    for (_, name) in &targets.named {
        let key = key_of(name);
        let revision = request_move(&session, &key, args.to.as_deref().unwrap_or_default()).await?;
        programmed::wait(&session, revision, args.timeout).await?;
        let moved = session.get_object(&key).await?;
        for assignment in moved.as_service().iter().flat_map(|service| &service.assignments) {
            print(&format!("service/{name} has {} on node {}\n", assignment.ip, assignment.nodes.join(", ")))?;
        }
    }
    Ok(())
}

/// Returns the revision at which the move is in effect.
async fn request_move(session: &Session, key: &Key, node: &str) -> Result<u64, Failure> {
    let mut attempt = 1;
    loop {
        let mut object = session.get_object(key).await?;
        if let Some(metadata) = object.metadata_mut() {
            metadata.annotations.insert(annotations::MOVE_TO.to_owned(), node.to_owned());
        }
        let input = Some(Input { form: Some(input::Form::Object(object)) });
        match session.servers.update(UpdateRequest { input, options: Some(WriteOptions::default()) }).await {
            Err(failure) if failure.is_conflict() && attempt < MAX_ATTEMPTS => attempt += 1,
            result => return Ok(result?.revision),
        }
    }
}
