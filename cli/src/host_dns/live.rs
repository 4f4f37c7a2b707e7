//! Runs the agent's comparison of the host's live state, which `fairlead check` gets through the servers.

use super::render::Settings;
use super::{differences, generated_file, read_files, warn};
use fairlead_agent::internal::compare_host_resolver;
use fairlead_proto::v1::OutsideDnsAnswer;
use fairlead_server_dns::host_resolvers::resolv_conf::DNS_PORT;
use fairlead_server_dns::inspect::Request;

/// Compares the host with the help of the first name server in `settings`. `hidden` says which names to examine.
pub async fn compare(settings: &Settings, hidden: Request) -> OutsideDnsAnswer {
    let Some(first) = settings.name_servers.first() else { return OutsideDnsAnswer::default() };
    let listener = (*first, DNS_PORT).into();
    tokio::task::spawn_blocking(move || compare_host_resolver(listener, hidden)).await.unwrap_or_default()
}

/// Completes a set-up whose steps are done, and warns of each difference that remains.
pub async fn report_differences(settings: &Settings, hidden: Request) {
    // The comparison reports a missing `domain` line, so it needs no second message.
    let _ = generated_file::keep_own_domain(&read_files());
    let comparison = compare(settings, hidden).await;
    differences::describe(&comparison).iter().for_each(|difference| warn(&difference.to_string()));
}
