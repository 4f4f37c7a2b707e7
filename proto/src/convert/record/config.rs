//! The rules of ConfigMaps and Secrets.
//!
//! Invariant: no error quotes a value, because errors reach the audit log.

use super::Rules;
use super::field::{Field, drop_empty, fill, mapping};
use crate::model::Invalid;
use crate::v1::Object;
use k8s_openapi::ByteString;
use serde::Deserialize as _;
use serde_json::{Value, json};

/// Maximum total size of the decoded values of one object, in bytes.
const MAX_DATA_BYTES: usize = 1 << 20;
const MAX_KEY_BYTES: usize = 253;
const SERVICE_ACCOUNT_ANNOTATION: &str = "kubernetes.io/service-account.name";

pub const CONFIG_MAP: Rules = Rules {
    default: |fields| drop_empty(fields, &["data", "binaryData"]),
    validate: validate_config_map,
    validate_update: validate_immutable,
    ..Rules::NONE
};

pub const SECRET: Rules = Rules {
    default: default_secret,
    validate: validate_secret,
    validate_update: |new, old, problems| {
        new.get("type").check_unchanged(&old.get("type"), problems);
        validate_immutable(new, old, problems);
    },
    ..Rules::NONE
};

fn default_secret(fields: &mut Value) {
    fill(fields, json!({"type": "Opaque"}));
    if let Some(Value::Object(plain)) = fields.as_object_mut().and_then(|fields| fields.remove("stringData")) {
        let data = mapping(fields, "data");
        for (key, value) in plain {
            data[key] = json!(ByteString(value.as_str().unwrap_or_default().into()));
        }
    }
    drop_empty(fields, &["data"]);
}

fn validate_config_map(_: &Object, root: &Field<'_>, problems: &mut Vec<Invalid>) {
    let binary = root.get("binaryData");
    let mut size = validate_binary_entries(&binary, problems);
    for (key, entry) in root.get("data").entries() {
        problems.extend(key_problem(key, &entry));
        if !binary.value[key].is_null() {
            problems.push(Invalid::invalid(&entry.path, key, "duplicate of key present in binaryData"));
        }
        size += entry.text().len();
    }
    if size > MAX_DATA_BYTES {
        problems.push(Invalid::too_long("data", MAX_DATA_BYTES));
    }
}

fn validate_secret(object: &Object, root: &Field<'_>, problems: &mut Vec<Invalid>) {
    let data = root.get("data");
    if validate_binary_entries(&data, problems) > MAX_DATA_BYTES {
        problems.push(Invalid::too_long("data", MAX_DATA_BYTES));
    }
    let is_absent = |key: &str| data.value[key].is_null();
    let required = |key: &str| Invalid::required(format!("data[{key}]"), "");
    let docker_config_problem = |key: &str| {
        let is_json = |bytes: Vec<u8>| serde_json::from_slice::<Value>(&bytes).is_ok_and(|value| value.is_object());
        if is_absent(key) {
            return Some(required(key));
        }
        let path = format!("data[{key}]");
        (!decode(&data.value[key]).is_some_and(is_json))
            .then(|| Invalid::invalid(path, "<secret contents redacted>", "must be a JSON object"))
    };
    match root.get("type").text() {
        "kubernetes.io/tls" => {
            problems.extend(["tls.crt", "tls.key"].into_iter().filter(|key| is_absent(key)).map(required));
        }
        "kubernetes.io/basic-auth" if is_absent("username") && is_absent("password") => {
            problems.extend(["username", "password"].map(required));
        }
        "kubernetes.io/ssh-auth" if data.get("ssh-privatekey").text().is_empty() => {
            problems.push(required("ssh-privatekey"));
        }
        "kubernetes.io/dockercfg" => problems.extend(docker_config_problem(".dockercfg")),
        "kubernetes.io/dockerconfigjson" => problems.extend(docker_config_problem(".dockerconfigjson")),
        "kubernetes.io/service-account-token"
            if object.metadata().annotations.get(SERVICE_ACCOUNT_ANNOTATION).is_none_or(String::is_empty) =>
        {
            problems.push(Invalid::required(format!("metadata.annotations[{SERVICE_ACCOUNT_ANNOTATION}]"), ""));
        }
        _ => {}
    }
}

/// Validates a mapping of base64-encoded values, and returns their total decoded size.
fn validate_binary_entries(entries: &Field<'_>, problems: &mut Vec<Invalid>) -> usize {
    let mut size = 0;
    for (key, entry) in entries.entries() {
        problems.extend(key_problem(key, &entry));
        match decode(entry.value) {
            Some(bytes) => size += bytes.len(),
            None => problems.push(Invalid::wrong_type(entry.path, "must be a base64-encoded string")),
        }
    }
    size
}

fn decode(value: &Value) -> Option<Vec<u8>> {
    ByteString::deserialize(value).ok().map(|bytes| bytes.0)
}

/// Checks that a key can be a file name. The error cuts the key short, because it includes the value if a user writes
/// `key=value:` by mistake.
fn key_problem(key: &str, entry: &Field<'_>) -> Option<Invalid> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let (shown, detail) = match key.split_once(|letter| !is_allowed(letter)) {
        None if key.len() > MAX_KEY_BYTES => (key.get(..32).unwrap_or(key), "must be no more than 253 characters"),
        None if key == "." || key.starts_with("..") => (key, "must not be '.' or start with '..'"),
        None if !key.is_empty() => return None,
        malformed => (
            malformed.map_or("", |(start, _)| start),
            "a valid config key must consist of alphanumeric characters, '-', '_' or '.'",
        ),
    };
    let shown = if shown == key { key.to_owned() } else { format!("{shown}…") };
    let parent = entry.path.split('[').next().unwrap_or_default();
    Some(Invalid::invalid(format!("{parent}[{shown}]"), &shown, detail))
}

fn validate_immutable(new: &Field<'_>, old: &Field<'_>, problems: &mut Vec<Invalid>) {
    if old.value["immutable"] != true {
        return;
    }
    let changed = ["immutable", "data", "binaryData"].into_iter().filter(|name| new.value[name] != old.value[name]);
    problems.extend(changed.map(|name| Invalid::forbidden(name, "field is immutable when `immutable` is set")));
}
