//! `get workloads`: lists the declared workloads with their state. Those that run are pods, and the nodes report the rest.

use super::GetArgs;
use crate::client::diagnosis::workloads::{describe_exit, log_command};
use crate::client::failure::Failure;
use crate::client::fetch::Filter;
use crate::client::kinds::PODS;
use crate::client::local::LocalNode;
use crate::client::output::{DisplayObject, Format, join_labels, str_at};
use crate::client::table::Aligner;
use crate::client::verbs::sort;
use crate::options::GlobalOptions;
use crate::options::duration::age;
use fairlead_agent::workload::spec::digest;
use fairlead_proto::model::selector::LabelSelector;
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::v1::{InactiveState, InactiveWorkload, InactiveWorkloads, Object, Pod};
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const REPLICA_HASH_DIGITS: usize = 8;

/// What the list is made from.
struct Facts {
    /// Empty for all.
    namespace: String,
    pods: Vec<Pod>,
    inactive: InactiveWorkloads,
    /// The nodes without a lease.
    lost_nodes: Vec<String>,
}

/// Returns the names of the workloads that the arguments of `get` ask for, or `None` if they ask for something else.
pub(super) fn requested_names(arguments: &[String]) -> Option<Vec<&str>> {
    let is_kind = |word: &str| ["workloads", "workload"].contains(&word.to_lowercase().as_str());
    let (first, names) = arguments.split_first()?;
    if is_kind(first) {
        return Some(names.iter().map(String::as_str).collect());
    }
    let split = arguments.iter().map(|argument| argument.split_once('/').filter(|(kind, _)| is_kind(kind)));
    split.map(|parts| parts.map(|(_, name)| name)).collect()
}

/// Prints the workloads with these `names`, or all.
pub(super) async fn run(
    global: &GlobalOptions,
    args: &GetArgs,
    format: &Format,
    names: &[&str],
) -> Result<(), Failure> {
    let has_files = !args.files.filename.is_empty();
    if args.watch || args.watch_only || args.revision.is_some() || args.field_selector.is_some() || has_files {
        return Err(Failure::local(
            "workloads are not stored objects, so --watch, --revision, --field-selector and --filename do not apply; \
             try `fairlead get pods`",
        ));
    }
    let selector = LabelSelector::parse(args.selector.as_deref().unwrap_or_default()).map_err(Failure::Local)?;
    let facts = collect(global, args).await?;
    let mut rows = to_rows(&facts, |labels| selector.matches(labels));
    rows.retain(|row| names.is_empty() || names.contains(&str_at(row, "/metadata/name")));
    let is_missing = |name: &&&str| !rows.iter().any(|row| str_at(row, "/metadata/name") == **name);
    let missing = names.iter().filter(is_missing).filter(|_| !args.ignore_not_found);
    let failures = missing.map(|name| Failure::local(format!("workload {name:?} not found"))).collect();

    // The resource matters only for `-o name`.
    let mut objects: Vec<_> = rows.into_iter().map(|value| DisplayObject { resource: &PODS, value }).collect();
    if let Some(path) = &args.sort_by {
        sort::by_path(path, &mut objects)?;
    }
    if objects.is_empty() && names.is_empty() && matches!(format, Format::Table { .. }) {
        let place = if args.all_namespaces { String::new() } else { format!(" in {} namespace.", facts.namespace) };
        eprintln!("No resources found{place}");
    }
    format.print(&render(args, format, &objects)?)?;
    if facts.inactive.omitted > 0 {
        eprintln!("Warning: {} more do not run, beyond the limit of a node's report", facts.inactive.omitted);
    }
    Failure::combine(failures)
}

async fn collect(global: &GlobalOptions, args: &GetArgs) -> Result<Facts, Failure> {
    let scope = |namespace: &str| if args.all_namespaces { String::new() } else { namespace.to_owned() };
    if let Some(node) = LocalNode::open(global) {
        if args.selector.is_some() {
            return Err(Failure::local("on a node, `get` only lists; for this, run it on a server or pass --config"));
        }
        eprintln!("These are the workloads of node {}; a server has those of all nodes.", node.name);
        let inactive = node.inactive_workloads().await.map_err(Failure::Local)?;
        let pods = node.saved.view.pods.values().cloned().collect();
        return Ok(Facts { namespace: scope(&node.namespace), pods, inactive, lost_nodes: Vec::new() });
    }
    let mut session = global.session()?;
    if args.stale {
        session.servers = session.servers.with_stale_reads();
    }
    let namespace = scope(&session.namespace);
    let filter = Filter { namespace: namespace.clone(), chunk_size: args.chunk_size, ..Filter::default() };
    let pods = session.list_stored(&PODS, &filter).await?;
    let inactive = session.servers.inactive_workloads(&namespace).await?;
    // Any user may make this call, and with a revision it needs no quorum.
    let laggards = session.servers.wait_programmed(1, Duration::ZERO).await?.laggards;
    let lost_nodes = laggards.into_iter().filter(|node| !node.live).map(|node| node.name).collect();
    Ok(Facts { namespace, pods: pods.iter().filter_map(Object::as_pod).cloned().collect(), inactive, lost_nodes })
}

/// Returns each workload as `-o json` prints it, ordered by namespace, name and node.
fn to_rows(facts: &Facts, is_selected: impl Fn(&BTreeMap<String, String>) -> bool) -> Vec<Value> {
    let inactive = facts.inactive.workloads.iter().filter(|workload| is_selected(&workload.labels));
    let pods = facts.pods.iter().filter(|pod| pod.metadata.iter().any(|metadata| is_selected(&metadata.labels)));
    let mut rows: Vec<Value> = inactive.map(inactive_row).chain(pods.filter_map(|pod| pod_row(pod, facts))).collect();
    rows.retain(|row| facts.namespace.is_empty() || row["metadata"]["namespace"] == facts.namespace);
    rows.sort_by_cached_key(|row| {
        ["/metadata/namespace", "/metadata/name", "/node"].map(|at| str_at(row, at).to_owned())
    });
    rows
}

/// Returns `None` for a pod that is no workload, or whose workload is listed because it keeps restarting.
fn pod_row(pod: &Pod, facts: &Facts) -> Option<Value> {
    let (metadata, node) = (pod.metadata.as_ref()?, &pod.spec.as_ref()?.node_name);
    let declared = WorkloadAnnotations::from_pod(pod, node)?;
    let name = metadata.name.strip_suffix(node.as_str())?.strip_suffix('-')?;
    // The pods of a container's further replicas have a hash of their origin after the name.
    let is_replica_hash =
        |word: &str| word.len() == REPLICA_HASH_DIGITS && digest(declared.origin.as_bytes()).starts_with(word);
    let name = name.rsplit_once('-').filter(|(_, last)| is_replica_hash(last)).map_or(name, |(name, _)| name);
    let is_same = |workload: &InactiveWorkload| {
        let has_origin = workload.source == declared.source.name() && workload.origin == declared.origin;
        has_origin && workload.name == name && workload.node == *node && workload.namespace == metadata.namespace
    };
    if facts.inactive.workloads.iter().any(is_same) {
        return None;
    }
    let is_node_lost = facts.lost_nodes.contains(node);
    let state = if is_node_lost {
        "Unknown"
    } else if !metadata.deletion_timestamp.is_empty() {
        "Stopping"
    } else if pod.is_ready() {
        "Running"
    } else {
        "NotReady"
    };
    Some(json!({
        "metadata": {"namespace": metadata.namespace, "name": name, "labels": metadata.labels},
        "node": node,
        "nodeLost": is_node_lost,
        "source": declared.source.name(),
        "origin": declared.origin,
        "state": state,
        "since": metadata.creation_timestamp,
        "pod": metadata.name,
    }))
}

fn inactive_row(workload: &InactiveWorkload) -> Value {
    let state = match workload.state() {
        InactiveState::Stopped => "Stopped",
        InactiveState::Failed => "Failed",
        InactiveState::Restarting => "Restarting",
        InactiveState::Completed => "Completed",
    };
    let since = i64::try_from(workload.since_ms / 1_000).ok().and_then(|second| Timestamp::from_second(second).ok());
    let mut row = json!({
        "metadata": {"namespace": workload.namespace, "name": workload.name, "labels": workload.labels},
        "node": workload.node,
        "nodeLost": workload.node_lost,
        "source": workload.source,
        "origin": workload.origin,
        "state": state,
        "since": since.map(|time| time.to_string()),
        "manager": workload.manager,
        "program": workload.program,
        "logCommand": log_command(workload),
    });
    if let Some(exit) = &workload.exit {
        let text = describe_exit(workload);
        row["exit"] = json!({"code": exit.code, "signal": exit.signal, "reason": exit.reason, "text": text});
    }
    row
}

fn render(args: &GetArgs, format: &Format, objects: &[DisplayObject]) -> Result<String, Failure> {
    match format {
        Format::Table { .. } if objects.is_empty() => Ok(String::new()),
        Format::Table { wide } => Ok(render_table(args, *wide, objects, Timestamp::now())),
        Format::Columns(columns) => columns.render(objects, !args.no_headers).map_err(Failure::Local),
        Format::Name => {
            Ok(objects.iter().map(|object| format!("workload/{}\n", str_at(&object.value, "/metadata/name"))).collect())
        }
        // One name can stand for copies on several nodes, so the result is always a list.
        _ => format.render(objects, false),
    }
}

fn render_table(args: &GetArgs, is_wide: bool, objects: &[DisplayObject], now: Timestamp) -> String {
    let mut rows: Vec<Vec<String>> = Vec::new();
    for DisplayObject { value, .. } in objects {
        let text = |pointer: &str| Some(str_at(value, pointer)).filter(|text| !text.is_empty()).unwrap_or("<none>");
        let cell = |title: &str, pointer: &str| (title.to_owned(), text(pointer).to_owned());
        let mut cells = Vec::from_iter(args.all_namespaces.then(|| cell("NAMESPACE", "/metadata/namespace")));
        cells.extend([cell("NAME", "/metadata/name"), cell("NODE", "/node"), cell("STATE", "/state")]);
        cells.push(("SINCE".to_owned(), age(str_at(value, "/since"), now)));
        cells.extend([cell("EXIT", "/exit/text"), cell("SOURCE", "/source"), cell("ORIGIN", "/origin")]);
        cells.extend(is_wide.then(|| cell("LOG", "/logCommand")));
        let labels = &value["metadata"]["labels"];
        for key in &args.label_columns {
            let title = key.rsplit('/').next().unwrap_or(key).to_uppercase();
            cells.push((title, labels[key].as_str().unwrap_or_default().to_owned()));
        }
        cells.extend(args.show_labels.then(|| ("LABELS".to_owned(), join_labels(Some(labels)))));

        let (titles, row) = cells.into_iter().unzip();
        if rows.is_empty() && !args.no_headers {
            rows.push(titles);
        }
        rows.push(row);
    }
    Aligner::default().render(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::workloads::tests::unit;
    use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, SOURCE};
    use fairlead_proto::v1::{ObjectMeta, PodSpec};

    fn pod(node: &str) -> Pod {
        let annotations = [(SOURCE, "file"), (ORIGIN, "web.yaml"), (HASH, "1"), (MIRROR, "1")];
        let metadata = ObjectMeta {
            namespace: "default".into(),
            name: format!("web-{node}"),
            annotations: annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..ObjectMeta::default()
        };
        let spec = PodSpec { node_name: node.into(), ..PodSpec::default() };
        Pod { metadata: Some(metadata), spec: Some(spec), ..Pod::default() }
    }

    #[test]
    fn each_copy_has_one_row() {
        let facts = Facts {
            namespace: "default".into(),
            pods: vec![pod("host3"), pod("host2"), pod("host1"), Pod::default()],
            inactive: InactiveWorkloads { workloads: vec![unit(InactiveState::Restarting)], omitted: 0 },
            lost_nodes: vec!["host3".into()],
        };
        let rows = to_rows(&facts, |_| true);
        let states: Vec<_> = rows.iter().map(|row| (str_at(row, "/node"), str_at(row, "/state"))).collect();
        assert_eq!(states, [("host1", "NotReady"), ("host2", "Restarting"), ("host3", "Unknown")]);
        assert_eq!(rows[1]["exit"]["signal"], "KILL");
    }

    #[test]
    fn workloads_are_named_like_objects() {
        for (words, expected) in [
            ("workloads", Some(vec![])),
            ("Workload a b", Some(vec!["a", "b"])),
            ("workload/a workloads/b", Some(vec!["a", "b"])),
            ("pods workloads", None),
        ] {
            let arguments: Vec<String> = words.split(' ').map(str::to_owned).collect();
            assert_eq!(requested_names(&arguments), expected);
        }
    }
}
