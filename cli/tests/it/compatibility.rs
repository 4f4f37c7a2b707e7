//! Checks the binary against the stored data, flags and protobuf descriptors of earlier versions.
//!
//! `tests/compatibility/README.md` describes the fixtures.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, free_port, run, service, text};
use fairlead_agent::view::store::ViewStore;
use prost::Message as _;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

const KINDS: &str = "namespaces,nodes,pods,services,endpoints,endpointslices,addresspools,configmaps,networkpolicies";
/// Only the REST API serves stored Events. `get events` derives its own from the history.
const EVENT: &str = "/api/v1/namespaces/shop/events/deployed";

/// One line for each property of an interface. A later version may add lines, but must keep the released ones.
type Properties = BTreeSet<String>;

/// Returns the columns of `releases.txt`: name, commit, data directory format, machine version and fixtures.
fn builds() -> impl Iterator<Item = [&'static str; 5]> {
    let lines = include_str!("../compatibility/releases.txt").lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| line.split(' ').collect::<Vec<_>>().try_into().unwrap())
}

/// Returns the data directory formats that have fixtures, the later ones with their machine version.
fn formats() -> BTreeSet<&'static str> {
    let released = builds().filter(|[_, commit, ..]| *commit != "-");
    released.map(|[.., fixtures]| fixtures.strip_prefix("format-").unwrap()).collect()
}

/// Returns the releases, whose flags and descriptors are recorded.
fn releases() -> impl Iterator<Item = &'static str> {
    builds().filter(|[name, commit, ..]| name.contains('.') && *commit != "-").map(|[name, ..]| name)
}

fn fixture(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compatibility").join(path)
}

/// Runs a command, asserts that it succeeds, and returns its standard output.
fn stdout(command: &mut Command) -> Vec<u8> {
    let output = run(command, "");
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
    output.stdout
}

fn unpack(format: &str, archive: &str, directory: &Path) {
    let archive = fixture(&format!("format-{format}/{archive}"));
    stdout(Command::new("tar").arg("--no-same-owner").arg("-xzf").arg(archive).arg("-C").arg(directory));
}

fn gunzip(path: &str) -> Vec<u8> {
    stdout(Command::new("gzip").arg("-dc").arg(fixture(path)))
}

fn recorded(format: &str, file: &str) -> Vec<Value> {
    let bytes = std::fs::read(fixture(&format!("format-{format}/{file}"))).unwrap();
    let values: Vec<Value> = serde_json::from_slice(&bytes).unwrap();
    assert!(!values.is_empty(), "format {format}: {file} is empty");
    values
}

fn curl(address: &str, path: &str) -> Command {
    let mut command = Command::new("curl");
    command.args(["-sSf", "--noproxy", "*"]).arg(format!("http://{address}{path}"));
    command
}

/// Returns the IP address at which a fixture's server listened. No other test listens on it.
fn recorded_host(format: &str) -> String {
    let (number, version) = format.split_once("-v").unwrap_or((format, "1"));
    format!("127.33.{number}.{version}")
}

fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// A single server, which is killed on drop.
struct Server {
    process: Process,
    grpc: String,
    https: String,
}

impl Server {
    /// Starts a server on the data directory `data` in `directory`, and waits until it serves reads at the newest
    /// machine version.
    fn start(directory: &Path, peer: &str) -> Self {
        let (grpc, https) = (free_address(), free_address());
        let mut command = Command::new(FAIRLEAD);
        command.args(["--insecure", "server", "--name", "n1", "--data-dir"]).arg(directory.join("data"));
        command.arg(format!("--initial-cluster=n1={peer}")).arg(format!("--listen-peer={peer}"));
        command.arg(format!("--listen-grpc={grpc}")).arg(format!("--listen-https={https}"));
        command.arg(format!("--listen-dns={}", free_address())).arg(format!("--listen-metrics={}", free_address()));
        command.arg("--dns-upstream=none");
        let mut server = Self { process: Process::start(&mut command, directory.join("server.log")), grpc, https };
        eventually("the server to serve reads", || {
            let exit = server.process.wait(std::time::Duration::from_millis(1));
            assert!(exit.is_none(), "the server at {peer} exited:\n{}", server.process.output());
            let output = run(server.cli().args(["--request-timeout=2s", "get", "namespace", "default"]), "");
            output.status.success().then_some(())
        });
        eventually("the machine version to rise", || {
            let status = run(server.cli().args(["status", "-o", "json"]), "");
            let status: Value = serde_json::from_slice(&status.stdout).ok()?;
            (status["machineVersion"] == fairlead_server::machine::MACHINE_VERSION).then_some(())
        });
        server
    }

    fn cli(&self) -> Command {
        let mut command = Command::new(FAIRLEAD);
        command.args(["--insecure", "--server", self.grpc.as_str()]);
        command
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_slice(&stdout(self.cli().args(args).args(["-o", "json"]))).unwrap()
    }

    /// Returns all objects, in the same way as `record_storage.py`.
    fn objects(&self) -> Vec<Value> {
        let mut objects = self.json(&["get", KINDS, "-A"])["items"].as_array().unwrap().clone();
        objects.push(serde_json::from_slice(&stdout(&mut curl(&self.https, EVENT))).unwrap());
        objects
    }

    fn assert_history(&self, format: &str) {
        for history in recorded(format, "history.json") {
            let object = history["object"].as_str().unwrap();
            let served = self.json(&["history", "-n", "shop", object]);
            assert_eq!(served["items"], history["items"], "format {format}: history of {object}");
        }
    }

    /// Checks that the server refuses the ClusterIPs of `existing` objects and accepts a Service with a new one.
    fn assert_accepts_writes(&self, format: &str, existing: &[Value]) {
        let used: Vec<&str> = existing.iter().filter_map(cluster_ip).collect();
        for address in &used {
            let mut command = self.cli();
            command.args(["create", "service", "clusterip", "duplicate", "--tcp=80"]);
            let error = text(&run(command.arg(format!("--clusterip={address}")), "").stderr);
            assert!(error.contains("already allocated"), "format {format}: {address}: {error}");
        }
        let output = run(self.cli().args(["apply", "-f", "-"]), &service("new"));
        assert!(output.status.success(), "format {format}: {}", text(&output.stderr));
        let created = self.json(&["get", "service", "new"]);
        assert!(!used.contains(&cluster_ip(&created).unwrap()), "format {format}: {created}");
        let newest = existing.iter().map(resource_version).max().unwrap();
        assert!(resource_version(&created) > newest, "format {format}: {created}");
    }
}

fn cluster_ip(object: &Value) -> Option<&str> {
    object["spec"]["clusterIP"].as_str().filter(|address| *address != "None")
}

fn resource_version(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

fn object_name(object: &Value) -> String {
    let metadata = &object["metadata"];
    format!("{}/{}", metadata["namespace"].as_str().unwrap_or_default(), metadata["name"].as_str().unwrap())
}

/// Asserts that both lists hold the same objects, with every field equal. The exception is the revision of a Service
/// with an address from a pool, whose assignment gets a generation when the machine version rises.
fn assert_same_objects(format: &str, served: &[Value], expected: &[Value]) {
    let by_name = |objects: &[Value]| -> BTreeMap<String, Value> {
        let entry = |mut object: Value| {
            if object["status"]["loadBalancer"]["ingress"].is_array() {
                object["metadata"]["resourceVersion"].take();
            }
            (format!("{} {}", object["kind"], object_name(&object)), object)
        };
        objects.iter().cloned().map(entry).collect()
    };
    let (served, expected) = (by_name(served), by_name(expected));
    for name in served.keys().chain(expected.keys()) {
        assert_eq!(served.get(name), expected.get(name), "format {format}: {name}");
    }
}

#[test]
fn list_of_releases_ends_with_this_build() {
    let [version, _, format, machine_version, _] = builds().last().unwrap();
    assert_eq!(version, env!("CARGO_PKG_VERSION"));
    assert_eq!(machine_version, fairlead_server::machine::MACHINE_VERSION.to_string());
    let storage = include_str!("../../../server/src/storage/open.rs");
    assert!(storage.contains(&format!("const FORMAT_VERSION: u64 = {format};")));
    let changelog = fairlead_testkit::read_project_file("CHANGELOG.md");
    for release in releases().chain([version]) {
        assert!(changelog.contains(&format!("\n## {release}\n")), "{release} is not in the changelog");
    }
    assert!(formats().len() >= 7 && releases().count() >= 5);
}

#[test]
fn status_and_version_name_the_commit() {
    let cluster = Cluster::start_secure(1, &[]);
    let _agent = cluster.start_agent("node1");
    let (version, commit) = (env!("CARGO_PKG_VERSION"), env!("FAIRLEAD_COMMIT"));
    assert!(commit == "development" || commit.len() >= 12, "{commit:?}");
    let status = eventually("the agent", || Some(cluster.status()).filter(|it| it["nodes"][0]["version"] == version));
    for build in [&status, &status["members"][0], &status["nodes"][0]] {
        assert_eq!([&build["version"], &build["commit"]], [version, commit], "{status}");
    }
    assert_eq!(cluster.ok(&["status"], "").matches(&format!("{version}+{commit}")).count(), 3);
    let printed: Value = serde_json::from_str(&cluster.ok(&["version", "-o", "json"], "")).unwrap();
    let build = json!({"gitVersion": format!("v{version}"), "gitCommit": commit});
    assert_eq!(printed, json!({"clientVersion": build, "serverVersion": build}));
}

#[test]
fn opens_data_directories() {
    for format in formats() {
        let directory = tempfile::tempdir().unwrap();
        unpack(format, "data.tar.gz", directory.path());
        // The data directory stores this address.
        let peer = format!("{}:17401", recorded_host(format));
        let objects = recorded(format, "objects.json");

        let server = Server::start(directory.path(), &peer);
        assert_same_objects(format, &server.objects(), &objects);
        server.assert_history(format);
        server.assert_accepts_writes(format, &objects);
        let before_restart = server.objects();
        drop(server);

        let server = Server::start(directory.path(), &peer);
        assert_same_objects(format, &server.objects(), &before_restart);
        server.assert_history(format);
    }
}

#[test]
fn restores_backups() {
    for format in formats() {
        let directory = tempfile::tempdir().unwrap();
        let peer = free_address();
        let mut restore = Command::new(FAIRLEAD);
        restore.args(["snapshot", "restore"]).arg(fixture(&format!("format-{format}/backup")));
        restore.args(["--name", "n1", "--data-dir"]).arg(directory.path().join("data"));
        stdout(restore.arg(format!("--initial-cluster=n1={peer}")));

        let server = Server::start(directory.path(), &peer);
        let objects = recorded(format, "objects.json");
        assert_same_objects(format, &server.objects(), &objects);
        server.assert_accepts_writes(format, &objects);
    }
}

/// Returns the ClusterIPs, ports and endpoint addresses of the Services that agents program, by name.
fn proxied_services(objects: &[Value]) -> BTreeMap<String, Value> {
    let mut services = BTreeMap::new();
    for object in objects.iter().filter(|object| cluster_ip(object).is_some()) {
        let mut addresses = BTreeSet::new();
        for slice in objects.iter().filter(|slice| slice["kind"] == "EndpointSlice") {
            if slice["metadata"]["labels"]["kubernetes.io/service-name"] == object["metadata"]["name"] {
                let endpoints = slice["endpoints"].as_array().into_iter().flatten();
                addresses.extend(endpoints.map(|endpoint| endpoint["addresses"][0].as_str().unwrap()));
            }
        }
        let spec = &object["spec"];
        let ports = spec["ports"].as_array().unwrap().iter();
        let ports: Vec<Value> =
            ports.map(|port| json!([port["protocol"], port["port"], port["nodePort"].as_i64().unwrap_or(0)])).collect();
        services.insert(object_name(object), json!([spec["clusterIPs"], ports, addresses]));
    }
    services
}

#[test]
fn loads_agent_state() {
    for format in formats() {
        let directory = tempfile::tempdir().unwrap();
        unpack(format, "agent.tar.gz", directory.path());
        let state_dir = directory.path().join("agent");
        let revision = std::fs::read_to_string(fixture(&format!("format-{format}/agent-revision"))).unwrap();
        let revision: u64 = revision.trim().parse().unwrap();

        // No server listens on the recorded address, so the view can only come from the state directory.
        let metrics = free_address();
        let mut command = Command::new(FAIRLEAD);
        command.arg("--insecure").arg(format!("--server={}:17400", recorded_host(format)));
        command.args(["agent", "--mode=dry-run", "--node-name=node-1", "--node-ip=192.0.2.1"]);
        command.args(["--systemd=off", "--container-socket=off"]).arg(format!("--listen-metrics={metrics}"));
        command.arg("--workloads-dir").arg(directory.path().join("workloads")).arg("--state-dir").arg(&state_dir);
        let agent = Process::start(&mut command, directory.path().join("agent.log"));
        let expected = format!("fairlead_agent_applied_revision {revision}");
        eventually(&format!("the agent to apply revision {revision} of format {format}"), || {
            let scrape = text(&run(&mut curl(&metrics, "/metrics"), "").stdout);
            scrape.lines().any(|line| line == expected).then_some(())
        });
        drop(agent);

        // The agent saves the view again when it starts, so this reads what it loaded.
        let (_store, saved) = ViewStore::open(&state_dir).unwrap();
        assert_eq!(saved.view.revision, revision, "format {format}");
        let mut services = BTreeMap::new();
        for (name, view) in &saved.view.services {
            let item = view.item();
            let ports: Vec<Value> =
                item.ports.iter().map(|port| json!([port.protocol, port.port, port.node_port])).collect();
            let addresses: BTreeSet<String> = view.endpoints.values().map(|endpoint| endpoint.address).collect();
            services.insert(name.to_string(), json!([item.cluster_ips, ports, addresses]));
        }
        assert_eq!(services, proxied_services(&recorded(format, "objects.json")), "format {format}");
        let pods: Vec<String> = saved.view.pods.keys().map(ToString::to_string).collect();
        assert_eq!(pods, ["shop/web-1", "shop/web-2"], "format {format}");
    }
}

/// Returns the released properties that no longer hold.
fn missing(released: &Properties, current: &Properties) -> Vec<String> {
    released.difference(current).cloned().collect()
}

fn released_flags(release: &str) -> Vec<Value> {
    serde_json::from_slice(&gunzip(&format!("{release}/flags.json.gz"))).unwrap()
}

fn flag_properties(flags: &[Value]) -> Properties {
    let mut properties = Properties::new();
    for flag in flags {
        let name = format!("{} {}", flag["command"].as_str().unwrap(), flag["flag"].as_str().unwrap());
        for key in ["value", "short", "env", "default"] {
            if let Some(content) = flag[key].as_str() {
                properties.insert(format!("{name}: {key} '{content}'"));
            }
        }
        for value in flag["values"].as_array().into_iter().flatten() {
            properties.insert(format!("{name}: accepts '{}'", value.as_str().unwrap()));
        }
    }
    properties
}

#[test]
fn keeps_released_flags() {
    // The parser that recorded the released flags also reads the current help.
    let printed = stdout(Command::new("python3").arg(fixture("record.py")).args([FAIRLEAD, "--print-flags"]));
    let current: Vec<Value> = serde_json::from_slice(&printed).unwrap();
    let mut kept = flag_properties(&current);
    // This limit only turned answers into errors.
    kept.extend(["agent", "server"].map(|daemon| format!("fairlead {daemon} --dns-max-stale: default '1h'")));
    for release in releases() {
        let missing = missing(&flag_properties(&released_flags(release)), &kept);
        assert!(missing.is_empty(), "removed or changed since {release}:\n{}", missing.join("\n"));
    }
}

#[test]
fn detects_changed_flags() {
    let released = released_flags("0.1.0");
    let cases = [
        ("--name", "flag", json!("--member"), "value 'VALUE'"),
        ("--name", "env", Value::Null, "env 'FAIRLEAD_NAME'"),
        ("--namespace", "short", json!("-N"), "short '-n'"),
        ("--insecure", "value", json!("VALUE"), "value ''"),
        ("--backup-keep", "default", json!("12"), "default '24'"),
        ("--log-format", "values", json!(["text"]), "accepts 'json'"),
    ];
    for (name, key, content, expected) in cases {
        let mut changed = released.clone();
        let flag = changed.iter_mut().find(|flag| flag["command"] == "fairlead server" && flag["flag"] == name);
        flag.unwrap()[key] = content;
        let missing = missing(&flag_properties(&released), &flag_properties(&changed));
        assert!(missing.contains(&format!("fairlead server {name}: {expected}")), "{name} {key}: {missing:?}");
    }
}

fn released_descriptors(release: &str) -> FileDescriptorSet {
    FileDescriptorSet::decode(gunzip(&format!("{release}/descriptors.bin.gz")).as_slice()).unwrap()
}

fn descriptor_properties(descriptors: &FileDescriptorSet) -> Properties {
    let mut properties = Properties::new();
    for file in &descriptors.file {
        add_types(&mut properties, file.package(), &file.message_type, &file.enum_type);
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            properties.insert(format!("service {name}"));
            for method in &service.method {
                let input = (method.input_type(), method.client_streaming());
                let output = (method.output_type(), method.server_streaming());
                properties.insert(format!("method {name}.{}: {input:?} -> {output:?}", method.name()));
            }
        }
    }
    properties
}

fn add_types(properties: &mut Properties, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        properties.insert(format!("message {name}"));
        for field in &message.field {
            let oneof = field.oneof_index.map(|index| message.oneof_decl[usize::try_from(index).unwrap()].name());
            let shape = (field.label(), field.r#type(), field.type_name(), oneof);
            properties.insert(format!("field {name}.{} = {}: {shape:?}", field.name(), field.number()));
        }
        add_types(properties, &name, &message.nested_type, &message.enum_type);
    }
    for enumeration in enums {
        for value in &enumeration.value {
            properties.insert(format!("value {scope}.{}.{} = {}", enumeration.name(), value.name(), value.number()));
        }
    }
}

#[test]
fn keeps_released_descriptors() {
    let current = descriptor_properties(&FileDescriptorSet::decode(fairlead_proto::DESCRIPTORS).unwrap());
    for release in releases() {
        let missing = missing(&descriptor_properties(&released_descriptors(release)), &current);
        assert!(missing.is_empty(), "removed or changed since {release}:\n{}", missing.join("\n"));
    }
}

#[test]
fn detects_changed_descriptors() {
    fn welcome(descriptors: &mut FileDescriptorSet) -> &mut DescriptorProto {
        let mut messages = descriptors.file.iter_mut().flat_map(|file| file.message_type.iter_mut());
        messages.find(|message| message.name() == "Welcome").unwrap()
    }
    fn assert_detected(expected: &str, change: impl FnOnce(&mut FileDescriptorSet)) {
        let released = released_descriptors("0.1.0");
        let mut changed = released.clone();
        change(&mut changed);
        let missing = missing(&descriptor_properties(&released), &descriptor_properties(&changed));
        assert!(missing.iter().any(|line| line.starts_with(expected)), "{expected}: {missing:?}");
    }
    let field = "field fairlead.v1.Welcome.cluster_id = 1";
    assert_detected(field, |set| welcome(set).field.clear());
    assert_detected(field, |set| welcome(set).field[0].number = Some(99));
    assert_detected(field, |set| welcome(set).field[0].set_type(prost_types::field_descriptor_proto::Type::Bytes));
    assert_detected("message fairlead.v1.Welcome", |set| welcome(set).name = Some("Greeting".to_owned()));
    assert_detected("value ", |set| {
        let enumeration = set.file.iter_mut().find_map(|file| file.enum_type.first_mut()).unwrap();
        enumeration.value[0].number = Some(99);
    });
    assert_detected("method ", |set| {
        let method = &mut set.file.iter_mut().find_map(|file| file.service.first_mut()).unwrap().method[0];
        method.server_streaming = Some(!method.server_streaming());
    });
}
