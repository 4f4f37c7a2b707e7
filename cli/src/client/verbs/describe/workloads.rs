//! `describe` output for the units and containers of a Service that do not run.

use crate::client::Session;
use crate::client::diagnosis::workloads::{evaluate, selected_by};
use crate::client::output::{sorted_pairs, str_at};
use crate::client::table::Description;
use fairlead_proto::v1::{ObjectMeta, Service, ServiceSpec};
use serde_json::Value;

/// Adds the workloads that the Service with this manifest would select if they ran, if there are any.
pub async fn describe_inactive(session: &Session, manifest: &Value, description: &mut Description) {
    let pairs = sorted_pairs(manifest.pointer("/spec/selector"));
    if pairs.is_empty() {
        return;
    }
    let namespace = str_at(manifest, "/metadata/namespace");
    let Ok(inactive) = session.servers.inactive_workloads(namespace).await else {
        return description.field("Not Running", "<unknown>");
    };
    let spec = ServiceSpec {
        r#type: str_at(manifest, "/spec/type").to_owned(),
        selector: pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        ..ServiceSpec::default()
    };
    let metadata = ObjectMeta { namespace: namespace.to_owned(), ..ObjectMeta::default() };
    let service = Service { metadata: Some(metadata), spec: Some(spec), ..Service::default() };
    for (index, finding) in evaluate(selected_by(&service, &inactive.workloads)).iter().enumerate() {
        let label = if index == 0 { "Not Running:" } else { "" };
        description.line(format!("{label}\t{}", finding.text));
        if !finding.hint.is_empty() {
            description.line(format!("\t  {}", finding.hint));
        }
    }
}
