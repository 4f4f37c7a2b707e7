//! Parses workload declarations: a Pod or the short form in a file, and key-value pairs in a unit's section or a
//! container's labels. Each is converted to a Pod manifest and validated against Kubernetes' schema and rules.

use crate::plan::Family;
use fairlead_proto::convert;
use fairlead_proto::manifest;
use fairlead_proto::model::workload::{self, Source};
use fairlead_proto::model::{DEFAULT_NAMESPACE, Invalid};
use fairlead_proto::v1::{Object, Pod, PodIp, PodStatus, object};
use serde::de::{Deserialize, Deserializer, Error as _};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use std::net::IpAddr;

/// The `apiVersion` of the short form, in which it is optional.
pub const SHORT_VERSION: &str = "fairlead.io/v1";
/// The `kind` of the short form.
pub const SHORT_KIND: &str = "Workload";
/// The name of the single container in a pod built from the short form.
const CONTAINER: &str = "workload";
/// The placeholder image of a workload that is not a container. Kubernetes requires an image.
const NO_IMAGE: &str = "host";
/// Maximum number of workloads in one file.
pub const MOST_IN_FILE: usize = 100;
/// Maximum length of an error message, in bytes.
const ERROR_BYTES: usize = 800;

/// A workload as its source declares it. [`build_pod`] adds the node and the workload annotations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Form {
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
#[derive(Clone, Debug, Default, serde::Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Short {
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
    /// The ports that the workload listens on.
    #[serde(deserialize_with = "ports")]
    pub ports: Vec<Port>,
    /// The address that the workload listens on, if it is not the node's.
    pub address: Option<IpAddr>,
    /// The systemd unit whose state the workload follows.
    pub systemd: Option<String>,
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
    let listed = Vec::<Value>::deserialize(deserializer)?;
    let port = |(index, value): (usize, Value)| match value {
        Value::Number(number) => number
            .as_u64()
            .and_then(|number| u16::try_from(number).ok())
            .map(|port| Port { port, ..Port::default() })
            .ok_or_else(|| D::Error::custom(format!("ports[{index}]: {number} is not a port number"))),
        full => serde_json::from_value(full).map_err(|error| D::Error::custom(format!("ports[{index}]: {error}"))),
    };
    listed.into_iter().enumerate().map(port).collect()
}

impl Short {
    /// Creates a short form that has only a name.
    #[must_use]
    pub fn named(name: String) -> Self {
        Self { name, ..Self::default() }
    }

    /// Converts the short form to a [`WorkloadSpec`].
    ///
    /// # Errors
    /// Returns a one-line message if the declaration is invalid.
    pub fn form(mut self) -> Result<Form, String> {
        if !matches!(self.api_version.as_str(), "" | SHORT_VERSION) {
            return Err(format!("apiVersion: must be {SHORT_VERSION} for a {SHORT_KIND}, not {:?}", self.api_version));
        }
        if self.name.is_empty() {
            return Err("name: Required value".to_owned());
        }
        if !self.probe.is_empty() {
            let probe = probe(&self.probe, self.ports.first().map(|port| port.port))?;
            self.merge_probe(probe);
        }
        let pod = decode(&self.manifest()).map_err(|problems| in_short_words(&problems))?;
        Ok(Form { pod, unit: self.systemd.map(unit_name), user: self.user, short: true, family: None })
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
        let image = if self.image.is_empty() { NO_IMAGE } else { &self.image };
        let mut container = json!({"name": CONTAINER, "image": image, "ports": ports});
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
        if let Some(seconds) = self.termination_grace_period_seconds {
            pod["spec"]["terminationGracePeriodSeconds"] = seconds.into();
        }
        pod
    }

    /// Applies one key-value pair from a unit's section or a container's labels. Case and hyphens in the key are
    /// ignored.
    ///
    /// # Errors
    /// Returns an error if the key is unknown or the value is invalid.
    pub fn take(&mut self, key: &str, value: &str) -> Result<(), String> {
        let value = value.trim();
        let wrong = |what: &str| format!("{key}={value} is invalid: expected {what}");
        match key.to_ascii_lowercase().replace('-', "").as_str() {
            "name" => value.clone_into(&mut self.name),
            "namespace" => value.clone_into(&mut self.namespace),
            "label" | "labels" => {
                for word in words(value) {
                    let (label, value) = word.split_once('=').ok_or_else(|| wrong("NAME=VALUE …"))?;
                    self.label(label, value);
                }
            }
            "annotation" | "annotations" => {
                let (annotation, value) = value.split_once('=').ok_or_else(|| wrong("NAME=VALUE"))?;
                self.annotate(annotation, value);
            }
            "port" | "ports" => {
                for word in words(value) {
                    self.ports.push(port(word).ok_or_else(|| wrong("[NAME=]NUMBER[/PROTOCOL] …"))?);
                }
            }
            "address" => self.address = Some(value.parse().map_err(|_| wrong("an IP address"))?),
            "user" => self.user = Some(value.to_owned()),
            "grace" => self.termination_grace_period_seconds = Some(seconds(value).ok_or_else(|| wrong(SECONDS))?),
            "probe" => value.clone_into(&mut self.probe),
            "probeperiod" => self.probe_number("periodSeconds", seconds(value).ok_or_else(|| wrong(SECONDS))?),
            "probetimeout" => self.probe_number("timeoutSeconds", seconds(value).ok_or_else(|| wrong(SECONDS))?),
            "probedelay" => self.probe_number("initialDelaySeconds", seconds(value).ok_or_else(|| wrong(SECONDS))?),
            "probefailures" => self.probe_number("failureThreshold", seconds(value).ok_or_else(|| wrong("a number"))?),
            "probesuccesses" => self.probe_number("successThreshold", seconds(value).ok_or_else(|| wrong("a number"))?),
            _ => return Err(format!("{key} is not a known key; valid keys are {KNOWN}")),
        }
        Ok(())
    }

    /// Adds a label.
    pub fn label(&mut self, name: &str, value: &str) {
        self.labels.insert(name.to_owned(), value.into());
    }

    /// Adds an annotation.
    pub fn annotate(&mut self, name: &str, value: &str) {
        self.annotations.insert(name.to_owned(), value.into());
    }

    fn merge_probe(&mut self, more: Value) {
        let probe = self.readiness_probe.get_or_insert_with(|| json!({}));
        if let (Some(probe), Value::Object(more)) = (probe.as_object_mut(), more) {
            probe.extend(more);
        }
    }

    fn probe_number(&mut self, field: &str, number: i64) {
        self.merge_probe(json!({field: number}));
    }
}

const SECONDS: &str = "a number of seconds";
const KNOWN: &str = "Name, Namespace, Labels, Annotation, Port, Address, User, Grace, Probe, ProbePeriod, ProbeTimeout, \
     ProbeDelay, ProbeFailures and ProbeSuccesses";

/// Parses a number of seconds, written as `30` or `30s`, from 0 up to one day.
fn seconds(text: &str) -> Option<i64> {
    text.strip_suffix('s').unwrap_or(text).parse().ok().filter(|seconds| (0..=86_400).contains(seconds))
}

/// Parses all workloads in a file. One invalid document invalidates the whole file.
///
/// # Errors
/// Returns a one-line message if the file is empty or invalid, or has too many documents.
pub fn read(text: &str) -> Result<Vec<Form>, String> {
    let documents = manifest::documents(text).map_err(|error| one_line(&error.to_string()))?;
    if documents.is_empty() {
        return Err("the file is empty: delete it to remove its workloads".to_owned());
    }
    if documents.len() > MOST_IN_FILE {
        return Err(format!("the file has {} workloads; at most {MOST_IN_FILE} are allowed", documents.len()));
    }
    let several = documents.len() > 1;
    let forms = documents.into_iter().enumerate().map(|(index, document)| {
        let named = |error: String| if several { format!("document {}: {error}", index + 1) } else { error };
        document_form(document).map_err(named)
    });
    forms.collect()
}

fn document_form(document: Value) -> Result<Form, String> {
    let kind = document.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
    match kind.as_str() {
        "Pod" => {
            let user = document.pointer("/spec/securityContext/runAsUser").and_then(Value::as_u64);
            let pod = decode(&document).map_err(|problems| joined(&problems))?;
            Ok(Form { pod, user: user.map(|id| id.to_string()), ..Form::default() })
        }
        SHORT_KIND => short(document),
        "" if document.get("metadata").is_none() => short(document),
        "" => Err("kind: Required value: Pod or Workload".to_owned()),
        other => Err(format!("kind: {other} is not supported: use Pod or Workload")),
    }
}

fn short(document: Value) -> Result<Form, String> {
    serde_json::from_value::<Short>(document).map_err(|error| one_line(&error.to_string()))?.form()
}

/// Decodes a Pod manifest. Rejects unknown fields and keeps only the addresses from the status. A pod with neither an
/// address nor a published port gets `hostNetwork`, because Fairlead provides no pod network.
fn decode(document: &Value) -> Result<Pod, Vec<Invalid>> {
    let decoded = manifest::decode(document)?;
    if let Some(path) = decoded.unknown.first() {
        return Err(vec![Invalid::invalid(path, "", "unknown field")]);
    }
    let Some(object::Kind::Pod(mut pod)) = decoded.object.kind else {
        return Err(vec![Invalid::required("kind", "Pod")]);
    };
    let given = pod.status.take().unwrap_or_default();
    let first = Some(given.pod_ip.clone()).filter(|ip| !ip.is_empty()).map(|ip| PodIp { ip });
    let pod_ips = if given.pod_ips.is_empty() { first.into_iter().collect() } else { given.pod_ips };
    let spec = pod.spec.get_or_insert_default();
    let is_published = spec.containers.iter().flat_map(|one| &one.ports).any(|port| port.host_port != 0);
    spec.host_network |= pod_ips.is_empty() && !is_published;
    pod.status = Some(PodStatus { pod_ip: given.pod_ip, pod_ips, ..PodStatus::default() });
    Ok(pod)
}

/// The node, source and run that identify a workload's pod.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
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
pub fn place(form: &Form, at: Place<'_>) -> Result<Pod, String> {
    let mut pod = form.pod.clone();
    let metadata = pod.metadata.get_or_insert_default();
    if metadata.name.is_empty() {
        return Err("metadata.name: Required value".to_owned());
    }
    let identity = format!("{}/{}", metadata.namespace, metadata.name);
    metadata.name = format!("{}-{}", metadata.name, at.node);
    if metadata.namespace.is_empty() {
        DEFAULT_NAMESPACE.clone_into(&mut metadata.namespace);
    }
    metadata.uid.clear();
    metadata.revision = 0;
    let spec = pod.spec.get_or_insert_default();
    if !spec.node_name.is_empty() && spec.node_name != at.node {
        return Err(format!("spec.nodeName: {:?} does not match this node's name, {:?}", spec.node_name, at.node));
    }
    at.node.clone_into(&mut spec.node_name);
    let mirror = digest(identity.as_bytes());
    let marks = [
        (workload::SOURCE, at.source.name()),
        (workload::ORIGIN, at.origin),
        (workload::MIRROR, mirror.as_str()),
        (workload::RUN, at.run),
    ];
    let annotations = &mut pod.metadata.get_or_insert_default().annotations;
    workload::MARKS.iter().for_each(|key| drop(annotations.remove(*key)));
    let said = marks.into_iter().filter(|(_, value)| !value.is_empty());
    annotations.extend(said.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let mut object = Object::from(object::Kind::Pod(pod));
    convert::default_object(&mut object);
    // The hash has two parts. A change in the first (spec, status and run ID) replaces the pod; a change in the second
    // (metadata) updates it. The run ID is included so that a restarted workload does not inherit its old readiness.
    let whole = manifest::canonical(manifest::render(&object));
    let lasting = format!("{}{}{}", whole["spec"], whole["status"], at.run);
    let hash = format!("{}-{}", digest(lasting.as_bytes()), digest(whole["metadata"].to_string().as_bytes()));
    if let Some(metadata) = object.metadata_mut() {
        metadata.annotations.insert(workload::HASH.to_owned(), hash);
    }
    let mut problems = convert::validate_create(&object);
    problems.extend(convert::validate_addressable(&object, None));
    let Some(object::Kind::Pod(pod)) = object.kind else {
        return Err("the object is not a Pod".to_owned());
    };
    problems.extend(convert::probe::validate_startup_probes(&pod));
    let refused = workload::refusal(&pod, at.node);
    if !problems.is_empty() {
        return Err(if form.short { in_short_words(&problems) } else { joined(&problems) });
    }
    refused.map_or(Ok(pod), Err)
}

/// Returns 32 hexadecimal digits that identify `bytes`.
#[must_use]
pub fn digest(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(bytes)[..16])
}

/// Appends `.service` to a unit name that lacks it.
fn unit_name(name: String) -> String {
    if name.ends_with(".service") { name } else { format!("{name}.service") }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', '\t', ',']).filter(|word| !word.is_empty())
}

/// Parses `[NAME=]NUMBER[/PROTOCOL]`.
fn port(word: &str) -> Option<Port> {
    let (name, rest) = word.split_once('=').unwrap_or(("", word));
    let (number, protocol) = rest.split_once('/').unwrap_or((rest, ""));
    let port = number.parse().ok().filter(|number| *number != 0)?;
    Some(Port { name: name.to_owned(), port, protocol: protocol.to_ascii_uppercase(), ..Port::default() })
}

/// Parses `http[s]:[PORT]/PATH`, `tcp:[PORT]`, `grpc:[PORT][/SERVICE]` or `exec:COMMAND…` into a Kubernetes probe. The
/// port defaults to `default_port`.
fn probe(word: &str, first: Option<u16>) -> Result<Value, String> {
    const FORMS: &str = "http:[PORT]/PATH, https:[PORT]/PATH, tcp:[PORT], grpc:[PORT][/SERVICE] or exec:COMMAND";
    let (how, rest) = word.split_once(':').unwrap_or((word, ""));
    let port = |text: &str| match text.parse::<u16>() {
        _ if text.is_empty() => first
            .map(Value::from)
            .ok_or_else(|| format!("Probe={word}: no port is given; add one to the probe or set Port")),
        Ok(number) => Ok(number.into()),
        Err(_) => Ok(text.into()),
    };
    match how {
        "http" | "https" => {
            let (number, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let path = if path.is_empty() { "/" } else { path };
            Ok(json!({"httpGet": {"scheme": how.to_ascii_uppercase(), "port": port(number)?, "path": path}}))
        }
        "tcp" => Ok(json!({"tcpSocket": {"port": port(rest)?}})),
        "grpc" => {
            let (number, service) = rest.split_once('/').unwrap_or((rest, ""));
            Ok(json!({"grpc": {"port": port(number)?, "service": service}}))
        }
        "exec" if !rest.trim().is_empty() => {
            let command = shlex::split(rest).ok_or_else(|| format!("Probe={word}: unterminated quote"))?;
            Ok(json!({"exec": {"command": command}}))
        }
        _ => Err(format!("Probe={word} is invalid: expected {FORMS}")),
    }
}

fn joined(problems: &[Invalid]) -> String {
    one_line(&problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
}

/// Formats validation errors with the short form's field names.
fn in_short_words(problems: &[Invalid]) -> String {
    joined(problems)
        .replace("spec.containers[0].", "")
        .replace("containerPort", "port")
        .replace("metadata.", "")
        .replace("status.podIPs[0]", "address")
}

/// Collapses whitespace to single spaces and truncates the text to the limit for error messages.
#[must_use]
pub fn one_line(text: &str) -> String {
    let mut line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let end = (0..=ERROR_BYTES.min(line.len())).rev().find(|end| line.is_char_boundary(*end)).unwrap_or(0);
    line.truncate(end);
    line
}

#[cfg(test)]
mod tests;
