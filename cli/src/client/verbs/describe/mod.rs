//! The `describe` command: shows objects in detail, with fields in kubectl's order. It adds recent events and, for a
//! Service, how many nodes have programmed it, which endpoints they have ejected, and who gets in from outside.

mod addresses;
mod ejections;
mod endpoints;
mod exposure;
mod hosts;
mod records;
mod workloads;

use super::events;
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::files::Files;
use crate::client::kinds::SLICES;
use crate::client::output::{DisplayObject, array_at, i64_at, join_labels, print, sorted_pairs, str_at};
use crate::client::programmed::describe_laggard;
use crate::client::table::Description;
use crate::client::table::rows::{programmed, service_endpoints};
use crate::client::targets::Targets;
use crate::options::GlobalOptions;
use clap::{ArgAction, Args};
use ejections::NodeEjections;
use exposure::Exposures;
use fairlead_proto::model::Key;
use fairlead_proto::v1::Kind;
use jiff::Timestamp;
use serde_json::Value;

/// Maximum width of an annotation, in characters. Longer ones move to their own lines and are truncated.
const MAX_ANNOTATION_WIDTH: usize = 140;

/// Flags of `describe`.
#[derive(Args, Debug)]
pub struct DescribeArgs {
    /// Objects to describe: KIND[,KIND] [NAME…] or KIND/NAME…; a single name without an exact match is used as a prefix
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help")]
    #[arg(value_name = "KIND [NAME]")]
    targets: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Select objects in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Label selector, such as app=web
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Include each object's recent events
    #[arg(long, default_value_t = true, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    show_events: bool,
}

/// Runs `describe`.
///
/// # Errors
/// Fails if the arguments are invalid. Otherwise returns the failures of all objects that could not be read, after
/// describing the others.
pub async fn run(global: &GlobalOptions, args: &DescribeArgs) -> Result<(), Failure> {
    let targets = Targets::parse(&args.targets)?;
    if targets.is_empty() && args.files.filename.is_empty() {
        return Err(Failure::local(
            "You must specify the type of resource to describe. Use \"fairlead api-resources\" for a complete list of supported resources.",
        ));
    }
    if !targets.named.is_empty() && args.selector.is_some() {
        return Err(Failure::local("name cannot be provided when a selector is specified"));
    }
    let session = global.session()?;
    let filter = Filter {
        namespace: if args.all_namespaces { String::new() } else { session.namespace.clone() },
        labels: args.selector.clone().unwrap_or_default(),
        fields: String::new(),
        chunk_size: DEFAULT_CHUNK_SIZE,
        ..Filter::default()
    };
    let mut selected = if args.files.filename.is_empty() {
        session.select(&targets, &filter).await?
    } else {
        session.select_files(&args.files, "describe").await?
    };
    if let ([(resource, name)], [failure]) = (targets.named.as_slice(), selected.failures.as_slice())
        && failure.is_not_found()
    {
        let candidates = session.list(resource, &filter).await?;
        selected.objects = candidates
            .into_iter()
            .filter(|candidate| str_at(&candidate.value, "/metadata/name").starts_with(name.as_str()))
            .collect();
        if !selected.objects.is_empty() {
            selected.failures.clear();
        }
    }
    if selected.objects.is_empty() && selected.failures.is_empty() {
        let namespace_suffix =
            if args.all_namespaces { String::new() } else { format!(" in {} namespace.", session.namespace) };
        eprintln!("No resources found{namespace_suffix}");
    }
    let (mut descriptions, ejections) = (Vec::new(), NodeEjections::default());
    let exposures = Exposures::new(&selected.objects);
    for object in &selected.objects {
        descriptions.push(describe(&session, object, &ejections, &exposures, args.show_events).await?.render());
    }
    print(&descriptions.join("\n\n"))?;
    Failure::combine(selected.failures)
}

async fn describe(
    session: &Session,
    object: &DisplayObject,
    ejections: &NodeEjections,
    exposures: &Exposures<'_>,
    with_events: bool,
) -> Result<Description, Failure> {
    let value = &object.value;
    let mut description = Description::default();
    match object.resource.kind {
        Kind::Service => {
            // Both may wait for a node that does not answer.
            let fields = describe_service(session, value, ejections, &mut description);
            let (result, exposure) = tokio::join!(fields, exposures.describe(session, value));
            result?;
            exposure.iter().for_each(|line| description.line(line));
        }
        Kind::AddressPool => addresses::describe_pool(session, value, &mut description).await,
        Kind::Pod => hosts::describe_pod(value, &mut description),
        Kind::Node => hosts::describe_node(session, value, &mut description).await?,
        Kind::Namespace => {
            add_metadata(value, &mut description);
            description.field("Status", str_at(value, "/status/phase"));
        }
        Kind::Endpoints => endpoints::describe_endpoints(value, &mut description),
        Kind::EndpointSlice => endpoints::describe_slice(value, &mut description),
        Kind::Event => {
            return Err(Failure::local("events cannot be described; use `fairlead events`"));
        }
        kind => records::describe_record(kind, value, &mut description),
    }
    if with_events && object.resource.kind != Kind::Namespace && object.resource.is_stored() {
        let key = Key::new(object.resource.kind, str_at(value, "/metadata/namespace"), str_at(value, "/metadata/name"));
        let recent_events = session.events(&key.namespace, Some(&key)).await?;
        for line in events::describe_lines(&recent_events, Timestamp::now()) {
            description.line(line);
        }
    }
    Ok(description)
}

/// Adds the name, namespace, labels and annotations.
fn add_metadata(value: &Value, description: &mut Description) {
    description.field("Name", str_at(value, "/metadata/name"));
    add_if_set(description, "Namespace", str_at(value, "/metadata/namespace"));
    add_labels_and_annotations(value, description);
}

fn add_labels_and_annotations(value: &Value, description: &mut Description) {
    description.pairs("Labels", &sorted_pairs(value.pointer("/metadata/labels")));
    let annotations = sorted_pairs(value.pointer("/metadata/annotations"));
    if annotations.is_empty() {
        description.field("Annotations", "<none>");
    }
    for (index, (key, text)) in annotations.iter().enumerate() {
        let label = if index == 0 { "Annotations:" } else { "" };
        if key.chars().count() + text.chars().count() <= MAX_ANNOTATION_WIDTH && !text.contains('\n') {
            description.line(format!("{label}\t{key}: {text}"));
            continue;
        }
        description.line(format!("{label}\t{key}:"));
        for line in text.lines() {
            let truncated: String = line.chars().take(MAX_ANNOTATION_WIDTH - 2).collect();
            let ellipsis = if truncated.len() < line.len() { "..." } else { "" };
            description.line(format!("\t  {truncated}{ellipsis}"));
        }
    }
}

fn or_none(text: &str) -> &str {
    if text.is_empty() { "<none>" } else { text }
}

fn join_or_none(list: &[Value]) -> String {
    let texts: Vec<&str> = list.iter().filter_map(Value::as_str).collect();
    or_none(&texts.join(",")).to_owned()
}

async fn describe_service(
    session: &Session,
    value: &Value,
    ejections: &NodeEjections,
    description: &mut Description,
) -> Result<(), Failure> {
    let (namespace, name) = (str_at(value, "/metadata/namespace"), str_at(value, "/metadata/name"));
    let filter = Filter {
        namespace: namespace.to_owned(),
        labels: format!("kubernetes.io/service-name={name}"),
        ..Filter::default()
    };
    let slices: Vec<Value> = session.list(&SLICES, &filter).await?.into_iter().map(|slice| slice.value).collect();
    add_service_fields(value, &slices, description);
    addresses::add_successors(session, value, description).await;
    workloads::describe_inactive(session, value, description).await;
    // A derived EndpointSlice has the revision of the Endpoints that it is rendered from.
    let revision = |value: &Value| str_at(value, "/metadata/resourceVersion").parse::<u64>().unwrap_or(0);
    let revision = slices.iter().map(revision).max().unwrap_or(0).max(revision(value));
    description.field(
        "Programmed",
        match session.servers.status().await {
            Err(_) => "<unknown>".to_owned(),
            Ok(status) => {
                let lagging: Vec<String> =
                    status.nodes.iter().filter(|node| node.acknowledged < revision).map(describe_laggard).collect();
                let lagging = if lagging.is_empty() { String::new() } else { format!(" ({})", lagging.join("; ")) };
                format!("{} nodes at rev {revision}{lagging}", programmed(&status.nodes, revision))
            }
        },
    );
    // The only ready endpoint of a Service is never ejected.
    let endpoints = slices.iter().flat_map(|slice| array_at(slice, "/endpoints"));
    if endpoints.filter(|endpoint| endpoint["conditions"]["ready"] != false).count() > 1 {
        ejections.describe(session, &format!("{namespace}/{name}"), description).await;
    }
    Ok(())
}

fn add_service_fields(value: &Value, slices: &[Value], description: &mut Description) {
    let spec = &value["spec"];
    add_metadata(value, description);
    description.field("Selector", join_labels(spec.get("selector")));
    description.field("Type", str_at(spec, "/type"));
    add_if_set(description, "IP Family Policy", str_at(spec, "/ipFamilyPolicy"));
    description.field("IP Families", join_or_none(array_at(spec, "/ipFamilies")));
    description.field("IP", str_at(spec, "/clusterIP"));
    description.field("IPs", join_or_none(array_at(spec, "/clusterIPs")));
    if !array_at(spec, "/externalIPs").is_empty() {
        description.field("External IPs", join_or_none(array_at(spec, "/externalIPs")));
    }
    add_if_set(description, "Desired LoadBalancer IP", str_at(spec, "/loadBalancerIP"));
    add_if_set(description, "External Name", str_at(spec, "/externalName"));
    let ingress: Vec<String> = array_at(value, "/status/loadBalancer/ingress")
        .iter()
        .map(|entry| {
            let address =
                if str_at(entry, "/ip").is_empty() { str_at(entry, "/hostname") } else { str_at(entry, "/ip") };
            if str_at(entry, "/ipMode").is_empty() {
                address.to_owned()
            } else {
                format!("{address} ({})", str_at(entry, "/ipMode"))
            }
        })
        .collect();
    add_if_set(description, "LoadBalancer Ingress", &ingress.join(", "));
    addresses::add_address_conditions(value, description);
    for port in array_at(spec, "/ports") {
        let (name, protocol) = (str_at(port, "/name"), str_at(port, "/protocol"));
        let port_name = if name.is_empty() { "<unset>" } else { name };
        description.line(format!("Port:\t{port_name}\t{}/{protocol}", i64_at(port, "/port")));
        let target = port.get("targetPort").map(crate::client::jsonpath::format_result).unwrap_or_default();
        description.field("TargetPort", format!("{target}/{protocol}"));
        if i64_at(port, "/nodePort") != 0 {
            description.line(format!("NodePort:\t{port_name}\t{}/{protocol}", i64_at(port, "/nodePort")));
        }
        description.field("Endpoints", service_endpoints(slices, name));
    }
    description.field("Session Affinity", str_at(spec, "/sessionAffinity"));
    add_if_set(description, "External Traffic Policy", str_at(spec, "/externalTrafficPolicy"));
    add_if_set(description, "Internal Traffic Policy", str_at(spec, "/internalTrafficPolicy"));
    add_if_set(description, "Traffic Distribution", str_at(spec, "/trafficDistribution"));
    if i64_at(spec, "/healthCheckNodePort") != 0 {
        description.field("HealthCheck NodePort", i64_at(spec, "/healthCheckNodePort").to_string());
    }
    if !array_at(spec, "/loadBalancerSourceRanges").is_empty() {
        description.field("LoadBalancer Source Ranges", join_or_none(array_at(spec, "/loadBalancerSourceRanges")));
    }
}

fn add_if_set(description: &mut Description, label: &str, text: &str) {
    if !text.is_empty() {
        description.field(label, text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn describes_service_like_kubectl() {
        let endpoint = |n: u8| json!({"addresses": [format!("10.244.0.{n}")], "conditions": {"ready": true}});
        let slices = [
            json!({"ports": [{"name": "http", "port": 8080}, {"name": "dns", "port": 53}], "endpoints": (1..6).map(endpoint).collect::<Vec<_>>()}),
        ];
        let value = json!({
            "metadata": {"name": "web", "namespace": "default", "labels": {"b": "c", "app": "web"}, "annotations": {"a": "b", "long": "x".repeat(300)}},
            "spec": {"type": "NodePort", "selector": {"app": "web", "tier": "x"}, "clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"],
                "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "sessionAffinity": "None", "internalTrafficPolicy": "Cluster", "externalTrafficPolicy": "Cluster",
                "ports": [{"name": "http", "port": 80, "targetPort": 8080, "protocol": "TCP", "nodePort": 30080}, {"name": "dns", "port": 53, "targetPort": "dns", "protocol": "UDP"}]}});
        let mut description = Description::default();
        add_service_fields(&value, &slices, &mut description);
        description.line("Events:\t<none>");
        let long = "x".repeat(138);
        assert_eq!(
            description.render(),
            format!(
                "Name:                     web
Namespace:                default
Labels:                   app=web
                          b=c
Annotations:              a: b
                          long:
                            {long}...
Selector:                 app=web,tier=x
Type:                     NodePort
IP Family Policy:         SingleStack
IP Families:              IPv4
IP:                       10.96.0.10
IPs:                      10.96.0.10
Port:                     http  80/TCP
TargetPort:               8080/TCP
NodePort:                 http  30080/TCP
Endpoints:                10.244.0.1:8080,10.244.0.2:8080,10.244.0.3:8080 + 2 more...
Port:                     dns  53/UDP
TargetPort:               dns/UDP
Endpoints:                10.244.0.1:53,10.244.0.2:53,10.244.0.3:53 + 2 more...
Session Affinity:         None
External Traffic Policy:  Cluster
Internal Traffic Policy:  Cluster
Events:                   <none>
"
            )
        );
    }
}
