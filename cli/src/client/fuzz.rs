//! Fuzz targets for the CLI's input: JSONPath templates and client configurations. The corpus is stored with the
//! server's; see server/tests/fuzz/README.md.

use crate::client::config::{ClientConfig, Given, kubeconfig, read_value, resolve};
use crate::client::jsonpath::Template;
use fairlead_testkit::fuzz::driver::{self, Target, fuzz};
use fairlead_testkit::fuzz::tree;
use serde_json::{Value, json};
use std::time::Duration;

/// Maximum size of a template's output, in bytes.
const MOST_PRINTED: usize = 256 * 1024 * 1024;

#[test]
fn jsonpath_templates() {
    let words = [
        "{",
        "}",
        "{.",
        "{..",
        "{.spec.ports",
        "[*]",
        "[0]",
        "[-1]",
        "[::2]",
        "[0:1]",
        "['name']",
        "['a','b']",
        "[?(@.port==80)]",
        "[?(@.name)]",
        "{range .items[*]}",
        "{end}",
        "{\"\\n\"}",
        "{'x'}",
        "@",
        "$",
        "\\",
        "*",
        "80",
        "1e3",
        "true",
        "<=",
        "!=",
        ",",
    ];
    let law = |input: &[u8]| jsonpath_law(input);
    let structured = Some(tree::mutated as driver::Mutation);
    fuzz(&Target { name: "jsonpath", words: &words, structured, within: Duration::from_secs(8), law: &law });
}

/// Property: any template applied to any value is deterministic, and yields either bounded output or an error.
fn jsonpath_law(input: &[u8]) -> String {
    let Ok(Value::Array(both)) = serde_json::from_slice(input) else { return "no pair".to_owned() };
    let [Value::String(text), value] = both.as_slice() else { return "no template".to_owned() };
    let template = match Template::parse(text) {
        Err(why) => return why.replace(text.as_str(), ""),
        Ok(template) => template,
    };
    let _ = Template::parse_relaxed(text).map(|template| template.find(value));
    let printed = template.render(value);
    assert_eq!(template.render(value), printed);
    match (printed, template.find(value)) {
        (Ok(printed), Ok(found)) => {
            assert!(printed.len() <= MOST_PRINTED, "{} bytes", printed.len());
            format!("printed {} {}", printed.is_empty(), found.len().min(3))
        }
        (Ok(_), Err(why)) => panic!("render succeeded but find failed: {why}"),
        (Err(why), _) => why.rsplit(':').next().unwrap_or_default().to_owned(),
    }
}

#[test]
fn client_configurations() {
    let words = [
        "clusters:\n",
        "- name: a\n",
        "  cluster:\n",
        "    server: https://",
        "127.0.0.1:7400",
        "[::1]:80",
        "contexts:\n",
        "users:\n",
        "current-context: a\n",
        "insecure-plaintext: true",
        "certificate-authority-data: ",
        "client-key-data: ",
        "null",
        "~",
        "&a ",
        "*a",
        "namespace: ",
        ",",
        "http://",
        "{}",
        "[]",
        ":",
    ];
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("config");
    let law = |input: &[u8]| {
        std::fs::write(&path, input).unwrap();
        match read_value(&path) {
            Err(failure) => format!("{failure:?}"),
            Ok(value) => config_law(value),
        }
    };
    let structured = Some(tree::mutated as driver::Mutation);
    fuzz(&Target { name: "config", words: &words, structured, within: Duration::from_secs(2), law: &law });
}

/// Property: the kubeconfig generated from a configuration resolves to the same target, and plaintext is used only if
/// the configuration requests it.
fn config_law(mut value: Value) -> String {
    // Remove file references, so that the fuzzer reads no arbitrary paths.
    for pointer in ["/clusters", "/users"] {
        for one in value.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten() {
            for field in ["certificate-authority", "client-certificate", "client-key", "tokenFile"] {
                for inner in ["cluster", "user"] {
                    one.get_mut(inner).and_then(Value::as_object_mut).map(|map| map.remove(field));
                }
            }
        }
    }
    let config: ClientConfig = match serde_json::from_value(value) {
        Err(why) => return why.to_string(),
        Ok(config) => config,
    };
    let mut target = match resolve(&Given::default(), Some(&config)) {
        Err(failure) => return format!("{failure:?}"),
        Ok(target) => target,
    };
    assert!(!target.servers.is_empty() && !target.namespace.is_empty());
    for server in &target.servers {
        assert!(server.rsplit_once(':').unwrap().1.parse::<u16>().is_ok(), "{server}");
    }
    let plaintext = target.credentials.is_none();
    if plaintext {
        assert!(target.token.is_none() && config.clusters.iter().any(|one| one.cluster.insecure_plaintext));
    }
    // The generated kubeconfig omits a key that has no certificate.
    if let Some(held) = target.credentials.as_mut().filter(|held| held.certificate.is_empty()) {
        held.key.clear();
    }
    let made = kubeconfig(&format!("https://{}", target.servers.join(",https://")), &target);
    let again: ClientConfig = serde_json::from_value(made).unwrap();
    let again = resolve(&Given { insecure: plaintext, ..Given::default() }, Some(&again)).unwrap();
    assert_eq!(again, target);
    json!([plaintext, target.servers.len() > 1]).to_string()
}
