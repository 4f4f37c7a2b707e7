//! Tells the kinds that Fairlead does not serve from misspelt ones, and implements `--skip-unsupported`.
//!
//! Invariant: a manifest that was probably meant to be of a served kind is never skipped.

use crate::client::failure::{Failure, summarize_unserved};
use crate::client::output::str_at;
use clap::Args;
use fairlead_proto::v1::Kind;
use serde_json::Value;

const KUBERNETES_KINDS: &str = include_str!("kubernetes_kinds.txt");
/// The largest edit distance at which a name counts as a misspelling of another.
const MAX_TYPOS: usize = 2;

/// The flag of the commands that take whole application manifests.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct SkipArgs {
    /// Only warn about Kubernetes kinds and custom resources that Fairlead does not serve; a misspelt kind still fails
    #[arg(long)]
    skip_unsupported: bool,
}

impl SkipArgs {
    /// Returns true if `failure` makes the command fail.
    pub fn is_fatal(self, failure: &Failure) -> bool {
        !(self.skip_unsupported && matches!(failure, Failure::Unserved(_)))
    }

    /// Combines `failures`. Those of unserved kinds become one error, or one warning with the flag.
    ///
    /// # Errors
    /// Fails if any of the failures [is fatal](Self::is_fatal).
    pub fn combine(self, mut failures: Vec<Failure>) -> Result<(), Failure> {
        if let Some(summary) = summarize_unserved(&failures) {
            failures.retain(|failure| !matches!(failure, Failure::Unserved(_)));
            if self.skip_unsupported {
                eprintln!("Warning: {summary}");
            } else {
                failures.push(Failure::Local(format!("{summary}; pass --skip-unsupported to make this a warning")));
            }
        }
        Failure::combine(failures)
    }
}

/// Returns the failure for a manifest whose `apiVersion` and `kind` name no served kind.
pub fn no_match(manifest: &Value, source: &str) -> Failure {
    let (version, kind) = (str_at(manifest, "/apiVersion"), str_at(manifest, "/kind"));
    let (name, namespace) = (str_at(manifest, "/metadata/name"), str_at(manifest, "/metadata/namespace"));
    if let Some(kind) = unserved_name(version, kind) {
        return Failure::Unserved(kind);
    }
    let advice = suggestion(version, kind)
        .unwrap_or_else(|| "`fairlead api-resources` lists the kinds that Fairlead serves".to_owned());
    Failure::Plain(format!(
        "error: resource mapping not found for name: {name:?} namespace: {namespace:?} from {source:?}: no matches for \
         kind {kind:?} in version {version:?}\n{advice}"
    ))
}

/// Returns the group and name of every kind that Fairlead or Kubernetes defines, the served ones first.
fn known_kinds() -> impl Iterator<Item = (&'static str, &'static str)> {
    let groups =
        KUBERNETES_KINDS.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(": "));
    let kubernetes = groups
        .flat_map(|(group, kinds)| kinds.split(' ').map(move |kind| (if group == "core" { "" } else { group }, kind)));
    Kind::ALL.into_iter().map(|kind| (kind.group(), kind.title())).chain(kubernetes)
}

/// Returns the name to report for a Kubernetes kind or custom resource that is not served, or `None` for a mistake.
fn unserved_name(api_version: &str, kind: &str) -> Option<String> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    if known_kinds().any(|known| known == (group, kind)) {
        // A served kind in another version, such as an extensions/v1beta1 Ingress, needs converting, not skipping.
        let is_served = Kind::ALL.iter().any(|served| served.title() == kind) && group != "events.k8s.io";
        return (!is_served && is_kubernetes_version(version)).then(|| kind.to_owned());
    }
    let is_name = |text: &str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'))
    };
    let is_mistake = |(known_group, known_kind): (&str, &str)| {
        let is_similar_group = is_similar(group, known_group) || group.strip_suffix(".k8s.io") == Some(known_group);
        group == known_group || is_similar_group && is_similar(kind, known_kind)
    };
    // Kubernetes requires a dot in the group of a custom resource.
    let is_custom = group.contains('.') && [group, version, kind].into_iter().all(is_name);
    (is_custom && !known_kinds().any(is_mistake)).then(|| format!("{kind}.{group}"))
}

/// Returns true for a version such as `v1` or `v2beta1`.
fn is_kubernetes_version(version: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let Some(rest) = version.strip_prefix('v') else { return false };
    let prerelease = rest.split_once("alpha").or_else(|| rest.split_once("beta"));
    prerelease.map_or(is_number(rest), |(major, minor)| is_number(major) && is_number(minor))
}

fn is_similar(name: &str, known: &str) -> bool {
    name.len() <= known.len() + MAX_TYPOS && distance(name, known) <= MAX_TYPOS
}

fn distance(name: &str, known: &str) -> usize {
    strsim::osa_distance(&name.to_lowercase(), &known.to_lowercase())
}

/// Suggests the known kind that is closest to `kind`.
fn suggestion(api_version: &str, kind: &str) -> Option<String> {
    let candidates = known_kinds().filter(|(_, known)| is_similar(kind, known));
    let (group, closest) = candidates.min_by_key(|(_, known)| distance(kind, known))?;
    match Kind::ALL.into_iter().find(|served| served.title() == closest) {
        Some(served) => Some(format!("Did you mean kind {closest:?} in version {:?}?", served.api_version())),
        None if group.is_empty() || api_version.starts_with(&format!("{group}/")) => {
            (closest != kind).then(|| format!("Did you mean kind {closest:?}?"))
        }
        None => Some(format!("Did you mean kind {closest:?} in the group {group:?}?")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn classify(version: &str, kind: &str) -> Failure {
        no_match(&json!({"apiVersion": version, "kind": kind}), "m.yaml")
    }

    #[test]
    fn recognizes_kubernetes_kinds_and_custom_resources() {
        for (version, kind, expected) in [
            ("v1", "LimitRange", "LimitRange"),
            ("batch/v1", "Job", "Job"),
            ("policy/v1beta1", "PodSecurityPolicy", "PodSecurityPolicy"),
            ("networking.k8s.io/v1", "ServiceCIDR", "ServiceCIDR"),
            ("cert-manager.io/v1", "Certificate", "Certificate.cert-manager.io"),
            ("serving.knative.dev/v1", "Service", "Service.serving.knative.dev"),
            ("apps.kruise.io/v1beta1", "StatefulSet", "StatefulSet.apps.kruise.io"),
            ("networking.gke.io/v1", "ManagedCertificate", "ManagedCertificate.networking.gke.io"),
            ("gateway.networking.k8s.io/v1", "HTTPRoute", "HTTPRoute.gateway.networking.k8s.io"),
        ] {
            assert_eq!(classify(version, kind), Failure::Unserved(expected.into()));
        }
    }

    #[test]
    fn mistakes_stay_errors_with_a_suggestion() {
        for (version, kind, expected) in [
            ("v1", "Servcie", "kind \"Service\" in version \"v1\"?"),
            ("v1", "service", "kind \"Service\" in version \"v1\"?"),
            ("v2", "Service", "kind \"Service\" in version \"v1\"?"),
            ("v1", "Deployment", "in version \"apps/v1\"?"),
            ("app/v1", "Deployment", "in version \"apps/v1\"?"),
            ("apps.k8s.io/v1", "Deployment", "in version \"apps/v1\"?"),
            ("extensions/v1beta1", "Ingress", "in version \"networking.k8s.io/v1\"?"),
            ("networking.k8.io/v1", "Ingress", "in version \"networking.k8s.io/v1\"?"),
            ("networking.k8s.io", "Ingress", "in version \"networking.k8s.io/v1\"?"),
            ("fairlead.io/v1", "AdressPool", "kind \"AddressPool\""),
            ("fairleed.io/v1", "AddressPool", "in version \"fairlead.io/v1\"?"),
            ("rbac.authorization.k8s.io/v1", "RoleBindng", "kind \"RoleBinding\" in version"),
            ("autoscaling/v1", "HorizontalPodAutoscaler", "in version \"autoscaling/v2\"?"),
            ("v1", "CronJob", "in the group \"batch\"?"),
            ("batch/1", "Job", "api-resources"),
            ("v1", "Widget", "api-resources"),
            ("example.com/v1", "Two\nLines", "api-resources"),
        ] {
            let text = classify(version, kind).text();
            assert!(text.contains("no matches for kind") && text.contains(expected), "{version} {kind}: {text}");
        }
    }

    #[test]
    fn flag_excuses_only_unserved_kinds() {
        let failures = || vec![classify("batch/v1", "Job"), classify("v1", "LimitRange"), classify("batch/v1", "Job")];
        let summary = "error: skipped 3 objects of kinds that Fairlead does not serve: Job (2), LimitRange (1)";
        assert_eq!(Failure::Multiple(failures()).text(), summary);
        assert!(SkipArgs::default().combine(failures()).unwrap_err().text().starts_with(summary));
        let skip = SkipArgs { skip_unsupported: true };
        assert_eq!(skip.combine(failures()), Ok(()));
        assert!(skip.combine(vec![classify("batch/v1", "Job"), classify("v1", "Servce")]).is_err());
    }
}
