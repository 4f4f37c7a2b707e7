//! Diagnoses a Service that does not exist, and suggests similar names.

use super::{Diagnosis, MAX_LISTED, ServiceFacts};
use crate::client::diagnosis::findings::Finding;

/// Reports that the Service does not exist and suggests similar names.
pub(super) fn diagnose_missing_service(facts: &ServiceFacts) -> Diagnosis {
    let ServiceFacts { namespace, name, .. } = facts;
    let other_namespace = facts.other_services.iter().find_map(|path| path.strip_suffix(&format!("/{name}")));
    // `why pod/web` looks for a Service in the namespace `pod`.
    let is_other_kind = matches!(namespace.as_str(), "pod" | "pods" | "node" | "nodes" | "deploy" | "deployment");
    let next = match other_namespace {
        _ if is_other_kind => format!("fairlead describe {namespace} {name}"),
        Some(other) => format!("fairlead why {name} -n {other}"),
        None => format!("fairlead get services -n {namespace}"),
    };
    let mut similar: Vec<_> =
        facts.other_services.iter().filter(|path| is_similar(path, namespace, name)).cloned().collect();
    similar.truncate(MAX_LISTED);
    let mut details =
        if similar.is_empty() { Vec::new() } else { vec![format!("similar Services: {}", similar.join(", "))] };
    if is_other_kind {
        details.push("`why` diagnoses only Services, given as NAME or NAMESPACE/NAME".to_owned());
    }
    let text = format!("Service {name} not found in namespace {namespace}");
    Diagnosis { findings: vec![Finding::wrong(text, next.clone()).with_details(details)], next_command: next }
}

/// Returns true if the Service at `path` may be the one the user meant.
///
/// It either has the same name in any namespace, or is in the same namespace and one name contains the other, or the
/// names have the same first letter and an edit distance of at most 2.
fn is_similar(path: &str, namespace: &str, name: &str) -> bool {
    let Some((other_namespace, other)) = path.split_once('/') else {
        return false;
    };
    let is_typo = other.chars().next() == name.chars().next() && strsim::levenshtein(other, name) <= 2;
    other == name || (other_namespace == namespace && (other.contains(name) || name.contains(other) || is_typo))
}
