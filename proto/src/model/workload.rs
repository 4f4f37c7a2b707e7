//! The annotations that mark a Pod as a host workload, modelled on the kubelet's mirror pods.
//!
//! An agent may create, update and delete only pods that have these annotations and are bound to its own node. The
//! servers enforce this.

#[doc(hidden)]
pub mod internal;

use crate::v1::Pod;
use std::collections::BTreeMap;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::model::workload::*;

/// Kubernetes' annotation for the source of a static pod. Holds a [`Source`] name.
pub const SOURCE: &str = "kubernetes.io/config.source";
/// Kubernetes' annotation for the hash of a static pod's definition.
pub const HASH: &str = "kubernetes.io/config.hash";
/// Kubernetes' annotation for mirror pods. Drain tools skip such pods, because they would be recreated.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
/// The annotation that names the file, unit or container that the pod represents.
pub const ORIGIN: &str = "workload.fairlead.io/origin";
/// The annotation that identifies a run of the unit or container, and changes on restart. Absent if the source has no
/// such ID.
pub const RUN: &str = "workload.fairlead.io/run";
/// All workload annotations.
pub const ANNOTATION_KEYS: [&str; 5] = [SOURCE, HASH, MIRROR, ORIGIN, RUN];
/// Maximum length of a workload annotation's value, in bytes.
pub const MAX_ANNOTATION_BYTES: usize = 512;

/// A source of workloads. If two workloads have the same name, the earlier source wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// A manifest file in the agent's manifest directory.
    File,
    /// A systemd unit with a Fairlead section.
    Systemd,
    /// A Podman container with Fairlead labels.
    Podman,
    /// A Docker container with Fairlead labels.
    Docker,
}

impl Source {
    /// All sources, in order of precedence.
    pub const ALL: [Self; 4] = [Self::File, Self::Systemd, Self::Podman, Self::Docker];

    /// Returns the source's name, as used in the [`SOURCE`] annotation.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Systemd => "systemd",
            Self::Podman => "podman",
            Self::Docker => "docker",
        }
    }

    /// Returns the source with the given name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|source| source.name() == name)
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// The parsed workload annotations of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkloadAnnotations<'a> {
    /// The source in which the workload was discovered.
    pub source: Source,
    /// The name of the file, unit or container.
    pub origin: &'a str,
    /// The hash of the workload's definition.
    pub hash: &'a str,
    /// The ID of the workload's current run; empty if the source has none.
    pub run: &'a str,
}

impl<'a> WorkloadAnnotations<'a> {
    /// Parses a pod's annotations. Returns `None` if the pod is not a workload.
    #[must_use]
    pub fn parse(annotations: &'a BTreeMap<String, String>) -> Option<Self> {
        let get = |key: &str| annotations.get(key).map(String::as_str).filter(|value| !value.is_empty());
        get(MIRROR)?;
        Some(Self {
            source: Source::from_name(get(SOURCE)?)?,
            origin: get(ORIGIN)?,
            hash: get(HASH)?,
            run: get(RUN).unwrap_or_default(),
        })
    }

    /// Parses the annotations of `pod`. Returns `None` unless it is a workload bound to `node`.
    #[must_use]
    pub fn from_pod(pod: &'a Pod, node: &str) -> Option<Self> {
        let is_bound = pod.spec.as_ref().is_some_and(|spec| spec.node_name == node);
        Self::parse(&pod.metadata.as_ref()?.annotations).filter(|_| is_bound && !node.is_empty())
    }
}

/// Returns only the workload annotations, which are the ones sent to the pod's node. The result is empty if the pod is
/// not a workload.
#[must_use]
pub fn filter_annotations(annotations: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    if WorkloadAnnotations::parse(annotations).is_none() {
        return BTreeMap::new();
    }
    annotations
        .iter()
        .filter(|(key, _)| ANNOTATION_KEYS.contains(&key.as_str()))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// Returns why `node` may not write `pod` as one of its workloads, or `None` if it may.
#[must_use]
pub fn rejection_reason(pod: &Pod, node: &str) -> Option<String> {
    let metadata = pod.metadata.clone().unwrap_or_default();
    let bound_node = pod.spec.as_ref().map(|spec| spec.node_name.as_str()).unwrap_or_default();
    if node.is_empty() || bound_node != node {
        return Some(format!("spec.nodeName is {bound_node:?}, but node {node:?} may only write its own pods"));
    }
    if !metadata.name.ends_with(&format!("-{node}")) {
        return Some(format!("the name of a workload's pod must end with its node's name: NAME-{node}"));
    }
    if WorkloadAnnotations::parse(&metadata.annotations).is_none() {
        return Some(format!(
            "a node may only write pods that are marked as its workloads by these annotations: {}",
            ANNOTATION_KEYS[..4].join(", ")
        ));
    }
    if ANNOTATION_KEYS
        .iter()
        .any(|key| metadata.annotations.get(*key).is_some_and(|value| value.len() > MAX_ANNOTATION_BYTES))
    {
        return Some(format!("workload annotations must be at most {MAX_ANNOTATION_BYTES} bytes long"));
    }
    let has_forbidden_metadata = !metadata.finalizers.is_empty() || !metadata.owner_references.is_empty();
    has_forbidden_metadata.then(|| "a workload's pod must not have finalizers or owner references".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{ObjectMeta, PodSpec};

    fn pod(name: &str, node: &str, change: impl FnOnce(&mut ObjectMeta)) -> Pod {
        let annotations = [(SOURCE, "file"), (ORIGIN, "web.yaml"), (HASH, "1"), (MIRROR, "1"), ("other", "x")];
        let annotations = annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let mut metadata = ObjectMeta { name: name.into(), annotations, ..ObjectMeta::default() };
        change(&mut metadata);
        let spec = PodSpec { node_name: node.into(), ..PodSpec::default() };
        Pod { metadata: Some(metadata), spec: Some(spec), ..Pod::default() }
    }

    #[test]
    fn node_may_write_only_its_own_workload_pods() {
        assert_eq!(rejection_reason(&pod("web-n1", "n1", |_| {}), "n1"), None);
        for (pod, node, expected) in [
            (pod("web-n1", "n2", |_| {}), "n1", "nodeName"),
            (pod("web-n1", "", |_| {}), "", "nodeName"),
            (pod("web", "n1", |_| {}), "n1", "NAME-n1"),
            (pod("web-n1", "n1", |metadata| drop(metadata.annotations.remove(MIRROR))), "n1", "marked"),
            (
                pod("web-n1", "n1", |metadata| drop(metadata.annotations.insert(SOURCE.into(), "api".into()))),
                "n1",
                "marked",
            ),
            (
                pod("web-n1", "n1", |metadata| drop(metadata.annotations.insert(RUN.into(), "x".repeat(513)))),
                "n1",
                "512",
            ),
            (pod("web-n1", "n1", |metadata| metadata.finalizers.push("a/b".into())), "n1", "finalizers"),
        ] {
            let reason = rejection_reason(&pod, node).unwrap_or_default();
            assert!(reason.contains(expected), "{expected}: {reason}");
        }
    }

    #[test]
    fn parses_annotations_of_own_pods_only() {
        let own_pod = pod("web-n1", "n1", |_| {});
        let parsed = WorkloadAnnotations::from_pod(&own_pod, "n1").unwrap();
        assert_eq!((parsed.source, parsed.origin, parsed.run), (Source::File, "web.yaml", ""));
        assert_eq!(WorkloadAnnotations::from_pod(&own_pod, "n2"), None);
        assert_eq!(filter_annotations(&own_pod.metadata.clone().unwrap().annotations).len(), 4);
        assert_eq!(filter_annotations(&[(ORIGIN.to_owned(), "x".to_owned())].into()), BTreeMap::new());
        for source in Source::ALL {
            assert_eq!(Source::from_name(source.name()), Some(source));
        }
    }
}
