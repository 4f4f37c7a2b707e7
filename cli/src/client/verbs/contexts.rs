//! The `config` command: imports and views the client configuration, and switches contexts. Fields that other tools
//! store in the file are preserved.

mod import;

use crate::client::failure::Failure;
use crate::client::output::{print, to_yaml_string};
use crate::client::table::Aligner;
use crate::client::{config, config_files};
use crate::options::GlobalOptions;
use clap::Subcommand;
use serde_json::Value;
use std::path::Path;

/// Subcommands of `config`.
#[derive(Debug, Subcommand)]
pub enum ConfigVerb {
    /// Add a file from `fairlead user create` to your client configuration, ~/.config/fairlead/config.yaml
    Import(import::ImportArgs),
    /// Print the name of the current context
    CurrentContext,
    /// List the contexts in the client configuration
    GetContexts {
        /// Do not print column headers
        #[arg(long)]
        no_headers: bool,
        /// Output format: name
        #[arg(short, long)]
        output: Option<String>,
    },
    /// Set the current context
    #[command(visible_alias = "use")]
    UseContext {
        /// Name of the context
        name: String,
    },
    /// Print the client configuration with secrets redacted
    View {
        /// Do not redact certificates, keys, tokens and passwords
        #[arg(long)]
        raw: bool,
    },
}

/// Runs `config`.
///
/// # Errors
/// Fails if there is no configuration file, the file cannot be read or written, or the context does not exist.
pub fn run(global: &GlobalOptions, verb: ConfigVerb) -> Result<(), Failure> {
    let path = &global.config.clone().or_else(config_files::own_path).unwrap_or_default();
    if global.config.is_none() && !path.exists() && !matches!(verb, ConfigVerb::Import(_)) {
        return Err(Failure::local(
            "you have no client configuration; import the file that you were given with `fairlead config import FILE`, \
             or pass --config FILE",
        ));
    }
    match verb {
        ConfigVerb::Import(args) => import::run(global, &args),
        ConfigVerb::CurrentContext => {
            let file = config::read(path)?;
            if file.current_context.is_empty() {
                return Err(Failure::local("current-context is not set"));
            }
            print(&format!("{}\n", file.current_context))
        }
        ConfigVerb::GetContexts { no_headers, output } => {
            print(&render_contexts(&config::read(path)?, no_headers, output.as_deref())?)
        }
        ConfigVerb::UseContext { name } => use_context(path, &name),
        ConfigVerb::View { raw } => {
            let mut file = config::read_value(path)?;
            if !raw {
                redact_secrets(&mut file);
            }
            print(&to_yaml_string(&file)?)
        }
    }
}

/// Replaces the secrets in a kubeconfig with the placeholders that kubectl uses.
fn redact_secrets(file: &mut Value) {
    const PLACEHOLDERS: [(&str, &str); 5] = [
        ("certificate-authority-data", "DATA+OMITTED"),
        ("client-certificate-data", "DATA+OMITTED"),
        ("client-key-data", "DATA+OMITTED"),
        ("token", "REDACTED"),
        ("password", "REDACTED"),
    ];
    match file {
        Value::Object(fields) => {
            for (name, value) in fields {
                match PLACEHOLDERS.iter().find(|(field, _)| field == name) {
                    Some((_, placeholder)) if !value.is_null() => *value = Value::from(*placeholder),
                    _ => redact_secrets(value),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(redact_secrets),
        _ => {}
    }
}

fn render_contexts(file: &config::ClientConfig, no_headers: bool, output: Option<&str>) -> Result<String, Failure> {
    match output {
        None | Some("") => {}
        Some("name") => return Ok(file.contexts.iter().map(|entry| format!("{}\n", entry.name)).collect()),
        Some(other) => return Err(Failure::local(format!("output must be one of '' or 'name': {other}"))),
    }
    let headers = ["CURRENT", "NAME", "CLUSTER", "AUTHINFO", "NAMESPACE"];
    let mut rows: Vec<Vec<String>> = if no_headers { Vec::new() } else { vec![headers.map(str::to_owned).to_vec()] };
    rows.extend(file.contexts.iter().map(|entry| {
        let marker = if entry.name == file.current_context { "*" } else { "" };
        let context = &entry.context;
        vec![
            marker.to_owned(),
            entry.name.clone(),
            context.cluster.clone(),
            context.user.clone(),
            context.namespace.clone(),
        ]
    }));
    Ok(Aligner::default().render(&rows))
}

fn use_context(path: &Path, name: &str) -> Result<(), Failure> {
    if !config::read(path)?.contexts.iter().any(|entry| entry.name == name) {
        return Err(Failure::local(format!("no context exists with the name: {name:?}")));
    }
    let mut value = config::read_value(path)?;
    value["current-context"] = name.into();
    // A link, as into a repository of dotfiles, stays one.
    config::write_value(&path.canonicalize().unwrap_or_else(|_| path.to_owned()), &value)?;
    print(&format!("Switched to context {name:?}.\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_secrets() {
        let mut file = serde_json::json!({
            "clusters": [{"cluster": {"server": "https://h:1", "certificate-authority-data": "Q0E="}}],
            "users": [{"name": "me", "user": {"client-key-data": "S0VZ", "token": "secret", "client-key": "key.pem"}}],
        });
        redact_secrets(&mut file);
        let output = file.to_string();
        assert!(!output.contains("S0VZ") && !output.contains("secret") && !output.contains("Q0E="), "{output}");
        assert!(
            output.contains("https://h:1") && output.contains("key.pem") && output.contains("DATA+OMITTED"),
            "{output}"
        );
    }

    #[test]
    fn use_context_preserves_other_fields() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.yaml");
        let text = "contexts:\n- name: a\n  context: {cluster: one}\n- name: b\n  context: {cluster: two, user: me, namespace: team}\ncurrent-context: a\nusers:\n- name: me\n  user: {token: secret}\n";
        std::fs::write(&path, text).unwrap();
        use_context(&path, "b").unwrap();
        let file = config::read(&path).unwrap();
        assert_eq!(
            render_contexts(&file, false, None).unwrap(),
            "CURRENT   NAME   CLUSTER   AUTHINFO   NAMESPACE\n          a      one                  \n*         b      two       me         team\n"
        );
        assert_eq!(render_contexts(&file, true, Some("name")).unwrap(), "a\nb\n");
        assert_eq!(config::read_value(&path).unwrap()["users"][0]["user"]["token"], "secret");
        assert_eq!(use_context(&path, "c").unwrap_err().text(), "error: no context exists with the name: \"c\"");
    }
}
