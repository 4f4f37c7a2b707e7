//! The hidden `logs` command. Logs stay on their hosts, so it always fails, and says where to run which command.

use crate::client::diagnosis::workloads::log_command;
use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::kinds::{PODS, SERVICES};
use crate::client::local::LocalNode;
use crate::console::escape_line;
use crate::help::guesses;
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::model::workload::{Source, WorkloadAnnotations};
use fairlead_proto::v1::{InactiveWorkload, Object, Pod};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the servers have to say where a program runs. The general advice does without them.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of copies that the advice lists.
const MAX_LISTED: usize = 10;

/// Flags of `logs`.
#[derive(Args, Debug)]
pub struct LogsArgs {
    /// A pod, a workload or a Service
    #[arg(value_name = "[KIND] NAME", num_args = 0..=2)]
    target: Vec<String>,
    /// Accepted as in kubectl, and ignored
    #[arg(short, long)]
    follow: bool,
    /// Accepted as in kubectl, and ignored
    #[arg(long, allow_hyphen_values = true)]
    tail: Option<String>,
}

/// The programs of a namespace.
#[derive(Default)]
struct Programs {
    pods: Vec<Pod>,
    inactive: Vec<InactiveWorkload>,
    /// The selector of the Service that the user has named, if there is one.
    selector: BTreeMap<String, String>,
}

/// Returns the error that says where the log is.
pub async fn advise(global: &GlobalOptions, args: &LogsArgs) -> Failure {
    let name = args.target.last().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    let mut places = Vec::new();
    if !name.is_empty()
        && let Ok(Ok(programs)) = tokio::time::timeout(LOOKUP_TIMEOUT, collect(global, name)).await
    {
        places = Vec::from_iter(locate(&programs, name));
    }
    if places.is_empty() {
        return Failure::local(guesses::describe("logs").unwrap_or_default());
    }
    let mut text = format!("logs stay on their hosts; read those of {name} there:");
    for place in places.iter().take(MAX_LISTED) {
        text += &format!("\n  {}", escape_line(place));
    }
    if places.len() > MAX_LISTED {
        text += &format!("\n  and {} more; see `fairlead get workloads`", places.len() - MAX_LISTED);
    }
    Failure::local(text)
}

async fn collect(global: &GlobalOptions, name: &str) -> Result<Programs, Failure> {
    if let Some(node) = LocalNode::open(global) {
        let mut pods: Vec<Pod> = node.saved.view.pods.values().cloned().collect();
        pods.retain(|pod| pod.metadata.as_ref().is_some_and(|metadata| metadata.namespace == node.namespace));
        let mut inactive = node.inactive_workloads().await.unwrap_or_default().workloads;
        inactive.retain(|workload| workload.namespace == node.namespace);
        return Ok(Programs { pods, inactive, ..Programs::default() });
    }
    let session = global.session()?;
    let filter = Filter { namespace: session.namespace.clone(), chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
    let services = session.list_stored(&SERVICES, &filter).await?;
    let service = services.iter().find(|service| service.metadata().name == name).and_then(Object::as_service);
    Ok(Programs {
        pods: session.list_stored(&PODS, &filter).await?.iter().filter_map(Object::as_pod).cloned().collect(),
        inactive: session.servers.inactive_workloads(&session.namespace).await?.workloads,
        selector: service.and_then(|service| service.spec.clone()).unwrap_or_default().selector,
    })
}

/// Returns a line with the host and the command for each copy that `name` stands for.
fn locate(programs: &Programs, name: &str) -> BTreeSet<String> {
    let Programs { pods, inactive, selector } = programs;
    let is_selected = |labels: &BTreeMap<String, String>| {
        !selector.is_empty() && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    };
    let mut places = BTreeSet::new();
    // The pod of a workload has the workload's name, followed by the node's.
    for (metadata, spec) in pods.iter().filter_map(|pod| pod.metadata.as_ref().zip(pod.spec.as_ref())) {
        let node = &spec.node_name;
        let is_named = metadata.name == name || metadata.name == format!("{name}-{node}");
        if !node.is_empty() && (is_named || is_selected(&metadata.labels)) {
            let command = WorkloadAnnotations::parse(&metadata.annotations).and_then(|it| command_for_pod(&it));
            let unknown = || format!("Fairlead does not know which program is behind pod {}", metadata.name);
            places.insert(format!("on {node}: {}", command.unwrap_or_else(unknown)));
        }
    }
    for workload in inactive {
        let node = &workload.node;
        let is_named = workload.name == name || format!("{}-{node}", workload.name) == name;
        if is_named || is_selected(&workload.labels) {
            places.extend(log_command(workload).map(|command| format!("on {node}: {command}")));
        }
    }
    places
}

fn command_for_pod(workload: &WorkloadAnnotations<'_>) -> Option<String> {
    if workload.source == Source::File {
        // The pod does not name the unit that its file follows, but it has the ID of that unit's run.
        let is_id = !workload.run.is_empty() && workload.run.bytes().all(|byte| byte.is_ascii_hexdigit());
        // The second match adds systemd's own lines, which name the unit even if the program has written nothing.
        return is_id.then(|| format!("journalctl _SYSTEMD_INVOCATION_ID={0} + INVOCATION_ID={0}", workload.run));
    }
    let (manager, program) = (workload.source.name().to_owned(), workload.origin.to_owned());
    log_command(&InactiveWorkload { manager, program, ..InactiveWorkload::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, RUN, SOURCE};
    use fairlead_proto::v1::{ObjectMeta, PodSpec};

    fn pod(node: &str, source: &str, origin: &str, run: &str) -> Pod {
        let annotations = [(SOURCE, source), (ORIGIN, origin), (RUN, run), (HASH, "1"), (MIRROR, "1")];
        let metadata = ObjectMeta {
            name: format!("shop-{node}"),
            labels: [("app".into(), "shop".into())].into(),
            annotations: annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..ObjectMeta::default()
        };
        let spec = PodSpec { node_name: node.into(), ..PodSpec::default() };
        Pod { metadata: Some(metadata), spec: Some(spec), ..Pod::default() }
    }

    #[test]
    fn names_the_host_and_the_command_of_each_copy() {
        let pods = vec![
            pod("a", "systemd", "shop.service", "0a"),
            pod("b", "docker", "shop;id", ""),
            pod("c", "file", "shop.yaml", "0c"),
            pod("d", "file", "shop.yaml", "0d; id"),
        ];
        let failed = InactiveWorkload {
            name: "shop".into(),
            node: "e".into(),
            manager: "podman".into(),
            program: "shop".into(),
            ..InactiveWorkload::default()
        };
        let mut programs = Programs { pods, inactive: vec![failed], ..Programs::default() };
        let expected = [
            "on a: journalctl -u shop.service -n 50",
            "on b: docker logs --tail 50 'shop;id'",
            "on c: journalctl _SYSTEMD_INVOCATION_ID=0c + INVOCATION_ID=0c",
            "on d: Fairlead does not know which program is behind pod shop-d",
            "on e: podman logs --tail 50 shop",
        ];
        assert_eq!(Vec::from_iter(locate(&programs, "shop")), expected);
        assert_eq!(Vec::from_iter(locate(&programs, "shop-a")), expected[..1]);
        assert_eq!(Vec::from_iter(locate(&programs, "shop-e")), expected[4..]);
        assert!(locate(&programs, "web").is_empty());
        programs.selector = [("app".into(), "shop".into())].into();
        assert_eq!(Vec::from_iter(locate(&programs, "web")), expected[..4]);
    }
}
