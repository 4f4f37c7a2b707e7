//! `expose port`, `unit` and `container`: registers a port of this host as a pod, and puts a Service in front of it.
//!
//! Each port has a pod of its own, which is declared in a workload file and so survives a reboot. The same name on
//! several hosts gives one Service.

use super::container::{self, ContainerPort};
use super::local_service::ServiceWriter;
use super::{ExposeArgs, drain, parse_pairs, remove, workload_file};
use crate::client::installation::hosts_client::{OwnIdentity, known_servers};
use crate::client::installation::installed::Installed;
use crate::client::installation::layout::EXPOSED_HEADER;
use crate::client::installation::{Steps, firewall, request_error, require_root};
use crate::client::kinds::SERVICES;
use crate::client::output::{DisplayObject, Format};
use crate::client::verbs::{DryRun, print_result};
use crate::options::{GlobalOptions, read_small_file};
use crate::system::{files, systemd};
use anyhow::Context as _;
use fairlead_agent::internal::{FoundContainer, Reach};
use fairlead_agent::workload::{exposure, hold};
use fairlead_proto::model::{DEFAULT_NAMESPACE, exposed};
use fairlead_proto::v1::{ExposeRequest, ExposeResponse, Object, ServicePort, ServiceSpec, object};
use fairlead_proto::{half_open, manifest};
use serde_json::{Map, Value, json};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a port that accepts connections has to become an endpoint on all nodes.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the port is tried, with growing pauses of 2.8 s in total.
const LISTEN_ATTEMPTS: u32 = 8;
/// How long a ready pod may stay so after its probe has changed, with the timing that `expose` writes.
const PROBE_CHANGE_TIME: Duration = Duration::from_secs(4);

/// What is exposed.
#[derive(Debug, PartialEq, Eq)]
pub enum Source<'a> {
    Port(&'a str),
    Unit(&'a str),
    Container(&'a str),
}

impl<'a> Source<'a> {
    /// Returns `None` if the arguments name objects of the cluster.
    pub fn parse(arguments: &'a [String]) -> Option<Self> {
        let (kind, name) = match arguments {
            [kind, name] => (kind.as_str(), name.as_str()),
            [single] => single.split_once('/').unwrap_or((single, "")),
            _ => return None,
        };
        match (kind, name) {
            ("port", port) => Some(Self::Port(port)),
            ("unit", unit) => Some(Self::Unit(unit)),
            ("container", container) => Some(Self::Container(container)),
            (number, "") if number.parse::<u32>().is_ok() => Some(Self::Port(number)),
            (unit, "") if unit.ends_with(".service") => Some(Self::Unit(unit)),
            _ => None,
        }
    }
}

/// A local port and its Service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Exposure {
    pub namespace: String,
    pub name: String,
    pub unit: Option<String>,
    pub container: Option<String>,
    /// The readiness probe, in the form that units use.
    pub probe: Option<String>,
    pub hostname: Option<String>,
    /// The labels to set on the pod.
    pub labels: Map<String, Value>,
    pub priority: Option<i32>,
    /// The port on which the program listens. 0 if all ports are removed, or if a container's is not known yet.
    pub local_port: u16,
    pub protocol: String,
}

impl Exposure {
    fn new(source: &Source<'_>, args: &ExposeArgs, namespace: &str) -> anyhow::Result<Self> {
        let is_plain = args.files.filename.is_empty() && args.selector.is_none();
        anyhow::ensure!(is_plain, "--filename and --selector do not apply to a local port, unit or container");
        let number = |text: &str| {
            text.parse::<u16>()
                .ok()
                .filter(|port| *port > 0)
                .with_context(|| format!("{text:?} is not a port from 1 to 65535"))
        };
        anyhow::ensure!(args.port != Some(0), "--port must be from 1 to 65535");
        let (unit, local_port) = match (source, args.target_port.as_deref()) {
            (Source::Port(_), Some(_)) => {
                anyhow::bail!("the port to expose is the target port; leave out --target-port")
            }
            (Source::Port(port), None) => (None, number(port)?),
            (Source::Unit(""), _) => anyhow::bail!("name the unit, as in `fairlead expose unit nginx --port 80`"),
            (Source::Unit(unit), Some(port)) => (Some(*unit), number(port)?),
            (Source::Unit(unit), None) if args.remove => (Some(*unit), 0),
            (Source::Unit(unit), None) => (Some(*unit), args.port.context("name the unit's port with --port")?),
            (Source::Container(""), _) => anyhow::bail!("name the container, as in `fairlead expose container shop`"),
            (Source::Container(_), Some(port)) => (None, number(port)?),
            (Source::Container(_), None) => (None, args.port.filter(|_| !args.remove).unwrap_or(0)),
        };
        let container = if let Source::Container(container) = source { Some(*container) } else { None };
        let name = args.name.as_deref().or(unit.map(|unit| unit.trim_end_matches(".service"))).or(container);
        let name = name.context("name the Service with --name")?;
        let is_name = fairlead_proto::convert::is_dns1123_label(name)
            && name.starts_with(|first: char| first.is_ascii_lowercase());
        anyhow::ensure!(is_name, "{name:?} is not a Service name; pass --name with lowercase letters, digits and '-'");
        anyhow::ensure!(fairlead_proto::convert::is_dns1123_label(namespace), "{namespace:?} is not a namespace name");
        let protocol = args.protocol.as_deref().unwrap_or("TCP").to_uppercase();
        anyhow::ensure!(["TCP", "UDP", "SCTP"].contains(&&*protocol), "--protocol must be TCP, UDP or SCTP");
        let hostname = args.hostname.clone();
        let is_hostname = hostname.as_deref().is_none_or(fairlead_proto::convert::is_dns1123_label);
        anyhow::ensure!(is_hostname, "--hostname must have 1 to 63 lowercase letters, digits and '-', and no dot");
        let labels =
            args.pod_labels.as_deref().map(parse_pairs).transpose().map_err(request_error)?.unwrap_or_default();
        anyhow::ensure!(!labels.contains_key(exposed::LABEL), "--pod-labels: the Service needs {}", exposed::LABEL);
        Ok(Self {
            labels,
            priority: args.priority,
            hostname,
            namespace: namespace.into(),
            name: name.into(),
            unit: unit.map(Into::into),
            container: container.map(Into::into),
            probe: args.probe.clone(),
            local_port,
            protocol,
        })
    }

    /// Describes the unit or container that the file at `path` exposes, if this exposure is of another one.
    pub fn other_program_in(&self, path: &Path) -> Option<String> {
        if let Some(container) = read_container(path) {
            return (Some(&container) != self.container.as_ref()).then(|| format!("container {container}"));
        }
        let unit = drain::unit_in(path)?;
        // A file keeps its unit when only its port is named.
        let is_other = self.unit.as_ref().map_or(self.container.is_some(), |own| !drain::is_same_unit(own, &unit));
        is_other.then(|| format!("unit {unit}"))
    }

    /// Returns the file for the pods' port of this name.
    pub fn path(&self, directory: &Path, port_name: &str) -> PathBuf {
        let infix = if port_name == exposed::PORT_NAME { String::new() } else { format!(".{port_name}") };
        directory.join(format!("{}.{}{infix}{}", self.name, self.namespace, exposure::FILE_SUFFIX))
    }

    /// Takes the local port from the file of the Service's `port`, if that follows the same unit or container.
    fn keep_local_port(&mut self, port: Option<u16>, spec: Option<&ServiceSpec>, directory: &Path) {
        let ports = spec.iter().flat_map(|spec| &spec.ports).filter(|known| known.protocol == self.protocol);
        let named = ports.filter(|known| port.is_none_or(|port| known.port == i32::from(port)));
        let paths = named.map(|known| self.path(directory, exposed::pod_port_name(known)));
        let is_same_program = |path: &PathBuf| {
            let workload = read_workload(path).unwrap_or_default();
            let units = [workload["systemd"].as_str(), self.unit.as_deref()];
            let [earlier, wanted] = units.map(|unit| unit.map(|name| name.trim_end_matches(".service")));
            earlier == wanted && read_container(path) == self.container
        };
        let earlier: Vec<u16> = paths.filter(is_same_program).filter_map(|path| read_local_port(&path)).collect();
        if let [only] = earlier[..] {
            self.local_port = only;
        }
    }

    /// Returns the Service's port for a command that names none. `exposed_here` returns the local port that this host
    /// has behind a port of the Service.
    fn default_port(&self, spec: &ServiceSpec, exposed_here: impl Fn(&ServicePort) -> Option<u16>) -> i32 {
        let ports: Vec<&ServicePort> = spec.ports.iter().filter(|port| port.protocol == self.protocol).collect();
        let repeated = ports.iter().find(|port| exposed_here(port) == Some(self.local_port));
        match (repeated, ports.as_slice()) {
            (Some(port), _) => port.port,
            // The hosts behind one Service may use different ports.
            (None, [only]) if exposed_here(only).is_none() => only.port,
            _ => self.local_port.into(),
        }
    }

    /// Returns the request that looks the Service up, or creates it if `port` is not 0.
    pub fn request(&self, port: i32) -> ExposeRequest {
        let (namespace, name, protocol) = (self.namespace.clone(), self.name.clone(), self.protocol.clone());
        ExposeRequest { namespace, name, protocol, port: port.unsigned_abs(), ..ExposeRequest::default() }
    }

    fn manifest(&self, response: ExposeResponse) -> Option<Value> {
        let mut value = manifest::render(&Object { kind: Some(object::Kind::Service(response.service?)) });
        value["metadata"] = json!({"name": self.name, "namespace": self.namespace});
        Some(value)
    }
}

/// Returns the spec of the Service in a response.
pub(super) fn spec_of(response: &ExposeResponse) -> Option<&ServiceSpec> {
    response.service.as_ref()?.spec.as_ref()
}

/// Returns the workload in a file that `expose` has written.
fn read_workload(path: &Path) -> Option<Value> {
    let text = read_small_file(path).ok().filter(|text| text.starts_with(EXPOSED_HEADER))?;
    manifest::documents(&text).ok()?.into_iter().next()
}

/// Returns the local port in a file that `expose` has written.
pub(super) fn read_local_port(path: &Path) -> Option<u16> {
    read_workload(path)?["ports"][0]["port"].as_u64()?.try_into().ok()
}

/// Returns the container in a file that `expose` has written.
pub(super) fn read_container(path: &Path) -> Option<String> {
    read_workload(path)?["container"].as_str().map(str::to_owned)
}

/// Runs `expose` for a local port, unit or container.
pub async fn run(global: &GlobalOptions, args: &ExposeArgs, source: &Source<'_>) -> anyhow::Result<()> {
    let session = global.session();
    let namespace = session.as_ref().map(|session| &session.namespace).ok().or(global.namespace.as_ref());
    let mut exposure = Exposure::new(source, args, namespace.map_or(DEFAULT_NAMESPACE, String::as_str))?;
    let format = Format::parse(args.write.output.as_deref()).map_err(request_error)?;
    if !args.remove && exposure.local_port != 0 {
        workload_file::render(&exposure, exposed::PORT_NAME, None)?;
    }
    require_root()?;
    let installed = Installed::read()?;
    let node = OwnIdentity::node(&installed, &known_servers(&installed))?;
    let node = node.context("this host is not a node; run `fairlead init` or `fairlead join` first")?;
    let session = if global.config.is_some() { Some(session.map_err(request_error)?) } else { session.ok() };
    let directory = installed.agent.workloads_dir();
    if args.remove {
        return remove::run(&ServiceWriter { session, node: &node, exposure: &exposure, args }, &directory).await;
    }
    let cluster = node.describe().await?;
    let address = cluster.node_addresses.iter().find_map(|address| address.parse().ok());
    let address = address.context("this host's agent has not registered; see `systemctl status fairlead-agent`")?;
    let before = node.expose(exposure.request(0)).await?;
    if args.target_port.is_none() && (exposure.unit.is_some() || exposure.container.is_some()) {
        exposure.keep_local_port(args.port, spec_of(&before), &directory);
    }
    let endpoint = check_endpoint(&mut exposure, address, &installed.agent.data_dir()).await?;

    let writer = ServiceWriter { session, node: &node, exposure: &exposure, args };
    let (port, port_name) = choose_port(&exposure, args.port, spec_of(&before), &directory);
    let path = exposure.path(&directory, &port_name);
    let earlier_port = read_local_port(&path);
    let replaced = exposure.other_program_in(&path);
    let is_free = !files::is_present(&path) || earlier_port.is_some();
    anyhow::ensure!(is_free, "{} exists already; choose another --name", path.display());
    let old_text = read_small_file(&path).ok();
    let text = workload_file::render(&exposure, &port_name, old_text.as_deref());
    let text = text.with_context(|| format!("{} is invalid, so nothing was changed", path.display()))?;
    workload_file::check_probe_user(&text)?;
    let is_file_changed = old_text.as_ref() != Some(&text);
    let existing = exposure.manifest(before.clone());
    let has_port = spec_of(&before).is_some_and(|spec| exposed::find_port(spec, port, &exposure.protocol).is_some());
    let needs_change = existing.as_ref().is_some_and(|service| !has_port || writer.differs_from_flags(service));
    let steps = Steps { dry_run: args.write.dry_run != DryRun::None };
    let set_up_drain = || drain::set_up(exposure.unit.as_ref()?, args.no_drain, steps);
    if steps.dry_run {
        existing.is_none().then(|| steps.begin(&format!("Creating service/{}", exposure.name)));
        needs_change.then(|| steps.begin(&format!("Changing service/{}", exposure.name)));
        is_file_changed.then(|| steps.begin(&format!("Writing {}", path.display())));
        set_up_drain();
        return Ok(());
    }
    match &existing {
        None => writer.create(port).await?,
        Some(service) if needs_change => writer.extend(service, port).await?,
        Some(_) => {}
    }
    if is_file_changed {
        let written = files::replace_keeping_access(&path, text.as_bytes());
        written.with_context(|| format!("failed to write {}", path.display()))?;
    }
    if is_file_changed && old_text.is_some() {
        // The file may have named another unit.
        drain::remove_unused(&directory)?;
    }
    let drain_notice = set_up_drain();
    let is_probe_changed = is_file_changed && old_text.is_some() && exposure.probe.is_some();
    if is_probe_changed && endpoint.is_some() {
        sleep(PROBE_CHANGE_TIME).await;
    }
    let service = exposure.manifest(wait_until_ready(&node, &exposure, port, endpoint).await?);
    let service = service.context("the Service was deleted")?;
    let action = match (&existing, earlier_port, replaced) {
        (None, ..) => "exposed".to_owned(),
        _ if !has_port => format!("exposed on port {port} too"),
        (.., Some(earlier)) => format!("exposed, and no longer uses this host's {earlier}"),
        (_, Some(earlier), _) if earlier != exposure.local_port => {
            format!("exposed with this host's port {} instead of {earlier}", exposure.local_port)
        }
        _ if is_probe_changed => "exposed with the new probe".to_owned(),
        (_, Some(_), _) => "exposed on this host".to_owned(),
        _ => "exposed on this host too".to_owned(),
    };
    let summary = describe_access(&service, port, &cluster.cluster_domain, address);
    print_result(DisplayObject { resource: &SERVICES, value: service }, &action, &format).map_err(request_error)?;
    if args.write.output.is_none() {
        summary.iter().for_each(|line| println!("  {line}"));
        drain_notice.iter().flat_map(|notice| notice.lines()).for_each(|line| println!("{line}"));
        if let Some(name) = exposure.unit.as_ref().or(exposure.container.as_ref()) {
            println!("To deploy without losing requests, and to stop a bad release, use `fairlead restart {name}`.");
        }
        println!("To undo this, repeat the command with --remove.");
    }
    Ok(())
}

/// Returns the Service's port, and the name of the pods' port behind it.
fn choose_port(exposure: &Exposure, flag: Option<u16>, spec: Option<&ServiceSpec>, directory: &Path) -> (i32, String) {
    let Some(spec) = spec else { return (flag.unwrap_or(exposure.local_port).into(), exposed::PORT_NAME.to_owned()) };
    let exposed_here = |port: &ServicePort| read_local_port(&exposure.path(directory, exposed::pod_port_name(port)));
    let port = flag.map_or_else(|| exposure.default_port(spec, exposed_here), i32::from);
    match exposed::find_port(spec, port, &exposure.protocol) {
        Some(existing) => (port, exposed::pod_port_name(existing).to_owned()),
        None => (port, exposed::added_port_name(port, &exposure.protocol)),
    }
}

/// Fails if the exposure can never be an endpoint, and returns the endpoint's port if it can be one now. Sets the port of a
/// container that has only one.
async fn check_endpoint(
    exposure: &mut Exposure,
    node_address: IpAddr,
    state_dir: &Path,
) -> anyhow::Result<Option<u16>> {
    if let Some(name) = &exposure.container {
        let found = FoundContainer::request(&state_dir.join(hold::SOCKET), name).await?;
        let named_port = Some(exposure.local_port).filter(|port| *port != 0);
        let ContainerPort { inside, outside, address } =
            container::locate(name, &found, named_port, &exposure.protocol)?;
        exposure.local_port = inside;
        if !found.is_running {
            eprintln!("warning: {name} is not running; it gets traffic once it is");
            return Ok(None);
        }
        if found.reach != Reach::HostNetwork {
            let is_serving = exposure.protocol != "TCP" || listens_soon(address.unwrap_or(node_address), outside).await;
            if !is_serving {
                eprintln!("warning: port {inside} of {name} accepts no connections; it gets traffic once it does");
            }
            return Ok(is_serving.then_some(outside));
        }
    }
    Ok(check_source(exposure, node_address).await?.then_some(exposure.local_port))
}

/// Fails if the port or unit can never be an endpoint, and returns whether it can be one now.
async fn check_source(exposure: &Exposure, address: IpAddr) -> anyhow::Result<bool> {
    let (port, mut is_serving) = (exposure.local_port, true);
    if let Some(name) = &exposure.unit {
        let unit = systemd::Unit::read(name)?;
        anyhow::ensure!(unit.is_loaded(), "there is no unit {name}; see `systemctl list-unit-files`");
        anyhow::ensure!(
            Path::new("/run/dbus/system_bus_socket").exists(),
            "the agent needs D-Bus to follow a unit; install dbus, or use `fairlead expose port {port}`"
        );
        if unit.has("UnitFileState=disabled") {
            eprintln!("warning: {name} does not start at boot; run `systemctl enable {name}`");
        }
        if !unit.is_active() {
            eprintln!("warning: {name} is not running; it gets traffic once it is");
            is_serving = false;
        }
    }
    if is_serving && exposure.protocol == "TCP" && !listens_soon(address, port).await {
        anyhow::ensure!(
            !listens(Ipv4Addr::LOCALHOST.into(), port).await && !listens(Ipv6Addr::LOCALHOST.into(), port).await,
            "port {port} accepts connections only on the loopback address; make the program listen on {address} too"
        );
        eprintln!(
            "warning: nothing listens on {}; it gets traffic once something does. If the program listens on another \
             port, repeat this with --target-port",
            SocketAddr::new(address, port)
        );
        is_serving = false;
    }
    if let Some(text) = firewall::describe_closed_port(address, port, &exposure.protocol) {
        eprintln!("{text}");
    }
    Ok(is_serving)
}

/// Returns whether a TCP port accepts connections. The program behind it sees none.
async fn listens(ip: IpAddr, port: u16) -> bool {
    let answer = timeout(CONNECT_TIMEOUT, half_open::probe(SocketAddr::new(ip, port))).await;
    matches!(answer, Ok(Ok(())))
}

/// Like [`listens`], but gives a program that was just started a moment.
async fn listens_soon(ip: IpAddr, port: u16) -> bool {
    for attempt in 0..LISTEN_ATTEMPTS {
        sleep(POLL_INTERVAL * attempt).await;
        if listens(ip, port).await {
            return true;
        }
    }
    false
}

/// Returns whether the node is a ready endpoint of the Service's `port`, at `endpoint_port`.
fn is_ready(response: &ExposeResponse, exposure: &Exposure, port: i32, endpoint_port: u16) -> bool {
    let Some(port) = spec_of(response).and_then(|spec| exposed::find_port(spec, port, &exposure.protocol)) else {
        return false;
    };
    // Servers up to 0.3.0 list no ports.
    let is_unlisted = response.ready && response.ready_ports.is_empty();
    let endpoint_port = i32::from(endpoint_port);
    is_unlisted || response.ready_ports.iter().any(|ready| ready.name == port.name && ready.port == endpoint_port)
}

async fn wait_until_ready(
    node: &OwnIdentity,
    exposure: &Exposure,
    port: i32,
    endpoint_port: Option<u16>,
) -> anyhow::Result<ExposeResponse> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut response = node.expose(exposure.request(0)).await?;
    while endpoint_port.is_some_and(|endpoint_port| !is_ready(&response, exposure, port, endpoint_port)) {
        let name = &exposure.name;
        if let Some(unit) = &exposure.unit {
            let is_active = systemd::Unit::read(unit)?.is_active();
            anyhow::ensure!(is_active, "service {name} exists, but {unit} has stopped; see `systemctl status {unit}`");
        }
        let cause = exposure.probe.as_ref().map(|probe| format!(", and is none until the probe {probe} succeeds"));
        let cause = cause.unwrap_or_default();
        anyhow::ensure!(
            Instant::now() < deadline,
            "service {name} exists, but this host has not become an endpoint{cause}; see `fairlead why service/{name}`"
        );
        sleep(POLL_INTERVAL).await;
        response = node.expose(exposure.request(0)).await?;
    }
    let progress = node.servers.wait_programmed(response.revision, READY_TIMEOUT).await.map_err(request_error)?;
    for laggard in &progress.laggards {
        eprintln!("warning: {}", crate::client::programmed::describe_laggard(laggard));
    }
    Ok(response)
}

/// Returns the ways to reach a port of a Service, one per line.
fn describe_access(service: &Value, port: i32, domain: &str, node_address: IpAddr) -> Vec<String> {
    use crate::client::output::{array_at, i64_at, str_at};
    let (name, namespace) = (str_at(service, "/metadata/name"), str_at(service, "/metadata/namespace"));
    let at =
        |host: &str, port: i64| if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let port = i64::from(port);
    let entry = array_at(service, "/spec/ports").iter().find(|entry| i64_at(entry, "/port") == port);
    let short = if namespace == DEFAULT_NAMESPACE { name.to_owned() } else { format!("{name}.{namespace}") };
    let mut lines = vec![format!("From any node, by name:     {short}:{port} ({name}.{namespace}.svc.{domain})")];
    let cluster_ip = Some(str_at(service, "/spec/clusterIP")).filter(|ip| ip.parse::<IpAddr>().is_ok());
    lines.extend(cluster_ip.map(|ip| format!("From any node, by address:  {}", at(ip, port))));
    let ingress = array_at(service, "/status/loadBalancer/ingress");
    lines.extend(ingress.iter().map(|entry| format!("From other hosts:           {}", at(str_at(entry, "/ip"), port))));
    match entry.map_or(0, |entry| i64_at(entry, "/nodePort")) {
        0 => {}
        node_port => lines.push(format!(
            "From other hosts:           {}, or that port of any node",
            at(&node_address.to_string(), node_port)
        )),
    }
    if ingress.is_empty() && str_at(service, "/spec/type") == "LoadBalancer" {
        lines.push("It has no LoadBalancer address yet; see `fairlead create addresspool --help`.".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: ExposeArgs,
    }

    type NameUnitAndPort = (String, Option<String>, u16);

    fn parse(line: &str) -> Option<Result<NameUnitAndPort, String>> {
        let args = Command::parse_from(["expose"].into_iter().chain(line.split(' '))).args;
        let exposure = Exposure::new(&Source::parse(&args.target)?, &args, "default");
        let checked =
            exposure.and_then(|exposure| workload_file::render(&exposure, exposed::PORT_NAME, None).map(|_| exposure));
        Some(
            checked
                .map(|exposure| (exposure.name, exposure.unit, exposure.local_port))
                .map_err(|error| error.to_string()),
        )
    }

    #[test]
    fn ports_and_units_are_told_from_objects() {
        for line in ["port 8080 --name web", "port/8080 --name web", "8080 --name web --port 80"] {
            assert_eq!(parse(line), Some(Ok(("web".into(), None, 8080))), "{line}");
        }
        assert_eq!(parse("unit nginx --port 80"), Some(Ok(("nginx".into(), Some("nginx".into()), 80))));
        let unit = Some("web.service".to_owned());
        assert_eq!(parse("web.service --port 80 --target-port 8080"), Some(Ok(("web".into(), unit, 8080))));
        for line in ["pod web", "service/web.service", "pod 8080", "po"] {
            assert_eq!(parse(line), None, "{line}");
        }
    }

    #[test]
    fn second_local_port_is_added_and_a_second_host_joins_the_only_one() {
        let port = |local_port, here: Option<u16>| {
            let (namespace, name, protocol) = ("default".into(), "web".into(), "TCP".into());
            let mut spec = ServiceSpec::default();
            exposed::add_port(&mut spec, 80, "TCP");
            Exposure { namespace, name, local_port, protocol, ..Exposure::default() }.default_port(&spec, |_| here)
        };
        assert_eq!([port(8000, None), port(8000, Some(8000)), port(8443, Some(8000))], [80, 80, 8443]);
    }

    #[test]
    fn bad_input_names_the_flag() {
        for (line, expected) in [
            ("port 8080", "--name"),
            ("port 70000 --name web", "not a port"),
            ("port 80 --name ../web", "not a Service name"),
            ("unit web@1 --port 80", "pass --name"),
            ("unit web* --port 80 --name web", "web*"),
            ("unit nginx", "--port"),
            ("unit nginx --port 80 --probe /healthz", "--probe /healthz is invalid: expected http:"),
            ("port 80 --name web --probe http://localhost:80/up", "write http:80/up"),
            ("container", "name the container"),
            ("container shop_web_1 --port 80", "pass --name"),
            ("container a/b --port 80 --name web", "not a container's name"),
            ("unit nginx --port 80 --priority -5000", "priority"),
            ("unit nginx --port 80 --pod-labels tier=a/b", "labels"),
            ("port 80 --name web --protocol icmp", "--protocol"),
        ] {
            let error = parse(line).unwrap().unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
