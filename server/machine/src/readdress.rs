//! Moves the pods that are reached at their node's address when that address changes.
//!
//! The agent cannot do this for every pod: it cannot distinguish a stale node address from one that a user assigned.

use crate::derive;
use crate::transaction::Transaction;
use fairlead_proto::model::ObjectRef;
use fairlead_proto::v1::{Pod, PodIp};
use std::net::IpAddr;

/// Moves a node's pods from the primary addresses that it lost to its new ones.
pub(super) fn follow_node(txn: &mut Transaction<'_>, node: &str, old: &[String], new: &[String]) {
    let parse = |texts: &[String]| -> Vec<IpAddr> { texts.iter().filter_map(|text| text.parse().ok()).collect() };
    let (mut lost, new) = (parse(old), parse(new));
    lost.retain(|address| !new.contains(address));
    if lost.is_empty() {
        return;
    }
    let pods: Vec<ObjectRef> = txn.state.pods_on_node(node).collect();
    for pod in pods.iter().filter_map(|object| with_new_addresses(object.as_pod()?, &lost, &new)) {
        txn.write(pod.into());
    }
}

/// Returns the pod at its new addresses, or `None` if it stays where it is.
fn with_new_addresses(pod: &Pod, lost: &[IpAddr], new: &[IpAddr]) -> Option<Pod> {
    let status = pod.status.as_ref().filter(|_| !derive::is_finished(pod))?;
    let primary = *new.first()?;
    let address_strings = std::iter::once(&status.pod_ip).chain(status.pod_ips.iter().map(|pod_ip| &pod_ip.ip));
    let old: Vec<IpAddr> = address_strings.filter_map(|text| text.parse().ok()).collect();
    let moves = |address: &IpAddr| lost.contains(address) && listens_on_any_address(pod, *address);
    if !old.iter().any(moves) {
        return None;
    }
    let mut addresses: Vec<IpAddr> = Vec::new();
    for address in old {
        let same_family = new.iter().copied().find(|candidate| candidate.is_ipv4() == address.is_ipv4());
        let next = if moves(&address) { same_family } else { Some(address) };
        let next = next.filter(|next| !addresses.contains(next));
        addresses.extend(next);
    }
    if addresses.is_empty() {
        addresses.push(primary);
    }
    let mut pod = pod.clone();
    let status = pod.status.get_or_insert_default();
    status.pod_ip = addresses.first()?.to_string();
    status.pod_ips = addresses.iter().map(|address| PodIp { ip: address.to_string() }).collect();
    status.host_ip = primary.to_string();
    Some(pod)
}

/// Returns true if the pod uses the host network or a host port, and no `hostIP` binds it to `address`. Such a pod
/// moves with its node.
fn listens_on_any_address(pod: &Pod, address: IpAddr) -> bool {
    let host_network = pod.spec.as_ref().is_some_and(|spec| spec.host_network);
    (host_network || derive::host_ports(pod).next().is_some()) && !derive::is_published_at(pod, address)
}
