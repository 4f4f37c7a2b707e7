//! Writes the workload file of an exposure. Pure.
//!
//! Invariant: a repeated command changes only what it names, so the user's edits and earlier options stay.

use super::local::Exposure;
use crate::client::installation::layout::EXPOSED_HEADER;
use crate::client::installation::request_error;
use crate::client::output::to_yaml_string;
use anyhow::Context as _;
use fairlead_agent::internal::parse_probe;
use fairlead_agent::workload::exposure;
use fairlead_agent::workload::spec::{Placement, build_pod, parse_file};
use fairlead_proto::manifest;
use fairlead_proto::model::annotations::PRIORITY;
use fairlead_proto::model::workload::Source;
use serde_json::{Value, json};

/// The fields of a probe that say what it does.
const HANDLERS: [&str; 4] = ["httpGet", "tcpSocket", "grpc", "exec"];

/// Returns the text of the file for the pods' port of this name. `existing` is what it has now.
pub(super) fn render(exposure: &Exposure, port_name: &str, existing: Option<&str>) -> anyhow::Result<String> {
    let old_text = match existing {
        Some(text) => text.to_owned(),
        None => join(EXPOSED_HEADER, &[new_document(exposure, port_name)])?,
    };
    validate(&old_text)?;
    let mut old = manifest::documents(&old_text)?;
    exposure::apply_default_probe(&old_text, &mut old);
    let mut new = old.clone();
    let workload = new.first_mut().context("the file is empty")?;
    apply_options(exposure, workload);
    if let Some(probe) = &exposure.probe {
        set_probe(probe, exposure.local_port, workload)?;
    }
    if new == old {
        return Ok(old_text);
    }
    let comments: String = old_text.split_inclusive('\n').filter(|line| line.trim_start().starts_with('#')).collect();
    let text = join(&format!("{}\n", comments.trim_end()), &new)?;
    validate(&text)?;
    Ok(text)
}

fn new_document(exposure: &Exposure, port_name: &str) -> Value {
    let Exposure { namespace, name, local_port, protocol, .. } = exposure;
    let mut documents = [exposure::document(namespace, name, port_name, *local_port, protocol, None)];
    exposure::apply_default_probe(EXPOSED_HEADER, &mut documents);
    let [mut workload] = documents;
    // Workloads get this label by default, and policies usually select by it.
    workload["labels"]["app"] = json!(name);
    workload
}

fn apply_options(exposure: &Exposure, workload: &mut Value) {
    let old_port = std::mem::replace(&mut workload["ports"][0]["port"], exposure.local_port.into());
    for probe in ["readinessProbe", "startupProbe"] {
        let handlers = workload.get_mut(probe).and_then(Value::as_object_mut).into_iter().flatten();
        for port in handlers.filter_map(|(_, handler)| handler.get_mut("port")).filter(|port| **port == old_port) {
            *port = exposure.local_port.into();
        }
    }
    if let Some(unit) = &exposure.unit {
        workload["systemd"] = json!(unit);
    }
    if let Some(container) = &exposure.container {
        workload["container"] = json!(container);
    }
    // With a container, the port is the one inside it, so the field must not outlast a command for anything else.
    let replaced = if exposure.container.is_some() { "systemd" } else { "container" };
    if let Some(fields) = workload.as_object_mut() {
        fields.retain(|field, _| field != replaced);
    }
    if let Some(hostname) = &exposure.hostname {
        workload["hostname"] = json!(hostname);
        workload["subdomain"] = json!(exposure.name);
    }
    for (key, value) in &exposure.labels {
        workload["labels"][key] = value.clone();
    }
    if let Some(priority) = exposure.priority {
        workload["annotations"][PRIORITY] = priority.to_string().into();
    }
}

/// Replaces what the readiness probe does with `compact`, and keeps its timing.
fn set_probe(compact: &str, port: u16, workload: &mut Value) -> anyhow::Result<()> {
    let parsed = parse_probe(compact, Some(port));
    let mut probe = parsed.map_err(|error| anyhow::anyhow!(error.replacen("Probe=", "--probe ", 1)))?;
    if let Some(socket) = probe.get_mut("tcpSocket") {
        // In a file from before 0.5.0, a probe that does not say is half-open.
        socket["halfOpen"] = (socket["halfOpen"] == true).into();
    }
    let default = exposure::document("", "", "", port, "TCP", None);
    let earlier = workload.get("readinessProbe").filter(|probe| !probe.is_null()).unwrap_or(&default["readinessProbe"]);
    for (field, value) in earlier.as_object().into_iter().flatten() {
        if !HANDLERS.contains(&field.as_str()) {
            probe[field] = value.clone();
        }
    }
    workload["readinessProbe"] = probe;
    Ok(())
}

/// Fails if the file has a command as its probe, but no user who could run it.
pub(super) fn check_probe_user(text: &str) -> anyhow::Result<()> {
    let documents = manifest::documents(text)?;
    let lacks_user = |workload: &Value| workload["systemd"].is_null() && workload["user"].is_null();
    anyhow::ensure!(
        !documents.iter().any(|workload| workload["readinessProbe"]["exec"].is_object() && lacks_user(workload)),
        "an exec probe runs as a unit's user; expose a unit, or use another probe first and add `user` to the file"
    );
    Ok(())
}

fn join(comments: &str, documents: &[Value]) -> anyhow::Result<String> {
    let texts: Result<Vec<String>, _> = documents.iter().map(to_yaml_string).collect();
    Ok(format!("{comments}{}", texts.map_err(request_error)?.join("---\n")))
}

/// Fails if the agent would reject the file.
fn validate(text: &str) -> anyhow::Result<()> {
    for workload in parse_file(text).map_err(anyhow::Error::msg)? {
        let placement = Placement { node: "node", source: Source::File, origin: "file", run: "" };
        build_pod(&workload, placement).map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web() -> Exposure {
        let (namespace, name, protocol) = ("default".into(), "web".into(), "TCP".into());
        Exposure { namespace, name, protocol, local_port: 80, ..Exposure::default() }
    }

    fn parse(text: &str) -> Value {
        manifest::documents(text).unwrap().remove(0)
    }

    #[test]
    fn repetition_keeps_edits_and_earlier_options() {
        let first = Exposure { priority: Some(-1), hostname: Some("one".into()), ..web() };
        let edited = render(&first, "exposed", None).unwrap() + "# Mine.\nuser: www-data\n";
        assert_eq!(parse(&edited)["labels"]["app"], "web");
        assert_eq!(render(&web(), "exposed", Some(&edited)).unwrap(), edited);

        let moved = render(&Exposure { local_port: 8_000, ..web() }, "exposed", Some(&edited)).unwrap();
        assert_eq!(parse(&moved), parse(&edited.replace("80", "8000")));
        assert!(moved.starts_with(EXPOSED_HEADER) && moved.contains("# Mine.\n"));
    }

    #[test]
    fn probe_changes_only_when_it_is_named_and_keeps_its_timing() {
        let with_probe = |probe: &str| Exposure { probe: Some(probe.into()), ..web() };
        let http = render(&with_probe("http:/up"), "exposed", None).unwrap();
        let edited = http.replace("periodSeconds: 1", "periodSeconds: 5");
        let expected = json!({"httpGet": {"scheme": "HTTP", "port": 80, "path": "/up"},
            "periodSeconds": 5, "failureThreshold": 2});
        assert_eq!(parse(&edited)["readinessProbe"], expected);
        assert_eq!(render(&web(), "exposed", Some(&edited)).unwrap(), edited);
        assert_eq!(render(&with_probe("http:/up"), "exposed", Some(&edited)).unwrap(), edited);

        let tcp = parse(&render(&with_probe("tcp:81"), "exposed", Some(&edited)).unwrap());
        let expected = json!({"tcpSocket": {"port": 81, "halfOpen": false}, "periodSeconds": 5, "failureThreshold": 2});
        assert_eq!(tcp["readinessProbe"], expected);
        assert!(check_probe_user(&render(&with_probe("exec:true"), "exposed", None).unwrap()).is_err());
    }

    #[test]
    fn file_follows_a_unit_or_a_container() {
        let unit = render(&Exposure { unit: Some("web".into()), ..web() }, "exposed", None).unwrap();
        let container = render(&Exposure { container: Some("web-1".into()), ..web() }, "exposed", Some(&unit)).unwrap();
        assert_eq!(parse(&container), parse(&unit.replace("systemd: web", "container: web-1")));
        assert!(parse(&render(&web(), "exposed", Some(&container)).unwrap())["container"].is_null());
    }

    #[test]
    fn file_of_an_earlier_release_keeps_its_labels_and_its_half_open_probe() {
        let old = join(EXPOSED_HEADER, &[exposure::document("default", "web", "exposed", 80, "TCP", None)]).unwrap();
        assert_eq!(render(&web(), "exposed", Some(&old)).unwrap(), old);
        let new = parse(&render(&Exposure { priority: Some(1), ..web() }, "exposed", Some(&old)).unwrap());
        assert_eq!(new["labels"], parse(&old)["labels"]);
        assert_eq!(new["readinessProbe"]["tcpSocket"]["halfOpen"], true);
    }
}
