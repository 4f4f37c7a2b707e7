//! Says what a deletion has left behind. The deletion has succeeded by then, so nothing here fails.

use crate::client::Session;
use crate::client::diagnosis::workloads::selected_by;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::kinds::PODS;
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::model::{DEFAULT_NAMESPACE, exposed};
use fairlead_proto::v1::{Object, Service};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;

/// How long a command waits for facts that only decide on a warning.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of hosts that a warning names.
const MAX_LISTED_HOSTS: usize = 10;

/// Warns of each deleted node whose host is also a server.
pub(super) async fn warn_of_members(session: &Session, nodes: &[&str]) {
    if nodes.is_empty() {
        return;
    }
    let Ok(Ok(status)) = timeout(LOOKUP_TIMEOUT, session.servers.status()).await else { return };
    for member in status.members.iter().filter(|member| nodes.contains(&member.name.as_str())) {
        let name = &member.name;
        let role = if member.voter { "a server that counts towards the quorum" } else { "a server" };
        let next_step = if member.error.is_empty() {
            "to take the whole host out, run `fairlead leave` on it".to_owned()
        } else {
            format!("if the host is gone for good, run `fairlead delete host {name}`")
        };
        eprintln!("Warning: {name} is still {role}; {next_step}");
    }
}

/// Warns if hosts still have the workloads that `fairlead expose` declared for a deleted Service.
pub(super) async fn warn_of_exposures(session: &Session, service: &Service) {
    let (Some(metadata), Some(spec)) = (&service.metadata, &service.spec) else { return };
    let (namespace, name) = (&metadata.namespace, &metadata.name);
    if spec.selector.get(exposed::LABEL) != Some(name) {
        return;
    }
    let Ok(hosts) = timeout(LOOKUP_TIMEOUT, find_exposing_hosts(session, service, namespace, name)).await else {
        return;
    };
    if hosts.is_empty() {
        return;
    }
    let mut listed: Vec<String> = hosts.iter().take(MAX_LISTED_HOSTS).cloned().collect();
    if hosts.len() > MAX_LISTED_HOSTS {
        listed.push(format!("and {} more", hosts.len() - MAX_LISTED_HOSTS));
    }
    let flag = if namespace == DEFAULT_NAMESPACE { String::new() } else { format!(" -n {namespace}") };
    let port = spec.ports.first().map_or(1, |port| port.port);
    eprintln!("Warning: {name} is still exposed on {}, so its pods remain. On each host, run:", listed.join(", "));
    eprintln!("  sudo fairlead expose port {port} --name {name}{flag} --remove");
}

async fn find_exposing_hosts(session: &Session, service: &Service, namespace: &str, name: &str) -> BTreeSet<String> {
    let labels = format!("{}={name}", exposed::LABEL);
    let filter =
        Filter { namespace: namespace.to_owned(), labels, chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
    let (pods, inactive) =
        tokio::join!(session.list_stored(&PODS, &filter), session.servers.inactive_workloads(namespace));
    let (pods, inactive) = (pods.unwrap_or_default(), inactive.unwrap_or_default());
    let declared = pods.iter().filter(|pod| WorkloadAnnotations::parse(&pod.metadata().annotations).is_some());
    let running = declared.filter_map(Object::as_pod).filter_map(|pod| Some(pod.spec.as_ref()?.node_name.clone()));
    let stopped = selected_by(service, &inactive.workloads).into_iter().map(|workload| workload.node.clone());
    running.chain(stopped).collect()
}
