//! Checks DNS answers. On any server, a query that is sent after a write was acknowledged must reflect that write,
//! unless the answer is marked stale. Timeouts and server failures are never violations.

use super::{anomaly, verdict};
use crate::history::Verdict;
use crate::workload::dns::{DnsAnswer, Lookup, NameLifetime};
use std::collections::BTreeMap;

/// Checks every lookup of a name whose lifetime is known.
#[must_use]
pub fn check_dns(lookups: &[Lookup], records: &[NameLifetime]) -> Verdict {
    let records_by_name: BTreeMap<&str, &NameLifetime> =
        records.iter().map(|record| (record.name.as_str(), record)).collect();
    let mut anomalies = Vec::new();
    let mut checked = 0;
    for lookup in lookups.iter().filter(|lookup| !lookup.stale) {
        let Some(record) = records_by_name.get(lookup.name.as_str()) else { continue };
        let must_exist = record.created <= lookup.asked && lookup.answered < record.removing;
        let must_not_exist = record.removed <= lookup.asked;
        let violation = match &lookup.said {
            DnsAnswer::Addresses(_) if must_not_exist => Some("the Service was deleted before the query"),
            DnsAnswer::Nothing if must_exist => Some("the Service was created before the query and not deleted"),
            DnsAnswer::Addresses(addresses) if addresses.as_slice() != [record.address] => Some("the address is wrong"),
            DnsAnswer::Addresses(_) | DnsAnswer::Nothing => None,
            DnsAnswer::Failure | DnsAnswer::Silence => continue,
        };
        checked += 1;
        if let Some(reason) = violation {
            let message = format!(
                "n{} answered {:?} for {}: {reason} ({record:?}, {lookup:?})",
                lookup.node, lookup.said, lookup.name
            );
            anomalies.push(anomaly("stale-dns", message));
        }
    }
    if checked == 0 { Verdict::Unknown("no DNS answer could be checked".to_owned()) } else { verdict(anomalies) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_must_reflect_acknowledged_writes() {
        let address = "10.96.0.7".parse().unwrap();
        let record = NameLifetime { name: "d".into(), address, created: 10, removing: 50, removed: 60 };
        let is_violation = |sent, answer, stale| {
            let lookup = Lookup { name: "d".into(), node: 1, asked: sent, answered: sent + 1, said: answer, stale };
            matches!(check_dns(&[lookup], std::slice::from_ref(&record)), Verdict::Broken(_))
        };
        let correct_address = || DnsAnswer::Addresses(vec![address]);
        let wrong_address = || DnsAnswer::Addresses(vec!["10.96.0.8".parse().unwrap()]);
        assert!(
            !is_violation(5, DnsAnswer::Nothing, false) && !is_violation(5, correct_address(), false),
            "being created"
        );
        assert!(
            !is_violation(20, correct_address(), false)
                && is_violation(20, DnsAnswer::Nothing, false)
                && !is_violation(20, DnsAnswer::Nothing, true)
        );
        assert!(is_violation(20, wrong_address(), false) && !is_violation(20, DnsAnswer::Failure, false));
        assert!(
            !is_violation(55, correct_address(), false) && !is_violation(55, DnsAnswer::Nothing, false),
            "being removed"
        );
        assert!(
            is_violation(70, correct_address(), false)
                && !is_violation(70, correct_address(), true)
                && !is_violation(70, DnsAnswer::Nothing, false)
        );
    }
}
