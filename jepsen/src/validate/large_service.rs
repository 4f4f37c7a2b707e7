//! Checks the endpoints of the large Service against its pods. However the servers store them:
//!
//! - The Endpoints object has exactly the pods of the same revision, in a get, a list and a watch.
//! - A list of EndpointSlices has no endpoint twice.
//! - In the end, watchers of EndpointSlices, DNS and the nodes' kernels agree with the pods.

use super::{anomaly, verdict};
use crate::history::Verdict;
use crate::workload::large_service::{Backends, FinalView, MAX_PODS, MIN_PODS, Observations};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// Minimum number of comparisons of an Endpoints object with the pods of the same revision.
const MIN_COMPARISONS: usize = 10;
/// Maximum number of differing addresses that a message lists.
const MAX_LISTED_ADDRESSES: usize = 5;

/// Checks everything that the workload observed.
#[must_use]
pub fn check_large_service(observed: &Observations) -> Verdict {
    let (mut anomalies, mut comparisons) = (Vec::new(), 0);
    for version in &observed.versions {
        let (source, from, until) = (&version.source, version.from, version.until);
        if until < from {
            let message = format!("{source}: the Endpoints of revision {from} are current only until {until}");
            anomalies.push(anomaly("endpoints-revision-order", message));
            continue;
        }
        for (revision, pods) in observed.pods.range(from..=until) {
            comparisons += 1;
            if let Some(difference) = difference(pods, &version.backends) {
                let message = format!("{source}, Endpoints of revision {from}, pods at {revision}: {difference}");
                anomalies.push(anomaly("endpoints-differ-from-pods", message));
            }
        }
    }
    for (revision, backends) in &observed.slice_lists {
        if let Some((address, _)) = by_address(backends).into_iter().find(|(_, states)| states.len() > 1) {
            let message = format!("the EndpointSlices at revision {revision} have {address} more than once");
            anomalies.push(anomaly("endpoint-in-two-slices", message));
        }
    }
    let unconverged = observed.final_views.iter().filter_map(final_difference);
    anomalies.extend(unconverged.map(|message| anomaly("endpoints-not-converged", message)));
    let sizes = || observed.pods.values().map(Vec::len);
    let has_shrunk = sizes().skip_while(|size| *size < MAX_PODS).any(|size| size <= MIN_PODS);
    let has_pod = |ready| observed.pods.values().flatten().any(|(_, is_ready)| *is_ready == ready);
    if !anomalies.is_empty() {
        verdict(anomalies)
    } else if !(has_shrunk && has_pod(true) && has_pod(false)) {
        Verdict::Unknown(format!("the Service did not go from {MAX_PODS} to {MIN_PODS} pods, ready and not ready"))
    } else if comparisons < MIN_COMPARISONS || observed.final_views.is_empty() {
        Verdict::Unknown(format!("only {comparisons} Endpoints were compared with pods, or no final state was"))
    } else {
        Verdict::Valid
    }
}

/// Describes how a final view differs from the pods. Returns `None` if it agrees with them.
fn final_difference(view: &FinalView) -> Option<String> {
    let difference = match &view.found {
        Ok(found) => difference(&view.expected, found)?,
        Err(error) => error.clone(),
    };
    Some(format!("{}: {difference}", view.source))
}

/// Describes the addresses that are missing, extra, repeated or differ in readiness. Returns `None` if there are none.
fn difference(expected: &Backends, found: &Backends) -> Option<String> {
    let (expected, found) = (by_address(expected), by_address(found));
    let addresses = expected.keys().chain(found.keys().filter(|address| !expected.contains_key(address)));
    let differing: Vec<_> = addresses.filter(|address| expected.get(address) != found.get(address)).collect();
    let describe = |states: Option<&Vec<&str>>| states.map_or("absent".to_owned(), |states| states.join(" and "));
    let listed = differing.iter().take(MAX_LISTED_ADDRESSES).map(|address| {
        format!("{address} is {} instead of {}", describe(found.get(address)), describe(expected.get(address)))
    });
    let listed = listed.collect::<Vec<_>>().join(", ");
    (!differing.is_empty()).then(|| format!("{} addresses differ: {listed}", differing.len()))
}

fn by_address(backends: &Backends) -> BTreeMap<Ipv4Addr, Vec<&'static str>> {
    let mut states: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (address, is_ready) in backends {
        states.entry(*address).or_default().push(if *is_ready { "ready" } else { "not ready" });
    }
    states
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validate::anomaly_kinds;
    use crate::workload::large_service::EndpointsVersion;

    fn backends(count: usize) -> Backends {
        (0..count).map(|number| (Ipv4Addr::new(10, 245, 0, number as u8), number % 4 > 0)).collect()
    }

    /// Checks a valid run after `change` has altered it. Its pods change at the revisions 10, 20 and so on, and are
    /// listed five revisions later.
    fn check(change: impl FnOnce(&mut Observations)) -> Vec<&'static str> {
        let mut observed = Observations::default();
        for (step, size) in (1..).zip([20, 60, 100, MAX_PODS, 100, 60, 30, MIN_PODS, 40, 64]) {
            let (from, until) = (step * 10, step * 10 + 9);
            observed.pods.insert(from + 5, backends(size));
            let reversed = backends(size).into_iter().rev().collect();
            observed.versions.push(EndpointsVersion { source: "get".to_owned(), from, until, backends: reversed });
            observed.slice_lists.push((until, backends(size)));
        }
        observed.final_views.push(FinalView {
            source: "DNS".to_owned(),
            expected: backends(64),
            found: Ok(backends(64)),
        });
        change(&mut observed);
        anomaly_kinds(check_large_service(&observed))
    }

    #[test]
    fn endpoints_must_equal_the_pods_of_the_same_revision() {
        assert_eq!(check(|_| {}), [""; 0]);
        let changes: [fn(&mut EndpointsVersion); 5] = [
            |version| version.backends.truncate(32),
            |version| version.backends.push(version.backends[0]),
            |version| version.backends.push((Ipv4Addr::new(10, 245, 0, 222), true)),
            |version| version.backends[3].1 ^= true,
            // A watcher that misses an event takes the previous version to be current for longer.
            |version| version.until += 10,
        ];
        for change in changes {
            assert_eq!(check(|observed| change(&mut observed.versions[2])), ["endpoints-differ-from-pods"]);
        }
        assert_eq!(check(|observed| observed.versions[2].until = 29), ["endpoints-revision-order"]);
    }

    #[test]
    fn slices_must_not_share_an_endpoint() {
        let repeated = (Ipv4Addr::new(10, 245, 0, 1), false);
        assert_eq!(check(|observed| observed.slice_lists[1].1.push(repeated)), ["endpoint-in-two-slices"]);
    }

    #[test]
    fn final_views_must_equal_the_pods() {
        let repeated = [backends(64), backends(1)].concat();
        for found in [Ok(backends(63)), Ok(backends(65)), Ok(repeated), Err("no answer".to_owned())] {
            assert_eq!(check(|observed| observed.final_views[0].found = found), ["endpoints-not-converged"]);
        }
    }

    #[test]
    fn run_that_exercised_too_little_is_inconclusive() {
        assert_eq!(check(|observed| observed.versions.clear()), ["unknown"]);
        assert_eq!(check(|observed| observed.final_views.clear()), ["unknown"]);
        for revision in [45, 85] {
            let move_away = |observed: &mut Observations| {
                observed.pods.remove(&revision);
                observed.pods.insert(16, backends(20));
            };
            assert_eq!(check(move_away), ["unknown"]);
        }
    }
}
