//! What the agent saves besides the view, so that the rules can be installed before it has found its workloads again.

use super::compiler::model::{Bridges, parse_all};
use super::guard::Attachment;
use crate::cluster::view::records::{push_record, read_optional, take_record};
use crate::host::boot::Boot;
use fairlead_proto::fs::AtomicFile;
use fairlead_proto::v1::PolicyPod;
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

/// It exists while the mode is on. fairlead-policy.service tests for it.
pub(super) const FILE: &str = "policy";
/// While this file exists, the node's policy rules drop nothing.
pub(super) const LIFTED_FILE: &str = "policy-lifted";
/// systemd lends these IDs to units with `DynamicUser=` only while they run.
pub(super) const DYNAMIC_USERS: RangeInclusive<u32> = 61_184..=65_519;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Saved {
    #[prost(message, required, tag = "1")]
    pub settings: Settings,
    /// The fields of the [`Boot`] in which it was saved.
    #[prost(string, tag = "2")]
    pub boot_id: String,
    #[prost(string, tag = "8")]
    pub container_start: String,
    #[prost(message, repeated, tag = "3")]
    pub pods: Vec<LocalPod>,
    /// The bridge port of each released address of the pod network.
    #[prost(btree_map = "string, uint32", tag = "4")]
    pub released: BTreeMap<String, u32>,
    /// Whether the guard was on. Otherwise every port that exists is released.
    #[prost(bool, tag = "5")]
    pub is_guarding: bool,
    /// The fields of [`Bridges`].
    #[prost(string, repeated, tag = "6")]
    pub gateways: Vec<String>,
    #[prost(string, repeated, tag = "7")]
    pub masqueraded: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Settings {
    #[prost(string, tag = "1")]
    pub node: String,
    #[prost(bool, tag = "2")]
    pub is_ipvs: bool,
    #[prost(uint32, tag = "3")]
    pub agent_user: u32,
    #[prost(uint32, optional, tag = "4")]
    pub server_user: Option<u32>,
}

impl Settings {
    /// Returns the users that Fairlead runs as.
    pub fn own_users(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.agent_user).chain(self.server_user)
    }
}

/// A workload of this node.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LocalPod {
    #[prost(message, required, tag = "1")]
    pub pod: PolicyPod,
    /// The name of the source that declares it, and the file, unit or container there.
    #[prost(string, tag = "2")]
    pub source: String,
    #[prost(string, tag = "3")]
    pub origin: String,
    #[prost(string, tag = "4")]
    pub unit: String,
    /// The bridge port of each address of its container.
    #[prost(btree_map = "string, uint32", tag = "5")]
    pub bridge_ports: BTreeMap<String, u32>,
}

impl LocalPod {
    /// Removes the addresses that its container no longer has.
    pub fn retain_attached(&mut self, is_attached: impl Fn(&str, u32) -> bool) {
        let (kept, gone): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.bridge_ports).into_iter().partition(|(address, port)| is_attached(address, *port));
        self.bridge_ports = kept;
        self.pod.addresses.retain(|address| !gone.contains_key(address));
        self.pod.bridge_addresses.retain(|address| !gone.contains_key(address));
    }
}

pub(super) fn attachments(ports: &BTreeMap<String, u32>) -> impl Iterator<Item = Attachment> {
    ports.iter().filter_map(|(address, port)| Some((*port, address.parse().ok()?)))
}

impl Saved {
    pub fn bridges(&self) -> Bridges {
        Bridges { gateways: parse_all(&self.gateways).collect(), masqueraded: parse_all(&self.masqueraded).collect() }
    }

    /// Returns all that were released.
    pub fn attachments(&self) -> impl Iterator<Item = Attachment> {
        self.pods.iter().flat_map(|local| attachments(&local.bridge_ports)).chain(attachments(&self.released))
    }

    fn read_as_written(state_dir: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = read_optional(&state_dir.join(FILE))? else { return Ok(None) };
        let decoded = take_record(&mut bytes.as_slice()).and_then(|record| Self::decode(record).ok());
        decoded.map(Some).ok_or_else(|| io::Error::other(format!("the file {FILE} is damaged")))
    }

    /// Returns the saved state, without what a reboot has ended since. Blocks.
    pub fn read(state_dir: &Path) -> io::Result<Option<Self>> {
        let Some(mut saved) = Self::read_as_written(state_dir)? else { return Ok(None) };
        let saved_in = Boot { id: saved.boot_id.clone(), container_start: saved.container_start.clone() };
        if !saved_in.is_same_as(&Boot::current()) {
            saved.released.clear();
            for local in &mut saved.pods {
                local.retain_attached(|_, _| false);
                local.pod.ports.iter_mut().for_each(|port| port.forwarded_to.clear());
                local.pod.user_id.take_if(|id| DYNAMIC_USERS.contains(id));
            }
        }
        Ok(Some(saved))
    }

    pub fn write(&self, state_dir: &Path) -> io::Result<()> {
        let mut bytes = Vec::new();
        push_record(&mut bytes, &self.encode_to_vec());
        let path = state_dir.join(FILE);
        AtomicFile::with_content(path.with_extension("tmp"), 0o600, &bytes)?.commit(&path).map(drop)
    }
}

/// Removes a file of the state directory, if it exists.
pub(super) fn remove(state_dir: &Path, name: &str) -> io::Result<()> {
    match std::fs::remove_file(state_dir.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reboot_ends_the_addresses_of_containers_and_damage_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let pod = PolicyPod { bridge_addresses: vec!["172.17.0.2".into()], user_id: Some(999), ..Default::default() };
        let local = LocalPod { pod, bridge_ports: [("172.17.0.2".into(), 7)].into(), ..LocalPod::default() };
        let saved = Saved { boot_id: Boot::current().id, pods: vec![local], ..Saved::default() };
        saved.write(directory.path()).unwrap();
        assert_eq!(Saved::read(directory.path()).unwrap(), Some(saved.clone()));

        Saved { boot_id: "earlier".into(), ..saved }.write(directory.path()).unwrap();
        let after_reboot = Saved::read(directory.path()).unwrap().unwrap();
        assert_eq!(after_reboot.pods[0].pod, PolicyPod { user_id: Some(999), ..PolicyPod::default() });

        let bytes = std::fs::read(directory.path().join(FILE)).unwrap();
        for length in 0..bytes.len() {
            std::fs::write(directory.path().join(FILE), &bytes[..length]).unwrap();
            assert!(Saved::read(directory.path()).is_err(), "{length}");
        }
    }
}
