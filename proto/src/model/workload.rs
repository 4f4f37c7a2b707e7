//! The annotations that mark a Pod as a host workload, modelled on the kubelet's mirror pods.
//!
//! An agent may create, update and delete only pods that have these annotations and are bound to its own node. The
//! servers enforce this.

use crate::v1::Pod;
use std::collections::BTreeMap;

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
pub const MARKS: [&str; 5] = [SOURCE, HASH, MIRROR, ORIGIN, RUN];
/// Maximum length of a workload annotation's value, in bytes.
pub const MAX_MARK: usize = 512;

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
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|one| one.name() == name)
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// The parsed workload annotations of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark<'a> {
    /// The source in which the workload was discovered.
    pub source: Source,
    /// The name of the file, unit or container.
    pub origin: &'a str,
    /// The hash of the workload's definition.
    pub hash: &'a str,
    /// The ID of the workload's current run; empty if the source has none.
    pub run: &'a str,
}

impl<'a> Mark<'a> {
    /// Parses a pod's annotations. Returns `None` if the pod is not a workload.
    #[must_use]
    pub fn read(annotations: &'a BTreeMap<String, String>) -> Option<Self> {
        let get = |key: &str| annotations.get(key).map(String::as_str).filter(|value| !value.is_empty());
        get(MIRROR)?;
        Some(Self {
            source: Source::named(get(SOURCE)?)?,
            origin: get(ORIGIN)?,
            hash: get(HASH)?,
            run: get(RUN).unwrap_or_default(),
        })
    }

    /// Parses the annotations of `pod`. Returns `None` unless it is a workload bound to `node`.
    #[must_use]
    pub fn of(pod: &'a Pod, node: &str) -> Option<Self> {
        let bound = pod.spec.as_ref().is_some_and(|spec| spec.node_name == node);
        Self::read(&pod.metadata.as_ref()?.annotations).filter(|_| bound && !node.is_empty())
    }
}

/// Returns only the workload annotations, which are the ones sent to the pod's node. The result is empty if the pod is
/// not a workload.
#[must_use]
pub fn marks(annotations: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    if Mark::read(annotations).is_none() {
        return BTreeMap::new();
    }
    annotations
        .iter()
        .filter(|(key, _)| MARKS.contains(&key.as_str()))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// Returns why `node` may not write `pod` as one of its workloads, or `None` if it may.
#[must_use]
pub fn refusal(pod: &Pod, node: &str) -> Option<String> {
    let metadata = pod.metadata.clone().unwrap_or_default();
    let bound = pod.spec.as_ref().map(|spec| spec.node_name.as_str()).unwrap_or_default();
    if node.is_empty() || bound != node {
        return Some(format!("spec.nodeName is {bound:?}, but node {node:?} may only write its own pods"));
    }
    if !metadata.name.ends_with(&format!("-{node}")) {
        return Some(format!("the name of a workload's pod must end with its node's name: NAME-{node}"));
    }
    if Mark::read(&metadata.annotations).is_none() {
        return Some(format!(
            "a node may only write pods that are marked as its workloads by these annotations: {}",
            MARKS[..4].join(", ")
        ));
    }
    if MARKS.iter().any(|key| metadata.annotations.get(*key).is_some_and(|value| value.len() > MAX_MARK)) {
        return Some(format!("workload annotations must be at most {MAX_MARK} bytes long"));
    }
    let more = !metadata.finalizers.is_empty() || !metadata.owner_references.is_empty();
    more.then(|| "a workload's pod must not have finalizers or owner references".to_owned())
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
        assert_eq!(refusal(&pod("web-n1", "n1", |_| {}), "n1"), None);
        for (pod, node, part) in [
            (pod("web-n1", "n2", |_| {}), "n1", "nodeName"),
            (pod("web-n1", "", |_| {}), "", "nodeName"),
            (pod("web", "n1", |_| {}), "n1", "NAME-n1"),
            (pod("web-n1", "n1", |it| drop(it.annotations.remove(MIRROR))), "n1", "marked"),
            (pod("web-n1", "n1", |it| drop(it.annotations.insert(SOURCE.into(), "api".into()))), "n1", "marked"),
            (pod("web-n1", "n1", |it| drop(it.annotations.insert(RUN.into(), "x".repeat(513)))), "n1", "512"),
            (pod("web-n1", "n1", |it| it.finalizers.push("a/b".into())), "n1", "finalizers"),
        ] {
            let said = refusal(&pod, node).unwrap_or_default();
            assert!(said.contains(part), "{part}: {said}");
        }
    }

    #[test]
    fn parses_annotations_of_own_pods_only() {
        let own = pod("web-n1", "n1", |_| {});
        let mark = Mark::of(&own, "n1").unwrap();
        assert_eq!((mark.source, mark.origin, mark.run), (Source::File, "web.yaml", ""));
        assert_eq!(Mark::of(&own, "n2"), None);
        assert_eq!(marks(&own.metadata.clone().unwrap().annotations).len(), 4);
        assert_eq!(marks(&[(ORIGIN.to_owned(), "x".to_owned())].into()), BTreeMap::new());
        for source in Source::ALL {
            assert_eq!(Source::named(source.name()), Some(source));
        }
    }
}
