//! The `expose` command: puts a program of this host behind a Service, or creates a Service from a pod's labels or another object's selector.

mod container;
mod drain;
mod local;
mod local_service;
mod remove;
mod workload_file;

use super::manifests::{ManifestWriter, WriteArgs, WriteMode};
use crate::client::failure::Failure;
use crate::client::files::{Document, Files};
use crate::client::output::{DisplayObject, Format, array_at, i64_at, sorted_pairs, str_at};
use crate::client::targets::{self, Targets};
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::manifest;
use fairlead_proto::model::CLUSTER_IP_NONE;
use fairlead_proto::v1::Kind;
use serde_json::{Map, Value, json};

/// The `spec.ports` entries of a Service manifest.
pub type Ports = Vec<Value>;

/// The two jobs of `expose`, each of which has its own heading in the help.
const USAGE: &str = "fairlead expose port|unit|container NAME [OPTIONS]
         Put a program of this host behind a Service. Run it as root on each
         host that has a copy.
       fairlead expose KIND NAME [OPTIONS]
         Create a Service for a deployment, statefulset, daemonset, pod or
         service in the cluster, as kubectl does.";
const PROGRAM_OPTIONS: &str = "Port, unit and container options";
const OBJECT_OPTIONS: &str = "Cluster object options";
const SERVICE_OPTIONS: &str = "Further Service options";

/// Flags of `expose`.
#[derive(Args, Debug)]
#[command(override_usage = USAGE)]
pub struct ExposeArgs {
    /// What to expose, such as `port 8080`, `unit nginx`, `container shop` or `deployment/web`
    #[arg(value_name = "KIND NAME")]
    target: Vec<String>,
    /// Name of the new Service [default: the exposed object's name]
    #[arg(long)]
    name: Option<String>,
    /// Port that the Service listens on [default: the exposed object's ports]
    #[arg(long)]
    port: Option<u16>,
    /// Number or name of the pod port to send traffic to; for a container, the port inside it [default: the Service
    /// port, or an exposed Service's target port]
    #[arg(long)]
    target_port: Option<String>,
    /// Protocol: TCP, UDP or SCTP [default: the exposed port's protocol, else TCP]
    #[arg(long)]
    protocol: Option<String>,
    /// Service type: ClusterIP, NodePort, LoadBalancer or ExternalName [default: ClusterIP]
    #[arg(long = "type")]
    kind: Option<String>,
    /// Readiness probe of this host's port, unit or container: http:[PORT]/PATH, https:[PORT]/PATH, tcp:[PORT],
    /// half-open:[PORT], grpc:[PORT][/SERVICE] or exec:COMMAND [default: half-open: for a TCP port]
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets mark optional parts in the help")]
    #[arg(long, help_heading = PROGRAM_OPTIONS)]
    probe: Option<String>,
    /// Take this host's port, unit or container out of the Service again, or only its --port. A port that no other host
    /// exposes is removed from the Service, and the Service with its last port
    #[arg(long, help_heading = PROGRAM_OPTIONS)]
    remove: bool,
    /// Do not drain the unit before systemd stops or restarts it, and remove that drain if it is set up. With it, a restart
    /// waits up to 5 minutes for its turn and 30 s for open connections, and a stop up to 10 s for those
    #[arg(long, help_heading = PROGRAM_OPTIONS)]
    no_drain: bool,
    /// Priority of this host's port, unit or container; with a lower one than the others, it is a backup [default: 0]
    #[arg(long, allow_negative_numbers = true, help_heading = PROGRAM_OPTIONS)]
    priority: Option<i32>,
    /// Give this host's port, unit or container the DNS name HOSTNAME.SERVICE, and use it in SRV and PTR records
    #[arg(long, help_heading = PROGRAM_OPTIONS)]
    hostname: Option<String>,
    /// Labels to set on the pod of this host's port, unit or container, as KEY=VALUE,…; a new pod also gets app=NAME
    #[arg(long, help_heading = PROGRAM_OPTIONS)]
    pod_labels: Option<String>,
    /// Pod selector, as KEY=VALUE,… [default: the pod's labels or the exposed object's selector]
    #[arg(long, help_heading = OBJECT_OPTIONS)]
    selector: Option<String>,
    #[command(flatten, next_help_heading = OBJECT_OPTIONS)]
    files: Files,
    /// Labels for the new Service, as KEY=VALUE,… [default: the exposed object's labels]
    #[arg(short, long, help_heading = SERVICE_OPTIONS)]
    labels: Option<String>,
    /// ClusterIP to assign, or None for a headless Service [default: allocated automatically]
    #[arg(long, help_heading = SERVICE_OPTIONS)]
    cluster_ip: Option<String>,
    /// External IP at which the Service also accepts traffic
    #[arg(long, help_heading = SERVICE_OPTIONS)]
    external_ip: Option<String>,
    /// Address to request from an address pool, with --type LoadBalancer [default: assigned automatically]
    #[arg(long, help_heading = SERVICE_OPTIONS)]
    load_balancer_ip: Option<String>,
    /// Session affinity: None or ClientIP [default: None]
    #[arg(long, help_heading = SERVICE_OPTIONS)]
    session_affinity: Option<String>,
    #[command(flatten, next_help_heading = SERVICE_OPTIONS)]
    write: WriteArgs,
}

impl ExposeArgs {
    /// Sets the fields of a Service's spec that flags give directly.
    fn set_spec_fields(&self, spec: &mut Value) {
        for (field, flag_value) in [
            ("type", &self.kind),
            ("clusterIP", &self.cluster_ip),
            ("loadBalancerIP", &self.load_balancer_ip),
            ("sessionAffinity", &self.session_affinity),
        ] {
            if let Some(flag_value) = flag_value {
                spec[field] = flag_value.clone().into();
            }
        }
        if let Some(address) = &self.external_ip {
            spec["externalIPs"] = json!([address]);
        }
    }
}

/// Runs `expose`.
///
/// # Errors
/// Fails if no object is named. Otherwise returns the failures of all objects that could not be exposed.
pub async fn run(global: &GlobalOptions, args: &ExposeArgs) -> Result<(), Failure> {
    if args.no_drain && !matches!(local::Source::parse(&args.target), Some(local::Source::Unit(_))) {
        return Err(Failure::local("--no-drain is only for a unit of this host"));
    }
    if let Some(source) = local::Source::parse(&args.target) {
        return local::run(global, args, &source).await.map_err(crate::client::installation::command_failure);
    }
    if let [name] = args.target.as_slice()
        && !name.contains('/')
        && Targets::parse(&args.target).is_err()
    {
        return Err(Failure::local(format!(
            "say what {name} is: `fairlead expose unit {name} --port PORT`, or `fairlead expose container {name} --port PORT`"
        )));
    }
    if args.remove {
        return Err(Failure::local(
            "--remove is only for a port, unit or container of this host; use `fairlead delete service`",
        ));
    }
    if args.hostname.is_some() {
        return Err(Failure::local(
            "--hostname is only for a port, unit or container of this host; set the pod's spec.hostname",
        ));
    }
    if args.pod_labels.is_some() || args.priority.is_some() || args.probe.is_some() {
        return Err(Failure::local(
            "--pod-labels, --priority and --probe are only for a port, unit or container of this host",
        ));
    }
    let targets = Targets::parse(&args.target)?;
    if args.files.filename.is_empty() && targets.is_empty() {
        return Err(targets::no_resources_failure());
    }
    if !targets.types.is_empty() {
        return Err(Failure::local("resource(s) were provided, but no name was specified"));
    }
    let session = global.session()?;
    let selected = if args.files.filename.is_empty() {
        session.select(&targets, &super::super::fetch::Filter::default()).await?
    } else {
        session.select_files(&args.files, "expose").await?
    };
    let mut failures = selected.failures;
    let writer = ManifestWriter { session: &session, mode: WriteMode::Create, args: &args.write, subresource: None };
    for object in &selected.objects {
        if let Err(failure) = expose_object(&writer, object, args).await {
            failures.push(failure);
        }
    }
    Failure::combine(failures)
}

async fn expose_object(writer: &ManifestWriter<'_>, object: &DisplayObject, args: &ExposeArgs) -> Result<(), Failure> {
    let value = build_service(object, args)?;
    if writer.args.dry_run == super::DryRun::Client {
        let document = Document { value, source: String::new() };
        let (resource, _) = document.identify(writer.session)?;
        let format = Format::parse(args.write.output.as_deref())?;
        return super::print_result(DisplayObject { resource, value: document.value }, "exposed (dry run)", &format);
    }
    let response = writer.send(&value).await?;
    super::print_warnings(&response.warnings);
    let created = DisplayObject {
        resource: &crate::client::kinds::SERVICES,
        value: manifest::render(&response.object.unwrap_or_default()),
    };
    let ingress = array_at(&created.value, "/status/loadBalancer/ingress");
    let addresses: Vec<&str> = ingress.iter().map(|entry| str_at(entry, "/ip")).collect();
    let location = if addresses.is_empty() { String::new() } else { format!(" at {}", addresses.join(", ")) };
    super::print_result(
        created,
        &format!("exposed{location}{}", args.write.dry_run.suffix()),
        &Format::parse(args.write.output.as_deref())?,
    )
}

/// Builds the manifest of the Service that exposes `object`.
fn build_service(object: &DisplayObject, args: &ExposeArgs) -> Result<Value, Failure> {
    let value = &object.value;
    let (selector, missing_selector_reason) = match object.resource.kind {
        Kind::Pod => (value.pointer("/metadata/labels"), "the pod has no labels and cannot be exposed"),
        Kind::Service => (value.pointer("/spec/selector"), "the service has no pod selector set"),
        Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet => {
            if args.selector.is_none() && !array_at(value, "/spec/selector/matchExpressions").is_empty() {
                return Err(Failure::local(format!(
                    "the {}'s selector has matchExpressions, which a Service does not support; pass --selector",
                    object.resource.singular
                )));
            }
            (value.pointer("/spec/selector/matchLabels"), "the object has no pod selector set")
        }
        _ => return Err(Failure::local(format!("cannot expose a {}", object.resource.title))),
    };
    let selector = match &args.selector {
        Some(flag_value) => parse_pairs(flag_value)?,
        None => to_map(&sorted_pairs(selector)),
    };
    if selector.is_empty() {
        return Err(Failure::local(format!(
            "couldn't retrieve selectors via --selector flag or introspection: {missing_selector_reason}"
        )));
    }
    let labels = match &args.labels {
        Some(flag_value) => parse_pairs(flag_value)?,
        None => to_map(&sorted_pairs(value.pointer("/metadata/labels"))),
    };
    let name = args.name.as_deref().unwrap_or_else(|| str_at(value, "/metadata/name"));
    let mut metadata = json!({"name": name, "namespace": str_at(value, "/metadata/namespace")});
    if !labels.is_empty() {
        metadata["labels"] = Value::Object(labels);
    }
    let mut spec = json!({"selector": selector});
    let ports = build_ports(object, args)?;
    if ports.is_empty() && args.cluster_ip.as_deref() != Some(CLUSTER_IP_NONE) {
        return Err(Failure::local("couldn't find port via --port flag or introspection"));
    }
    if !ports.is_empty() {
        spec["ports"] = Value::Array(ports);
    }
    // The pods of a Service may have addresses only in its families. An address that a flag names decides for itself.
    let has_own_address = args.cluster_ip.as_deref().is_some_and(|address| address != CLUSTER_IP_NONE);
    if object.resource.kind == Kind::Service && !has_own_address && args.kind.as_deref() != Some("ExternalName") {
        for field in ["ipFamilies", "ipFamilyPolicy"] {
            if let Some(inherited) = value["spec"].get(field) {
                spec[field] = inherited.clone();
            }
        }
    }
    args.set_spec_fields(&mut spec);
    Ok(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}))
}

/// A port of the exposed object.
#[derive(Clone)]
struct ObjectPort {
    number: i64,
    protocol: String,
    /// The number or name of the pods' port behind it.
    target: Value,
}

fn object_ports(object: &DisplayObject) -> Vec<ObjectPort> {
    let read = |port: &Value, number_field: &str| {
        let number = i64_at(port, number_field);
        let target = port.get("targetPort").cloned().unwrap_or(number.into());
        ObjectPort { number, protocol: protocol_or_default(port), target }
    };
    if object.resource.kind == Kind::Service {
        return array_at(&object.value, "/spec/ports").iter().map(|port| read(port, "/port")).collect();
    }
    let mut pod = object.value.pointer("/spec/template").unwrap_or(&object.value).clone();
    // Replicas have the inner port in common, but not the host port.
    manifest::restore_container_ports(&mut pod);
    let containers = array_at(&pod, "/spec/containers").iter();
    containers.flat_map(|container| array_at(container, "/ports")).map(|port| read(port, "/containerPort")).collect()
}

/// Builds the Service's ports from `--port` if it is set, or else from the object's ports.
fn build_ports(object: &DisplayObject, args: &ExposeArgs) -> Result<Ports, Failure> {
    let mut selected = object_ports(object);
    let protocol = args.protocol.as_deref().map(str::to_uppercase);
    // A Service's own port says nothing about where its pods listen, so only its target ports will do.
    let needs_target = object.resource.kind == Kind::Service && args.target_port.is_none() && !selected.is_empty();
    let no_target = || Failure::local("the exposed Service has no such port; name the pods' port with --target-port");
    if needs_target && let Some(protocol) = &protocol {
        selected.retain(|port| port.protocol == *protocol);
        selected.first().ok_or_else(no_target)?;
    }
    if let Some(number) = args.port.map(i64::from) {
        let port = match (selected.iter().find(|port| port.number == number), selected.as_slice()) {
            (Some(same), _) => same.clone(),
            (None, [only]) if needs_target => ObjectPort { number, ..only.clone() },
            (None, _) if needs_target => return Err(no_target()),
            (None, _) => ObjectPort { number, protocol: "TCP".to_owned(), target: number.into() },
        };
        selected = vec![port];
    }
    let needs_names = selected.len() > 1;
    let render = |(index, known): (usize, ObjectPort)| {
        let target = args.target_port.as_deref().map_or(known.target, port_value);
        let protocol = protocol.clone().unwrap_or(known.protocol);
        let mut port = json!({"port": known.number, "protocol": protocol, "targetPort": target});
        if needs_names {
            port["name"] = format!("port-{}", index + 1).into();
        }
        port
    };
    Ok(selected.into_iter().enumerate().map(render).collect())
}

fn protocol_or_default(port: &Value) -> String {
    let protocol = str_at(port, "/protocol");
    if protocol.is_empty() { "TCP".to_owned() } else { protocol.to_owned() }
}

/// Converts a port to a JSON number if it is numeric, or else to a port name.
fn port_value(text: &str) -> Value {
    text.parse::<u16>().map_or_else(|_| text.into(), Value::from)
}

/// Parses one `--tcp=PORT[:TARGETPORT]` value into a Service port.
///
/// # Errors
/// Fails if the value has another form or `PORT` is not in 1 to 65535.
pub fn parse_tcp(text: &str) -> Result<Value, Failure> {
    let (port, target) = text.split_once(':').unwrap_or((text, text));
    let number = port.parse::<u16>().ok().filter(|&port| port > 0 && !target.contains(':') && !target.is_empty());
    let number = number.ok_or_else(|| {
        Failure::local(format!("invalid port specification {text:?}: must be PORT or PORT:TARGETPORT"))
    })?;
    Ok(json!({"name": text.replace(':', "-"), "port": number, "protocol": "TCP", "targetPort": port_value(target)}))
}

fn to_map(pairs: &[(&str, &str)]) -> Map<String, Value> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), Value::from(*value))).collect()
}

/// Parses `KEY=VALUE,…`.
///
/// # Errors
/// Fails if a part has another form.
pub fn parse_pairs(input: &str) -> Result<Map<String, Value>, Failure> {
    let parse_pair = |part: &str| match part.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), Value::from(value))),
        _ => Err(Failure::local(format!("unexpected label spec: {part}"))),
    };
    input.split(',').filter(|part| !part.is_empty()).map(parse_pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::kinds::{NODES, PODS, SERVICES};
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: ExposeArgs,
    }

    fn expose_with_flags(object: &DisplayObject, flags: &[&str]) -> Result<Value, Failure> {
        let cli = TestCli::parse_from(["expose"].iter().chain(flags));
        build_service(object, &cli.args)
    }

    fn pod() -> DisplayObject {
        let value = json!({"metadata": {"name": "p1", "namespace": "default", "labels": {"app": "web"}},
            "spec": {"containers": [{"ports": [{"containerPort": 80, "protocol": "TCP"}, {"containerPort": 53, "protocol": "UDP"}]}]}});
        DisplayObject { resource: &PODS, value }
    }

    #[test]
    fn builds_service_from_pod() {
        let value = expose_with_flags(&pod(), &["--name=q", "--port=80"]).unwrap();
        assert_eq!(
            value,
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "q", "namespace": "default", "labels": {"app": "web"}},
                "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}]}})
        );
        let value =
            expose_with_flags(&pod(), &["--port=53", "--target-port=dns", "--type=NodePort", "--cluster-ip=10.96.0.9"])
                .unwrap();
        assert_eq!(value["spec"]["ports"], json!([{"port": 53, "protocol": "UDP", "targetPort": "dns"}]));
        assert_eq!((&value["spec"]["type"], &value["spec"]["clusterIP"]), (&json!("NodePort"), &json!("10.96.0.9")));
        let value = expose_with_flags(&pod(), &["--selector=a=b,c=d", "-l", "x=y"]).unwrap();
        assert_eq!(
            (&value["spec"]["selector"], &value["metadata"]["labels"]),
            (&json!({"a": "b", "c": "d"}), &json!({"x": "y"}))
        );
        assert_eq!(
            value["spec"]["ports"][1],
            json!({"name": "port-2", "port": 53, "protocol": "UDP", "targetPort": 53})
        );
    }

    #[test]
    fn new_service_sends_to_the_target_ports_of_the_exposed_one() {
        let service = |ports: Value| {
            let spec = json!({"selector": {"app": "web"}, "ports": ports, "ipFamilies": ["IPv6"]});
            DisplayObject { resource: &SERVICES, value: json!({"metadata": {"name": "web"}, "spec": spec}) }
        };
        let single = service(json!([{"port": 80, "targetPort": "exposed"}]));
        let several =
            service(json!([{"port": 53, "targetPort": 5300}, {"port": 53, "protocol": "UDP", "targetPort": "dns"},
            {"port": 80}]));
        for (object, flags, expected) in [
            (&single, &["--type=NodePort"][..], json!(["exposed"])),
            (&single, &["--port=8080"], json!(["exposed"])),
            (&single, &["--target-port=81"], json!([81])),
            (&several, &[], json!([5300, "dns", 80])),
            (&several, &["--port=53", "--protocol=udp"], json!(["dns"])),
            (&several, &["--protocol=UDP"], json!(["dns"])),
            (&several, &["--port=81", "--target-port=80"], json!([80])),
        ] {
            let built = expose_with_flags(object, flags).unwrap();
            let targets: Value =
                array_at(&built, "/spec/ports").iter().map(|port| port["targetPort"].clone()).collect();
            assert_eq!((targets, &built["spec"]["ipFamilies"]), (expected, &json!(["IPv6"])), "{flags:?}");
        }
        assert!(expose_with_flags(&several, &["--port=81"]).unwrap_err().text().contains("--target-port"));
        assert!(expose_with_flags(&single, &["--protocol=UDP"]).unwrap_err().text().contains("--target-port"));
    }

    #[test]
    fn selector_with_expressions_needs_the_flag() {
        let value = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": {"app": "web"},
            "matchExpressions": [{"key": "canary", "operator": "DoesNotExist"}]}}});
        let object = DisplayObject { resource: crate::client::kinds::Resource::from_kind(Kind::Deployment), value };
        assert!(expose_with_flags(&object, &["--port=80"]).unwrap_err().text().contains("pass --selector"));
        let service = expose_with_flags(&object, &["--port=80", "--selector=a=b"]).unwrap();
        assert_eq!(service["spec"]["selector"], json!({"a": "b"}));
    }

    #[test]
    fn explains_why_object_cannot_be_exposed() {
        let without_selector = DisplayObject {
            resource: &SERVICES,
            value: json!({"metadata": {"name": "plain"}, "spec": {"ports": [{"port": 80}]}}),
        };
        let error_text = |object: &DisplayObject, flags: &[&str]| expose_with_flags(object, flags).unwrap_err().text();
        assert_eq!(
            error_text(&without_selector, &["--port=80"]),
            "error: couldn't retrieve selectors via --selector flag or introspection: the service has no pod selector set"
        );
        assert_eq!(
            error_text(&DisplayObject { resource: &NODES, value: json!({}) }, &[]),
            "error: cannot expose a Node"
        );
        assert!(error_text(&without_selector, &["--selector=x"]).contains("unexpected label spec: x"));
        let portless =
            DisplayObject { resource: &PODS, value: json!({"metadata": {"name": "p", "labels": {"a": "b"}}}) };
        assert_eq!(error_text(&portless, &[]), "error: couldn't find port via --port flag or introspection");
        assert!(expose_with_flags(&portless, &["--cluster-ip=None"]).is_ok());
    }
}
