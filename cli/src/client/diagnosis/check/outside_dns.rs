//! Judges how a node resolves names outside the cluster. Pure.

use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::host_dns::differences::{self, Difference, Severity};
use fairlead_proto::v1::{DataplaneAnswer, OutsideDnsAnswer, UpstreamTest};
use std::collections::BTreeMap;

const INSTALL_COMMAND: &str = "sudo fairlead dns install";
const AGENT_LOG_COMMAND: &str = "journalctl -u fairlead-agent";

/// Returns the findings for one node's response. They do not name the node.
pub fn evaluate(response: &DataplaneAnswer) -> Vec<Finding> {
    let Some(answer) = &response.outside_dns else { return Vec::new() };
    let mut findings = forwarding(answer);
    // If the node was asked for a particular Service, that look-up has been judged against the Service itself.
    let failed_lookup = answer.failed_lookup.clone().filter(|_| response.resolve.is_none());
    let differences = differences::describe(&OutsideDnsAnswer { failed_lookup, ..answer.clone() });
    findings.extend(differences.into_iter().map(to_finding));
    let with_topic =
        |finding: Finding| if finding.hint.is_empty() { finding } else { finding.with_topic(topic::NAME_RESOLUTION) };
    findings.into_iter().map(with_topic).collect()
}

fn to_finding(difference: Difference) -> Finding {
    let finding = match difference.severity {
        Severity::Note => Finding::note(difference.text),
        Severity::Warning => Finding::warn(difference.text, difference.remedy),
        Severity::Failure => Finding::wrong(difference.text, difference.remedy),
    };
    finding.with_details(Vec::from_iter(difference.cause))
}

fn forwarding(answer: &OutsideDnsAnswer) -> Vec<Finding> {
    if !answer.error.is_empty() {
        let text = format!("node-local DNS does not respond, so it cannot forward: {}", answer.error);
        return answer.is_host_set_up.then(|| Finding::wrong(text, AGENT_LOG_COMMAND)).into_iter().collect();
    }
    let mut zones: BTreeMap<&str, Vec<&UpstreamTest>> = BTreeMap::new();
    answer.upstreams.iter().for_each(|test| zones.entry(&test.zone).or_default().push(test));
    let mut findings: Vec<Finding> = zones.iter().map(|(zone, tests)| judge_zone(zone, tests)).collect();
    if answer.needs_upstream && !answer.has_upstream {
        let text = "node-local DNS cannot forward: it has no upstream, although the host has name servers";
        let cause = "the agent's dns-upstream is none, /etc/fairlead/resolv.conf.before is missing, a link has lost its name \
                     servers, or systemd-resolved validates or encrypts in a way that Fairlead would bypass";
        findings.push(Finding::wrong(text, INSTALL_COMMAND).with_details(vec![cause.to_owned()]));
    }
    findings
}

fn judge_zone(zone: &str, tests: &[&UpstreamTest]) -> Finding {
    let names = if zone.is_empty() { "outside names".to_owned() } else { format!("names in {zone}") };
    let failed: Vec<&str> = tests.iter().filter(|test| !test.error.is_empty()).map(|test| &*test.upstream).collect();
    let hint = "check the name servers from this host, or set dns-upstream in /etc/fairlead/agent.toml";
    let finding = match failed.len() {
        0 => return Finding::ok(format!("node-local DNS forwards {names}")),
        count if count == tests.len() => Finding::wrong(
            format!("node-local DNS cannot forward {names}: no upstream works ({})", failed.join(", ")),
            hint,
        ),
        _ => Finding::warn(format!("an upstream for {names} does not work ({})", failed.join(", ")), hint),
    };
    let errors = tests.iter().filter(|test| !test.error.is_empty());
    finding.with_details(errors.map(|test| format!("{}: {}", test.upstream, test.error)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;
    use fairlead_proto::v1::{HiddenName, NameLookup, OtherSiteServer, RenamedHost};

    fn levels(change: impl FnOnce(&mut OutsideDnsAnswer)) -> Vec<Level> {
        let mut answer =
            OutsideDnsAnswer { is_host_set_up: true, has_upstream: true, needs_upstream: true, ..Default::default() };
        change(&mut answer);
        let response = DataplaneAnswer { outside_dns: Some(answer), ..DataplaneAnswer::default() };
        evaluate(&response).iter().map(|finding| finding.level).collect()
    }

    fn test(zone: &str, error: &str) -> UpstreamTest {
        UpstreamTest { upstream: "192.0.2.1".into(), zone: zone.into(), error: error.into() }
    }

    #[test]
    fn a_zone_fails_only_if_all_its_upstreams_do() {
        assert_eq!(levels(|answer| answer.upstreams = vec![test("", "")]), [Level::Ok]);
        assert_eq!(levels(|answer| answer.upstreams = vec![test("", "silent"), test("", "")]), [Level::Warn]);
        assert_eq!(
            levels(|answer| answer.upstreams = vec![test("", ""), test("corp", "silent")]),
            [Level::Ok, Level::Wrong]
        );
    }

    #[test]
    fn reports_what_the_set_up_has_cost_the_host() {
        assert_eq!(levels(|answer| answer.has_upstream = false), [Level::Wrong]);
        assert_eq!(levels(|answer| answer.error = "timed out".into()), [Level::Wrong]);
        assert_eq!(levels(|answer| (answer.error, answer.is_host_set_up) = ("timed out".into(), false)), []);
        assert_eq!(levels(|answer| answer.other_sites = vec![OtherSiteServer::default()]), [Level::Wrong]);
        assert_eq!(levels(|answer| answer.hidden_names = vec![HiddenName::default()]), [Level::Warn]);
        assert_eq!(levels(|answer| answer.contested_names = vec![HiddenName::default(); 9]), [Level::Warn]);
        assert_eq!(levels(|answer| answer.renamed_host = Some(RenamedHost::default())), [Level::Warn]);
        assert_eq!(levels(|answer| answer.failed_lookup = Some(NameLookup::default())), [Level::Wrong]);
        assert_eq!(levels(|answer| answer.foreign_name_servers = vec!["192.0.2.9".into()]), [Level::Warn]);
        assert_eq!(levels(|answer| answer.bypassed_name_servers = vec!["192.0.2.9".into()]), [Level::Note]);
    }
}
