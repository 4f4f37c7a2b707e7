//! Turns the networks of this host that overlap the Service range into findings for `check --pre`. Pure.

use crate::client::diagnosis::check::{Section, topic};
use crate::client::diagnosis::findings::Finding;
use fairlead_proto::model::host::network;
use fairlead_proto::v1::HostNetwork;
use fairlead_server::machine::ranges::Cidrs;

/// The remedy for every overlap.
const OVERLAP_HINT: &str =
    "create the cluster with `fairlead init --service-cidr` and a range that no host uses; it cannot be changed later";

/// Returns one warning per overlap. `origin` says where the range came from.
pub fn evaluate(ranges: Cidrs, origin: &str, overlaps: &Result<Vec<HostNetwork>, String>) -> Section {
    let range = format!("the Service range {ranges} ({origin})");
    let findings = match overlaps {
        Ok(overlaps) if overlaps.is_empty() => vec![Finding::ok(format!("no network of this host overlaps {range}"))],
        Ok(overlaps) => overlaps.iter().map(|overlap| overlap_warning(overlap, ranges, &range)).collect(),
        Err(error) => {
            let text = format!("this host's networks were not compared with {range}: {error}");
            vec![Finding::unexamined(text, "compare the range with the output of `ip address` and `ip route`")]
        }
    };
    Section::new(
        "Service range",
        findings.into_iter().map(|finding| finding.with_topic(topic::SERVICE_RANGE)).collect(),
    )
}

fn overlap_warning(overlap: &HostNetwork, ranges: Cidrs, range: &str) -> Finding {
    let covers = network(overlap).is_some_and(|network| ranges.iter().any(|range| network.contains(&range)));
    let (verb, effect) = if covers {
        ("covers", "allocation cannot avoid it, so a ClusterIP may collide with a machine in that network")
    } else {
        ("overlaps", "no ClusterIP is allocated there once this host has joined, but existing Services keep theirs")
    };
    let text = format!("{} ({}) {verb} {range}", overlap.cidr, overlap.description);
    Finding::warn(text, OVERLAP_HINT).with_details(vec![effect.to_owned()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;

    #[test]
    fn each_overlap_warns_with_effect_and_hint() {
        let findings_for = |overlaps| evaluate("10.96.0.0/12".parse().unwrap(), "the default", &overlaps).findings;
        let lan = |cidr: &str| HostNetwork { cidr: cidr.into(), description: "eth0".into(), resolver: false };
        let both = findings_for(Ok(vec![lan("10.100.0.0/24"), lan("10.0.0.0/8")]));
        assert!(
            both.iter().all(|finding| finding.level == Level::Warn && finding.hint.contains("--service-cidr")),
            "{both:?}"
        );
        assert_eq!(both[0].text, "10.100.0.0/24 (eth0) overlaps the Service range 10.96.0.0/12 (the default)");
        assert!(both[1].text.contains(" covers ") && both[1].details[0].contains("cannot avoid"), "{both:?}");
        assert_eq!(findings_for(Ok(Vec::new()))[0].level, Level::Ok);
        assert!(findings_for(Err("denied".into()))[0].incomplete);
    }
}
