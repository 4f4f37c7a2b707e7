//! Resolves a Service's name as this node's programs would, for `fairlead check` and `fairlead why`.
//!
//! The agent asks its own DNS listener and the host's resolver, and reports what they returned. The caller compares the
//! results with the Service.
//!
//! Invariant: cluster names are sent to the host's resolver only if it is configured to use node-local DNS.

mod clashes;
pub(crate) mod comparison;
mod host_config;
pub(crate) mod host_name;
mod host_resolver;
mod listener;

pub(super) use comparison::examine;
pub use host_resolver::is_missing_name;

use fairlead_proto::v1::{LookupOutcome, LookupResolver, NameLookup, ResolveAnswer, ResolveQuery};
use fairlead_server_dns::host_resolvers::HostFiles;
use host_config::HostConfig;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

/// Time limit for all look-ups of one query, which run concurrently. The server waits 5 s for the response.
const TIME_LIMIT: Duration = Duration::from_secs(3);
/// Maximum number of addresses reported for one look-up.
const MAX_ADDRESSES: usize = 4_096;

/// Looks up the Service's name. `listener` is the address of the agent's DNS listener, and `namespace` the network
/// namespace that the agent serves if that is not the host's. Blocks for up to [`TIME_LIMIT`].
pub(super) fn resolve(query: &ResolveQuery, listener: Option<SocketAddr>, namespace: Option<&Path>) -> ResolveAnswer {
    let deadline = Instant::now() + TIME_LIMIT;
    let name = full_name(query);
    // The programs in another namespace do not use the host's resolver.
    let (names, mut skipped) = match namespace {
        Some(_) => (Vec::new(), Vec::new()),
        None => plan_host_lookups(query, &HostFiles::read_behind_vpn(Path::new("/")), listener),
    };
    let pending: Vec<_> = names.into_iter().map(host_resolver::PendingLookup::start).collect();
    let mut lookups = vec![match listener {
        Some(address) => listener::look_up(address, &name, namespace, TIME_LIMIT),
        None => unresolved(LookupResolver::NodeLocal, &name, LookupOutcome::NotConfigured, "it is turned off"),
    }];
    lookups.extend(pending.into_iter().map(|lookup| lookup.wait(deadline)));
    lookups.append(&mut skipped);
    ResolveAnswer { lookups }
}

fn full_name(query: &ResolveQuery) -> String {
    format!("{}.{}.svc.{}", query.name, query.namespace, query.domain.trim_end_matches('.'))
}

/// Returns the names to send to the host's resolver, and a result for each name that must not be sent.
fn plan_host_lookups(
    query: &ResolveQuery,
    files: &HostFiles,
    listener: Option<SocketAddr>,
) -> (Vec<String>, Vec<NameLookup>) {
    let name = full_name(query);
    let skip = |name: &str, outcome, reason: &str| vec![unresolved(LookupResolver::Host, name, outcome, reason)];
    let config = match HostConfig::from_files(files) {
        Ok(config) => config,
        Err(error) => return (Vec::new(), skip(&name, LookupOutcome::NotExamined, &error)),
    };
    let installed = HostConfig::as_installed(files);
    let lost = |name: &str| skip(name, LookupOutcome::Failed, "another program has undone `fairlead dns install`");
    if !config.uses_node_local_dns(listener) {
        if installed.uses_node_local_dns(listener) {
            return (Vec::new(), lost(&name));
        }
        let reason = "node-local DNS is not among its name servers";
        return (Vec::new(), skip(&name, LookupOutcome::NotConfigured, reason));
    }
    let domain = query.domain.trim_end_matches('.');
    let (short_name, suffix) = match query.namespace.as_str() {
        "default" => (query.name.clone(), format!("default.svc.{domain}")),
        namespace => (format!("{}.{namespace}", query.name), format!("svc.{domain}")),
    };
    if config.searches(&suffix) {
        return (vec![name, short_name], Vec::new());
    }
    if installed.searches(&suffix) {
        return (vec![name], lost(&short_name));
    }
    (vec![name], skip(&short_name, LookupOutcome::NotConfigured, &format!("its search list lacks {suffix}")))
}

/// Returns the result of a look-up that produced no address.
fn unresolved(resolver: LookupResolver, name: &str, outcome: LookupOutcome, message: &str) -> NameLookup {
    NameLookup {
        resolver: resolver.into(),
        name: name.to_owned(),
        outcome: outcome.into(),
        message: message.to_owned(),
        ..NameLookup::default()
    }
}

/// Returns the result of a look-up that produced `addresses`.
fn resolved(resolver: LookupResolver, name: &str, mut addresses: Vec<IpAddr>) -> NameLookup {
    addresses.sort_unstable();
    addresses.dedup();
    NameLookup {
        addresses: addresses.iter().take(MAX_ADDRESSES).map(IpAddr::to_string).collect(),
        truncated: addresses.len() > MAX_ADDRESSES,
        ..unresolved(resolver, name, LookupOutcome::Resolved, "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(namespace: &str, config: Result<&str, &str>) -> (Vec<String>, Vec<(String, LookupOutcome)>) {
        let query = ResolveQuery { namespace: namespace.into(), name: "web".into(), domain: "cluster.test".into() };
        let files = match config {
            Ok(text) => HostFiles { resolv_conf: Some(text.into()), ..HostFiles::default() },
            Err(error) => {
                HostFiles { problems: vec![("etc/resolv.conf".into(), error.into())], ..HostFiles::default() }
            }
        };
        let (names, skipped) = plan_host_lookups(&query, &files, None);
        (names, skipped.iter().map(|lookup| (lookup.name.clone(), lookup.outcome())).collect())
    }

    #[test]
    fn configured_host_is_asked_for_full_and_short_name() {
        let config = Ok("nameserver 169.254.74.53\nsearch default.svc.cluster.test svc.cluster.test\n");
        assert_eq!(plan("default", config), (vec!["web.default.svc.cluster.test".into(), "web".into()], vec![]));
        assert_eq!(plan("shop", config), (vec!["web.shop.svc.cluster.test".into(), "web.shop".into()], vec![]));
    }

    #[test]
    fn short_name_is_not_sent_without_its_search_domain() {
        let (names, skipped) = plan("default", Ok("nameserver 169.254.74.53\nsearch example.com\n"));
        assert_eq!(names, ["web.default.svc.cluster.test"]);
        assert_eq!(skipped, [("web".to_owned(), LookupOutcome::NotConfigured)]);
    }

    #[test]
    fn nothing_is_sent_to_other_resolvers() {
        let name = "web.default.svc.cluster.test".to_owned();
        let foreign = Ok("nameserver 192.0.2.53\nsearch default.svc.cluster.test svc.cluster.test\n");
        assert_eq!(plan("default", foreign), (vec![], vec![(name.clone(), LookupOutcome::NotConfigured)]));
        assert_eq!(plan("default", Err("permission denied")), (vec![], vec![(name, LookupOutcome::NotExamined)]));
    }

    #[test]
    fn set_up_that_another_program_has_undone_is_a_failure() {
        let query = ResolveQuery { namespace: "default".into(), name: "web".into(), domain: "test".into() };
        let installed_copy = Some("nameserver 169.254.74.53\nsearch default.svc.test\n".into());
        for current in ["nameserver 192.0.2.53\n", "nameserver 169.254.74.53\nsearch example.com\n"] {
            let resolv_conf = Some(current.into());
            let files = HostFiles { resolv_conf, installed_copy: installed_copy.clone(), ..HostFiles::default() };
            let (_, skipped) = plan_host_lookups(&query, &files, None);
            assert_eq!(skipped.iter().map(NameLookup::outcome).collect::<Vec<_>>(), [LookupOutcome::Failed]);
        }
    }

    #[test]
    fn agent_in_another_namespace_ignores_host_resolver() {
        let answer = resolve(&ResolveQuery::default(), None, Some(Path::new("/run/netns/dev")));
        let results: Vec<_> = answer.lookups.iter().map(|lookup| (lookup.resolver(), lookup.outcome())).collect();
        assert_eq!(results, [(LookupResolver::NodeLocal, LookupOutcome::NotConfigured)]);
    }
}
