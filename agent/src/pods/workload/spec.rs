//! Parses workload declarations: a Pod or the short form in a file, and key-value pairs in a unit's section or a
//! container's labels. Each is converted to a Pod manifest and validated against Kubernetes' schema and rules.

pub(crate) mod compact_probe;
pub(crate) mod extension;
mod options;

use crate::plan::Family;
use crate::pods::workload::{bound, exposure, unit_name};
use fairlead_proto::convert;
use fairlead_proto::manifest;
use fairlead_proto::model::workload::{self, Source};
use fairlead_proto::model::{DEFAULT_NAMESPACE, Invalid};
use fairlead_proto::v1::{Object, ObjectMeta, Pod, PodIp, PodStatus, object};
use serde::de::{Deserialize, Deserializer};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use std::net::IpAddr;

/// The `apiVersion` of the short form, in which it is optional.
pub const SHORT_VERSION: &str = "fairlead.io/v1";
/// The `kind` of the short form.
pub const SHORT_KIND: &str = "Workload";
/// The name of the single container in a pod built from the short form.
const CONTAINER_NAME: &str = "workload";
/// The placeholder image of a workload that is not a container. Kubernetes requires an image.
const PLACEHOLDER_IMAGE: &str = "host";
/// Maximum number of workloads in one file.
pub const MAX_WORKLOADS_PER_FILE: usize = 100;
/// Maximum length of an error message, in bytes.
const MAX_ERROR_BYTES: usize = 800;

/// A workload as its source declares it. [`build_pod`] adds the node and the workload annotations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WorkloadSpec {
    /// The pod's metadata and spec. The status has only the address, if one was declared.
    pub pod: Pod,
    /// The systemd unit whose state the workload follows.
    pub unit: Option<String>,
    /// The user that its `exec` probes run as.
    pub user: Option<String>,
    /// Whether it was declared in the short form, in which case errors use the short form's field names.
    pub short: bool,
    /// The only address family in which its ports are published on the node, if they are not published in both.
    pub family: Option<Family>,
}

/// The short form of a workload declaration (`kind: Workload`).
#[derive(Clone, Debug, Default, PartialEq, serde::Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct ShortForm {
    api_version: String,
    kind: String,
    /// The pod's name, without the node suffix.
    pub name: String,
    /// The pod's namespace; empty means `default`.
    pub namespace: String,
    /// The pod's labels, validated with the pod. Defaults to `app: NAME`.
    labels: Map<String, Value>,
    /// The pod's annotations, validated with the pod.
    annotations: Map<String, Value>,
    /// Gives the pod the DNS name `HOSTNAME.SUBDOMAIN`.
    hostname: String,
    /// The Service in which it has that name. Defaults to `name`.
    subdomain: String,
    /// The ports that the workload listens on.
    #[serde(deserialize_with = "ports")]
    pub ports: Vec<Port>,
    /// The address that the workload listens on, if it is not the node's.
    pub address: Option<IpAddr>,
    /// The systemd unit whose state the workload follows.
    pub systemd: Option<String>,
    /// The name of the container whose state, address and published ports the workload follows.
    container: Option<String>,
    /// The user that its `exec` probes run as.
    pub user: Option<String>,
    /// A Kubernetes readiness probe.
    readiness_probe: Option<Value>,
    /// A Kubernetes startup probe.
    startup_probe: Option<Value>,
    /// How long existing connections continue after the pod starts terminating.
    pub termination_grace_period_seconds: Option<i64>,
    /// The image, if the workload is a container.
    #[serde(skip)]
    pub image: String,
    /// The readiness probe in the compact syntax of units and labels, such as `http:/healthz`.
    #[serde(skip)]
    probe: String,
    /// The `send` and `expect` fields for that probe.
    #[serde(skip)]
    exchange: Map<String, Value>,
}

/// A port in the short form.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Port {
    /// The name by which a Service's `targetPort` can refer to the port.
    pub name: String,
    /// The port number that the workload listens on.
    pub port: u16,
    /// The host port at which a container's port is published; 0 if the workload listens on `port` directly.
    #[serde(skip)]
    pub published: u16,
    /// The host address that it is published on, if the pod is registered at that address.
    #[serde(skip)]
    pub host_ip: Option<IpAddr>,
    /// `TCP`, `UDP` or `SCTP`; empty means TCP.
    pub protocol: String,
}

/// Deserializes a list of ports, each a number or an object.
fn ports<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Port>, D::Error> {
    Ok(Vec::<PortEntry>::deserialize(deserializer)?.into_iter().map(|entry| entry.0).collect())
}

#[derive(serde::Deserialize)]
#[serde(try_from = "Value")]
struct PortEntry(Port);

impl TryFrom<Value> for PortEntry {
    type Error = String;

    fn try_from(mut value: Value) -> Result<Self, String> {
        manifest::drop_nulls(&mut value);
        let port = match &value {
            Value::Object(_) => manifest::deserialize(&value),
            Value::Number(number) if number.as_u64().is_none_or(|number| number > u64::from(u16::MAX)) => {
                return Err(format!("{number} is not a port number"));
            }
            _ => manifest::deserialize(&value).map(|port| Port { port, ..Port::default() }),
        };
        port.map(Self).map_err(|error| error.to_string())
    }
}

impl ShortForm {
    /// Creates a short form that has only a name.
    #[must_use]
    pub fn with_name(name: String) -> Self {
        Self { name, ..Self::default() }
    }

    /// Returns the name, namespace and labels of the workload's pod. Unlike the whole pod, they need no published ports.
    pub(super) fn identity(self) -> Option<ObjectMeta> {
        let Self { name, namespace, labels, .. } = self;
        Self { name, namespace, labels, ..Self::default() }.into_spec().ok()?.pod.metadata
    }

    /// Converts the short form to a [`WorkloadSpec`].
    ///
    /// # Errors
    /// Returns a one-line message if the declaration is invalid.
    pub fn into_spec(mut self) -> Result<WorkloadSpec, String> {
        if !matches!(self.api_version.as_str(), "" | SHORT_VERSION) {
            return Err(format!("apiVersion: must be {SHORT_VERSION} for a {SHORT_KIND}, not {:?}", self.api_version));
        }
        if self.name.is_empty() {
            return Err("name: Required value".to_owned());
        }
        if !self.probe.is_empty() {
            let probe = compact_probe::parse(&self.probe, self.ports.first().map(|port| port.port))?;
            self.merge_probe(probe);
        }
        if !self.exchange.is_empty() {
            let socket = self.readiness_probe.as_mut().and_then(|probe| probe.get_mut("tcpSocket")?.as_object_mut());
            socket.ok_or("ProbeSend and ProbeExpect need Probe=tcp:[PORT]")?.append(&mut self.exchange);
        }
        let pod = decode_pod(self.manifest()).map_err(|problems| format_short_form_errors(&problems))?;
        let unit = self.systemd.as_deref().map(unit_name::mangle).transpose();
        let unit = unit.map_err(|error| format!("systemd: {error}"))?;
        Ok(WorkloadSpec { pod, unit, user: self.user, short: true, family: None })
    }

    fn manifest(&self) -> Value {
        let port = |port: &Port| {
            let mut map = Map::new();
            map.insert("containerPort".into(), port.port.into());
            if port.published != 0 {
                map.insert("hostPort".into(), port.published.into());
            }
            if let Some(address) = port.host_ip {
                map.insert("hostIP".into(), address.to_string().into());
            }
            for (key, value) in [("name", &port.name), ("protocol", &port.protocol)] {
                if !value.is_empty() {
                    map.insert(key.into(), value.as_str().into());
                }
            }
            Value::Object(map)
        };
        let ports: Vec<Value> = self.ports.iter().map(port).collect();
        let image = if self.image.is_empty() { PLACEHOLDER_IMAGE } else { &self.image };
        let mut container = json!({"name": CONTAINER_NAME, "image": image, "ports": ports});
        if let Some(probe) = &self.readiness_probe {
            container["readinessProbe"] = probe.clone();
        }
        if let Some(probe) = &self.startup_probe {
            container["startupProbe"] = probe.clone();
        }
        let labels = if self.labels.is_empty() { json!({"app": self.name}) } else { json!(self.labels) };
        let (name, namespace, annotations) = (&self.name, &self.namespace, &self.annotations);
        let mut pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": namespace, "labels": labels, "annotations": annotations},
            "spec": {"containers": [container]},
        });
        if let Some(address) = self.address {
            pod["status"] = json!({"podIP": address.to_string()});
        }
        if !self.hostname.is_empty() {
            pod["spec"]["hostname"] = json!(self.hostname);
            pod["spec"]["subdomain"] = json!(self.name);
        }
        if !self.subdomain.is_empty() {
            pod["spec"]["subdomain"] = json!(self.subdomain);
        }
        if let Some(seconds) = self.termination_grace_period_seconds {
            pod["spec"]["terminationGracePeriodSeconds"] = seconds.into();
        }
        pod
    }
}

/// One document of a file.
#[derive(Clone, Debug)]
pub(super) struct Declared {
    pub spec: WorkloadSpec,
    /// The container that it is bound to, and the form from which the spec is built again for each run of that.
    pub binding: Option<(String, ShortForm)>,
}

/// Parses all workloads in a file. One invalid document invalidates the whole file.
///
/// # Errors
/// Returns a one-line message if the file is empty or invalid, or has too many documents.
pub fn parse_file(text: &str) -> Result<Vec<WorkloadSpec>, String> {
    Ok(parse_declarations(text)?.into_iter().map(|declared| declared.spec).collect())
}

/// Like [`parse_file`], but also tells which workloads are bound to containers.
pub(super) fn parse_declarations(text: &str) -> Result<Vec<Declared>, String> {
    let mut documents = manifest::documents(text).map_err(|error| one_line(&error.to_string()))?;
    if documents.is_empty() {
        return Err("the file is empty: delete it to remove its workloads".to_owned());
    }
    if documents.len() > MAX_WORKLOADS_PER_FILE {
        return Err(format!(
            "the file has {} workloads; at most {MAX_WORKLOADS_PER_FILE} are allowed",
            documents.len()
        ));
    }
    exposure::apply_default_probe(text, &mut documents);
    let is_multi_document = documents.len() > 1;
    let specs = documents.into_iter().enumerate().map(|(index, document)| {
        let with_index =
            |error: String| if is_multi_document { format!("document {}: {error}", index + 1) } else { error };
        parse_document(document).map_err(with_index)
    });
    specs.collect()
}

fn parse_document(document: Value) -> Result<Declared, String> {
    let kind = document.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
    match kind.as_str() {
        "Pod" => {
            let user = document.pointer("/spec/securityContext/runAsUser").and_then(Value::as_u64);
            let pod = decode_pod(document).map_err(|problems| format_errors(&problems))?;
            let spec = WorkloadSpec { pod, user: user.map(|id| id.to_string()), ..WorkloadSpec::default() };
            Ok(Declared { spec, binding: None })
        }
        SHORT_KIND => parse_short_form(document),
        "" if document.get("metadata").is_none() => parse_short_form(document),
        "" => Err("kind: Required value: Pod or Workload".to_owned()),
        other => Err(format!("kind: {other} is not supported: use Pod or Workload")),
    }
}

fn parse_short_form(mut document: Value) -> Result<Declared, String> {
    // A key with nothing after it, such as `annotations:`, counts as absent.
    if let Some(fields) = document.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    let form = manifest::deserialize::<ShortForm>(&document).map_err(|error| one_line(&error.to_string()))?;
    let spec = form.clone().into_spec()?;
    let Some(container) = form.container.clone() else { return Ok(Declared { spec, binding: None }) };
    bound::validate_name(&container)?;
    if form.systemd.is_some() {
        return Err("container: may not be combined with systemd".to_owned());
    }
    // A mistake must show now, although no pod is built until the container exists.
    build_pod(&spec, Placement { node: "node", source: Source::Docker, origin: &container, run: "" })?;
    Ok(Declared { spec, binding: Some((container, form)) })
}

/// Decodes a Pod manifest. Rejects unknown fields and keeps only the addresses from the status. A pod with neither an
/// address nor a published port gets `hostNetwork`, because Fairlead provides no pod network.
fn decode_pod(mut document: Value) -> Result<Pod, Vec<Invalid>> {
    let extensions = extension::extract(&mut document).map_err(|problem| vec![problem])?;
    let decoded = manifest::decode(&document)?;
    if let Some(path) = decoded.unknown.first() {
        return Err(vec![Invalid::invalid(path, "", "unknown field")]);
    }
    let Some(object::Kind::Pod(mut pod)) = decoded.object.kind else {
        return Err(vec![Invalid::required("kind", "Pod")]);
    };
    let declared_status = pod.status.take().unwrap_or_default();
    let primary_ip = Some(declared_status.pod_ip.clone()).filter(|ip| !ip.is_empty()).map(|ip| PodIp { ip });
    let pod_ips =
        if declared_status.pod_ips.is_empty() { primary_ip.into_iter().collect() } else { declared_status.pod_ips };
    let spec = pod.spec.get_or_insert_default();
    let is_published = spec.containers.iter().flat_map(|container| &container.ports).any(|port| port.host_port != 0);
    spec.host_network |= pod_ips.is_empty() && !is_published;
    pod.status = Some(PodStatus { pod_ip: declared_status.pod_ip, pod_ips, ..PodStatus::default() });
    extension::attach(&mut pod, &extensions);
    Ok(pod)
}

/// The node, source and run that identify a workload's pod.
#[derive(Clone, Copy, Debug)]
pub struct Placement<'a> {
    /// The name of this node.
    pub node: &'a str,
    /// The source that declares the workload.
    pub source: Source,
    /// The name of the file, unit or container that declares the workload.
    pub origin: &'a str,
    /// The run ID; empty if the source has none.
    pub run: &'a str,
}

/// Builds the pod to write for a workload: appends the node's name, adds the workload annotations, applies Kubernetes'
/// defaults and validates the result.
///
/// # Errors
/// Returns a one-line message if the pod is invalid.
pub fn build_pod(workload_spec: &WorkloadSpec, placement: Placement<'_>) -> Result<Pod, String> {
    let mut pod = workload_spec.pod.clone();
    let mark = if extension::has_exchange(&extension::attached(&pod)) { extension::EXCHANGE_MARK } else { "" };
    extension::attach(&mut pod, &[]);
    let metadata = pod.metadata.get_or_insert_default();
    if metadata.name.is_empty() {
        return Err("metadata.name: Required value".to_owned());
    }
    let identity = format!("{}/{}", metadata.namespace, metadata.name);
    metadata.name = format!("{}-{}", metadata.name, placement.node);
    if metadata.namespace.is_empty() {
        DEFAULT_NAMESPACE.clone_into(&mut metadata.namespace);
    }
    metadata.uid.clear();
    metadata.revision = 0;
    let spec = pod.spec.get_or_insert_default();
    if !spec.node_name.is_empty() && spec.node_name != placement.node {
        return Err(format!(
            "spec.nodeName: {:?} does not match this node's name, {:?}",
            spec.node_name, placement.node
        ));
    }
    placement.node.clone_into(&mut spec.node_name);
    let mirror = digest(identity.as_bytes());
    let workload_annotations = [
        (workload::SOURCE, placement.source.name()),
        (workload::ORIGIN, placement.origin),
        (workload::MIRROR, mirror.as_str()),
        (workload::RUN, placement.run),
    ];
    let annotations = &mut pod.metadata.get_or_insert_default().annotations;
    workload::ANNOTATION_KEYS.iter().for_each(|key| drop(annotations.remove(*key)));
    let non_empty = workload_annotations.into_iter().filter(|(_, value)| !value.is_empty());
    annotations.extend(non_empty.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let mut object = Object::from(object::Kind::Pod(pod));
    convert::default_object(&mut object);
    // The hash has two parts. While the first (spec, status and run ID) stays the same, the pod is never replaced. The
    // servers read the second (metadata).
    let rendered = manifest::canonical(manifest::render(&object));
    let content = format!("{}{}{}", rendered["spec"], rendered["status"], placement.run);
    let hash = format!("{}-{}{mark}", digest(content.as_bytes()), digest(rendered["metadata"].to_string().as_bytes()));
    if let Some(metadata) = object.metadata_mut() {
        metadata.annotations.insert(workload::HASH.to_owned(), hash);
    }
    let mut problems = convert::validate_create(&object);
    problems.extend(convert::validate_new_pod_ips(&object, None));
    let Some(object::Kind::Pod(pod)) = object.kind else {
        return Err("the object is not a Pod".to_owned());
    };
    problems.extend(convert::probe::validate_startup_probes(&pod));
    let rejection = workload::rejection_reason(&pod, placement.node);
    if !problems.is_empty() {
        return Err(if workload_spec.short { format_short_form_errors(&problems) } else { format_errors(&problems) });
    }
    rejection.map_or(Ok(pod), Err)
}

/// Returns 32 hexadecimal digits that identify `bytes`.
#[must_use]
pub fn digest(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(bytes)[..16])
}

fn format_errors(problems: &[Invalid]) -> String {
    one_line(&problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
}

/// Formats validation errors with the short form's field names.
fn format_short_form_errors(problems: &[Invalid]) -> String {
    format_errors(problems)
        .replace("spec.containers[0].", "")
        .replace("containerPort", "port")
        .replace("spec.hostname", "hostname")
        .replace("spec.subdomain", "subdomain")
        .replace("metadata.", "")
        .replace("status.podIPs[0]", "address")
}

/// Collapses whitespace to single spaces and truncates the text to the limit for error messages.
#[must_use]
pub fn one_line(text: &str) -> String {
    let mut line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let end = (0..=MAX_ERROR_BYTES.min(line.len())).rev().find(|end| line.is_char_boundary(*end)).unwrap_or(0);
    line.truncate(end);
    line
}

#[cfg(test)]
mod tests;
