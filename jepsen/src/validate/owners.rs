//! Checks the announcement of addresses. Once the cluster has had time to settle, exactly one host answers ARP for each
//! address, that host is the owner which the servers name, and the address serves connections. This holds while a
//! former owner is cut off, and after it has returned.

use super::{anomaly, verdict};
use crate::history::{Anomaly, Verdict};
use crate::workload::failover::Period;
use crate::workload::failover::survey::STEADY_SURVEYS;

/// Checks how each period ended. The result is unknown unless a former owner was seen to return.
#[must_use]
pub fn check_owners(periods: &[Period]) -> Verdict {
    let anomalies: Vec<Anomaly> = periods.iter().filter(|period| !period.has_settled()).map(explain).collect();
    let saw_return = periods.windows(2).any(|pair| {
        let [during, after] = pair else { return false };
        during.absent.is_some() && after.absent.is_none()
    });
    if saw_return || !anomalies.is_empty() {
        verdict(anomalies)
    } else {
        Verdict::Unknown("no former owner returned".to_owned())
    }
}

/// Describes the last problem in a period that did not settle.
fn explain(period: &Period) -> Anomaly {
    let absent = period.absent.as_deref();
    let when = format!("in the period from {} ms without {}", period.began / 1_000_000, absent.unwrap_or("faults"));
    let mut last = period.surveys.iter().rev().take(STEADY_SURVEYS).flatten();
    match last.find_map(|observation| Some((observation.problem(absent)?, observation))) {
        Some((kind, observation)) => anomaly(kind, format!("{observation:?} {when}")),
        None if period.surveys.len() >= STEADY_SURVEYS => anomaly("address-flaps", format!("owners change {when}")),
        None => anomaly("too-few-surveys", format!("{} {when}", period.error.as_deref().unwrap_or("no time left"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::pool_address;
    use crate::validate::anomaly_kinds;
    use crate::workload::failover::survey::{AddressObservation, Survey};

    fn survey(owner: Option<&str>, responders: &[&str], served: bool) -> Survey {
        let responders = responders.iter().map(|name| (*name).to_owned()).collect();
        vec![AddressObservation { ip: pool_address(0), owner: owner.map(str::to_owned), responders, served }]
    }

    fn steady(owner: &str) -> Vec<Survey> {
        vec![survey(Some(owner), &[owner], true); STEADY_SURVEYS]
    }

    /// Checks a period in which `a1` is cut off, and one after its return.
    fn check(during: Vec<Survey>, after: Vec<Survey>) -> Vec<&'static str> {
        let during = Period { absent: Some("a1".to_owned()), surveys: during, ..Period::default() };
        anomaly_kinds(check_owners(&[during, Period { surveys: after, ..Period::default() }]))
    }

    #[test]
    fn hosts_may_disagree_until_they_settle() {
        let during = [vec![survey(Some("a1"), &[], false)], steady("a2")].concat();
        let after = [vec![survey(Some("a2"), &["a1", "a2"], true)], steady("a2")].concat();
        assert_eq!(check(during, after), [""; 0]);
    }

    #[test]
    fn detects_each_problem_at_the_end_of_a_period() {
        for (kind, last) in [
            ("two-hosts-answer", survey(Some("a2"), &["a1", "a2"], true)),
            ("wrong-host-answers", survey(Some("a2"), &["a1"], true)),
            ("owner-does-not-answer", survey(Some("a2"), &[], true)),
            ("address-without-owner", survey(None, &[], false)),
            ("address-does-not-serve", survey(Some("a2"), &["a2"], false)),
            ("address-flaps", survey(Some("a3"), &["a3"], true)),
        ] {
            assert_eq!(check(steady("a2"), [steady("a2"), vec![last]].concat()), [kind]);
        }
        assert_eq!(check(steady("a1"), steady("a1")), ["absent-node-owns-address"]);
        assert_eq!(check(steady("a2"), Vec::new()), ["too-few-surveys"]);
    }

    #[test]
    fn one_good_survey_does_not_settle_a_period() {
        let after = [steady("a2"), vec![survey(Some("a2"), &["a1", "a2"], true), survey(Some("a2"), &["a2"], true)]];
        assert_eq!(check(steady("a2"), after.concat()), ["two-hosts-answer"]);
    }

    #[test]
    fn run_without_a_return_is_inconclusive() {
        assert_eq!(anomaly_kinds(check_owners(&[Period { surveys: steady("a1"), ..Period::default() }])), ["unknown"]);
    }
}
