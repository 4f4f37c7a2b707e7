//! Compares what a node's resolvers returned for a Service's name with what the Service specifies. Pure.
//!
//! Invariant: a host that was never set up for cluster DNS is never a failure in itself, and neither is an unavailable
//! listener that the host does not use.

use crate::client::agent_mode;
use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::{Finding, Level};
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::v1::{DataplaneAnswer, Endpoint, LookupOutcome, LookupResolver, NameLookup, ServiceSpec};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Maximum number of addresses listed in one finding.
const MAX_LISTED: usize = 5;
/// A DNS message is certain to hold this many addresses. Larger answers may be incomplete even over TCP.
const MAX_COMPLETE_ANSWER: usize = 2_000;
const INSTALL_COMMAND: &str = "sudo fairlead dns install";
const AGENT_LOG_COMMAND: &str = "journalctl -u fairlead-agent";

/// What the name of a Service must resolve to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Every `required` address, and no address that is not `allowed`.
    Addresses {
        /// The addresses that the answer must have.
        required: BTreeSet<IpAddr>,
        /// The addresses that the answer may have.
        allowed: BTreeSet<IpAddr>,
    },
    /// At least one address of an ExternalName's target.
    Alias {
        /// The value of `spec.externalName`.
        target: String,
        /// The command that shows the Service.
        describe_command: String,
    },
}

impl Expected {
    /// Returns the expectation for a Service with a ClusterIP.
    pub fn cluster_ips(spec: &ServiceSpec) -> Self {
        let addresses: BTreeSet<IpAddr> = spec.cluster_ips.iter().filter_map(|text| text.parse().ok()).collect();
        Self::Addresses { required: addresses.clone(), allowed: addresses }
    }

    /// Returns the expectation for a headless Service, given its endpoints `before` and `after` the look-ups.
    pub fn ready_endpoints(before: &[Endpoint], after: &[Endpoint]) -> Self {
        let ready = |endpoints: &[Endpoint]| -> BTreeSet<IpAddr> {
            let ready = endpoints.iter().filter(|endpoint| EndpointState::of(endpoint).is_ready());
            ready.filter_map(|endpoint| endpoint.address.parse().ok()).collect()
        };
        let (before, after) = (ready(before), ready(after));
        Self::Addresses { required: &before & &after, allowed: &before | &after }
    }

    fn is_met_by(&self, lookup: &NameLookup) -> bool {
        let Self::Addresses { required, allowed } = self else { return lookup.outcome() == LookupOutcome::Resolved };
        let actual: BTreeSet<IpAddr> = lookup.addresses.iter().filter_map(|text| text.parse().ok()).collect();
        match lookup.outcome() {
            LookupOutcome::Resolved => {
                let may_be_partial = lookup.truncated || required.len() > MAX_COMPLETE_ANSWER;
                actual.is_subset(allowed) && (may_be_partial || required.is_subset(&actual))
            }
            LookupOutcome::NoAddress => required.is_empty(),
            _ => false,
        }
    }
}

/// Lists the first few `addresses` and counts the rest.
pub fn format_addresses<T: ToString>(addresses: impl ExactSizeIterator<Item = T>) -> String {
    let omitted = addresses.len().saturating_sub(MAX_LISTED);
    let listed = addresses.take(MAX_LISTED).map(|address| address.to_string()).collect::<Vec<_>>().join(", ");
    if omitted == 0 { listed } else { format!("{listed} and {omitted} more") }
}

/// Returns the findings for one node's response. They do not name the node, and the hints of failures are commands.
pub fn evaluate(expected: &Expected, response: &DataplaneAnswer) -> Vec<Finding> {
    if agent_mode::is_dry_run(&response.mode) {
        return vec![Finding::note("name resolution was not examined: the agent runs in dry-run mode")];
    }
    let Some(answer) = &response.resolve else {
        let text = "name resolution was not examined: the agent or a server is too old";
        return vec![Finding::unexamined(text, "upgrade the servers and agents").with_topic(topic::NAME_RESOLUTION)];
    };
    let is_host = |lookup: &&NameLookup| lookup.resolver() == LookupResolver::Host;
    let was_made =
        |lookup: &NameLookup| !matches!(lookup.outcome(), LookupOutcome::NotConfigured | LookupOutcome::NotExamined);
    let node = NodeLookups {
        expected,
        listener: answer.lookups.iter().find(|lookup| lookup.resolver() == LookupResolver::NodeLocal),
        host_is_set_up: answer.lookups.iter().filter(is_host).any(was_made),
    };
    // If the name rightly does not exist, the host goes on to its other search domains, where any result is possible.
    let is_absent =
        node.listener.is_some_and(|lookup| lookup.outcome() == LookupOutcome::NoAddress && expected.is_met_by(lookup));
    let judged = answer.lookups.iter().filter(|lookup| !(is_absent && is_host(lookup) && was_made(lookup)));
    let mut findings: Vec<Finding> = judged.map(|lookup| node.judge(lookup)).collect();
    if !answer.lookups.iter().any(|lookup| is_host(&lookup)) {
        findings
            .push(Finding::note("the host's resolver was not examined: the agent serves another network namespace"));
    }
    let with_topic =
        |finding: Finding| if finding.hint.is_empty() { finding } else { finding.with_topic(topic::NAME_RESOLUTION) };
    findings.into_iter().map(with_topic).collect()
}

/// What the verdict on one look-up depends on, besides the look-up itself.
struct NodeLookups<'a> {
    expected: &'a Expected,
    listener: Option<&'a NameLookup>,
    host_is_set_up: bool,
}

impl NodeLookups<'_> {
    fn judge(&self, lookup: &NameLookup) -> Finding {
        let NameLookup { name, message, .. } = lookup;
        let is_host = lookup.resolver() == LookupResolver::Host;
        let resolver = if is_host { "the host's resolver" } else { "node-local DNS" };
        match lookup.outcome() {
            LookupOutcome::NotExamined => {
                Finding::unexamined(format!("{resolver} was not examined for {name}: {message}"), AGENT_LOG_COMMAND)
            }
            LookupOutcome::NotConfigured if is_host => {
                Finding::warn(format!("{resolver} is not set up for {name}: {message}"), INSTALL_COMMAND)
            }
            LookupOutcome::NotConfigured => Finding::note(format!("{resolver} was not examined: {message}")),
            _ if !self.expected.is_met_by(lookup) => self.mismatch(resolver, lookup),
            _ if lookup.stale => {
                let text = format!("{resolver} gives a stale answer for {name}: it cannot reach a quorum of servers");
                Finding::warn(text, "fairlead status")
            }
            LookupOutcome::Resolved => Finding::ok(format!("{resolver} resolves {name}")),
            _ => Finding::ok(format!("{resolver} has no address for {name}, as expected")),
        }
    }

    /// Describes a look-up that did not return what was expected.
    fn mismatch(&self, resolver: &str, lookup: &NameLookup) -> Finding {
        let NameLookup { name, message, .. } = lookup;
        let text = match self.expected {
            Expected::Addresses { allowed, .. } if lookup.outcome() == LookupOutcome::Resolved => {
                let expected = if allowed.is_empty() { "no address".into() } else { format_addresses(allowed.iter()) };
                format!(
                    "{resolver} resolves {name} to {}; expected {expected}",
                    format_addresses(lookup.addresses.iter())
                )
            }
            _ => format!("{resolver} does not resolve {name}: {message}"),
        };
        let (level, cause, command) = self.explain(lookup);
        Finding { level, ..Finding::wrong(text, command) }.with_details(vec![cause])
    }

    /// Returns the severity of a mismatch, its likely cause, and the command that fixes or investigates it.
    fn explain(&self, lookup: &NameLookup) -> (Level, String, String) {
        let failure = |cause: &str, command: &str| (Level::Wrong, cause.to_owned(), command.to_owned());
        let Some(listener) = self.listener.filter(|listener| listener.outcome() != LookupOutcome::NotConfigured) else {
            let cause = "the host uses node-local DNS, but the agent does not serve it; remove listen-dns and \
                         host-network from /etc/fairlead/agent.toml";
            return failure(cause, AGENT_LOG_COMMAND);
        };
        if self.expected.is_met_by(listener) || listener.outcome() == LookupOutcome::NotExamined {
            if lookup.outcome() != LookupOutcome::Resolved {
                let cause = "the host asks another name server first, or /etc/nsswitch.conf keeps it from using DNS";
                return failure(cause, INSTALL_COMMAND);
            }
            let cause =
                "/etc/hosts, a cache, another name server, or with nss-resolve a link's search domain answers first";
            return failure(cause, &format!("getent ahosts {}", lookup.name));
        }
        // The listener's own answer is wrong, which also explains the host's.
        match (self.expected, listener.outcome()) {
            (Expected::Alias { target, describe_command }, outcome) => {
                failure(&explain_alias(target, outcome), describe_command)
            }
            _ if listener.stale => {
                let cause = "the answer is stale, because the agent cannot reach a quorum of servers";
                (Level::Warn, cause.to_owned(), "fairlead status".to_owned())
            }
            (_, LookupOutcome::Resolved | LookupOutcome::NoAddress) => {
                let cause = "the agent's copy of the zone is out of date, or another DNS server has its address";
                failure(cause, AGENT_LOG_COMMAND)
            }
            (_, outcome) => {
                let cause = match outcome {
                    LookupOutcome::NoResponse => "the agent's listener is down, or a firewall rule blocks it",
                    _ => "the agent cannot get the current zone from the servers",
                };
                let level = if self.host_is_set_up { Level::Wrong } else { Level::Warn };
                (level, cause.to_owned(), AGENT_LOG_COMMAND.to_owned())
            }
        }
    }
}

/// Returns the likely reason why an ExternalName does not resolve.
fn explain_alias(target: &str, outcome: LookupOutcome) -> String {
    if target.parse::<IpAddr>().is_ok() {
        format!(
            "spec.externalName must be a DNS name; for {target}, use a Service without a selector and an EndpointSlice"
        )
    } else if outcome == LookupOutcome::NoAddress {
        format!("{target} has no address; correct spec.externalName or dns-upstream in /etc/fairlead/agent.toml")
    } else {
        format!(
            "no name server answered for {target}; check the agent's log, and dns-upstream in /etc/fairlead/agent.toml"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LookupOutcome::{Failed, NoAddress, NoResponse, NotConfigured, NotExamined, Resolved};
    use fairlead_proto::v1::ResolveAnswer;

    fn lookup(outcome: LookupOutcome, addresses: &[&str]) -> NameLookup {
        let addresses = addresses.iter().map(|text| (*text).to_owned()).collect();
        NameLookup { name: "web".into(), outcome: outcome.into(), addresses, ..NameLookup::default() }
    }

    fn findings(expected: &Expected, mut listener: NameLookup, mut host: NameLookup) -> Vec<Finding> {
        listener.set_resolver(LookupResolver::NodeLocal);
        host.set_resolver(LookupResolver::Host);
        let resolve = Some(ResolveAnswer { lookups: vec![listener, host] });
        evaluate(expected, &DataplaneAnswer { resolve, ..DataplaneAnswer::default() })
    }

    fn cluster_ip() -> Expected {
        Expected::cluster_ips(&ServiceSpec { cluster_ips: vec!["10.96.0.10".into()], ..ServiceSpec::default() })
    }

    #[test]
    fn judges_listener_and_host_together() {
        use Level::{Note, Ok, Warn, Wrong};
        let (right, wrong) = (|| lookup(Resolved, &["10.96.0.10"]), || lookup(Resolved, &["192.0.2.9"]));
        let none = |outcome| lookup(outcome, &[]);
        let stale = |lookup| NameLookup { stale: true, ..lookup };
        for (listener, host, levels, host_hint) in [
            (right(), right(), [Ok, Ok], ""),
            (right(), none(NotConfigured), [Ok, Warn], INSTALL_COMMAND),
            (right(), none(NotExamined), [Ok, Warn], AGENT_LOG_COMMAND),
            (right(), none(NoAddress), [Ok, Wrong], INSTALL_COMMAND),
            (right(), wrong(), [Ok, Wrong], "getent ahosts web"),
            (wrong(), none(NotConfigured), [Wrong, Warn], INSTALL_COMMAND),
            (none(NoResponse), none(NotConfigured), [Warn, Warn], INSTALL_COMMAND),
            (none(NoResponse), right(), [Wrong, Ok], ""),
            (none(Failed), none(Failed), [Wrong, Wrong], AGENT_LOG_COMMAND),
            (none(NotConfigured), none(NoResponse), [Note, Wrong], AGENT_LOG_COMMAND),
            (stale(right()), right(), [Warn, Ok], ""),
            (stale(none(NoAddress)), none(NoAddress), [Warn, Warn], "fairlead status"),
        ] {
            let found = findings(&cluster_ip(), listener, host);
            assert_eq!(([found[0].level, found[1].level], found[1].hint.as_str()), (levels, host_hint), "{found:#?}");
        }
    }

    #[test]
    fn external_name_needs_an_address() {
        let judge = |target: &str, listener| {
            let expected = Expected::Alias { target: target.into(), describe_command: "describe".into() };
            findings(&expected, listener, lookup(NotConfigured, &[])).remove(0)
        };
        assert_eq!(judge("db.test", lookup(Resolved, &["192.0.2.9"])).level, Level::Ok);
        for (target, outcome, cause) in [
            ("db.test", NoAddress, "db.test has no address"),
            ("db.test", Failed, "no name server answered for db.test"),
            ("192.0.2.9", NoAddress, "must be a DNS name"),
        ] {
            let finding = judge(target, lookup(outcome, &[]));
            assert!(finding.level == Level::Wrong && finding.details[0].contains(cause), "{finding:?}");
        }
    }

    #[test]
    fn headless_answer_may_reflect_a_concurrent_change() {
        let ready = |address: &str| Endpoint { address: address.into(), ready: true, ..Endpoint::default() };
        let unready = Endpoint { ready: false, ..ready("10.0.0.4") };
        let before = [ready("10.0.0.1"), ready("10.0.0.2"), unready];
        let expected = Expected::ready_endpoints(&before, &[ready("10.0.0.1"), ready("10.0.0.3")]);
        assert!(expected.is_met_by(&lookup(Resolved, &["10.0.0.1", "10.0.0.3"])));
        assert!(!expected.is_met_by(&lookup(Resolved, &["10.0.0.1", "10.0.0.4"])));
        assert!(!expected.is_met_by(&lookup(Resolved, &["10.0.0.2"])));
        assert!(expected.is_met_by(&NameLookup { truncated: true, ..lookup(Resolved, &["10.0.0.2"]) }));
        assert!(!expected.is_met_by(&lookup(NoAddress, &[])));
        let empty = Expected::ready_endpoints(&[], &[]);
        assert!(empty.is_met_by(&lookup(NoAddress, &[])) && !empty.is_met_by(&lookup(Failed, &[])));
    }

    #[test]
    fn host_is_not_judged_by_a_name_that_should_not_exist() {
        let found = findings(&Expected::ready_endpoints(&[], &[]), lookup(NoAddress, &[]), lookup(Failed, &[]));
        assert_eq!(found, [Finding::ok("node-local DNS has no address for web, as expected")]);
    }

    #[test]
    fn reports_no_success_for_what_was_not_examined() {
        let judge = |mode: &str, resolve| {
            let response = DataplaneAnswer { mode: mode.into(), resolve, ..DataplaneAnswer::default() };
            let [finding]: [Finding; 1] = evaluate(&cluster_ip(), &response).try_into().unwrap();
            assert!(finding.text.contains("not examined"), "{finding:?}");
            (finding.level, finding.incomplete)
        };
        assert_eq!(judge("nftables", None), (Level::Warn, true));
        assert_eq!(judge("dry-run", None), (Level::Note, false));
        assert_eq!(judge("nftables", Some(ResolveAnswer::default())), (Level::Note, false));
    }
}
