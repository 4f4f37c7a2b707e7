//! The `api-resources`, `version` and `completion` commands.

use crate::client::failure::Failure;
use crate::client::kinds::ALL;
use crate::client::output::{print, to_json_string, to_yaml_string};
use crate::client::table::Aligner;
use crate::options::GlobalOptions;
use clap::{Args, ValueEnum};
use fairlead_proto::build_info;
use serde_json::json;

/// Flags of `api-resources`.
#[derive(Args, Debug)]
pub struct ApiResourcesArgs {
    /// Output format: wide or name
    #[arg(short, long)]
    output: Option<String>,
    /// Do not print column headers
    #[arg(long)]
    no_headers: bool,
    /// List only namespaced resource types, or only cluster-scoped ones with --namespaced=false
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    namespaced: Option<bool>,
}

/// Flags of `version`.
#[derive(Args, Debug)]
pub struct VersionArgs {
    /// Print only the client version, without contacting a server
    #[arg(long)]
    client: bool,
    /// Output format: json or yaml
    #[arg(short, long)]
    output: Option<String>,
}

/// Flags of `completion`.
#[derive(Args, Debug)]
pub struct CompletionArgs {
    /// Shell to generate the completion script for
    #[arg(value_enum)]
    shell: Shell,
}

/// Shells that `completion` supports.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Runs `api-resources`.
///
/// # Errors
/// Fails if the output format is unknown.
pub fn api_resources(args: &ApiResourcesArgs) -> Result<(), Failure> {
    print(&render_resources(args)?)
}

fn render_resources(args: &ApiResourcesArgs) -> Result<String, Failure> {
    let matching =
        ALL.iter().filter(|resource| args.namespaced.is_none_or(|namespaced| namespaced == resource.is_namespaced()));
    let wide = match args.output.as_deref() {
        None | Some("") => false,
        Some("wide") => true,
        Some("name") => {
            let group_suffix = |group: &str| if group.is_empty() { String::new() } else { format!(".{group}") };
            return Ok(matching
                .map(|resource| format!("{}{}\n", resource.plural, group_suffix(resource.group)))
                .collect());
        }
        Some(other) => {
            return Err(Failure::local(format!("--output {other} is not available, it must be one of wide, name")));
        }
    };
    let headers = ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND", "VERBS", "CATEGORIES"];
    let mut rows: Vec<Vec<String>> =
        if args.no_headers { Vec::new() } else { vec![headers.map(str::to_owned).to_vec()] };
    rows.extend(matching.map(|resource| {
        vec![
            resource.plural.to_owned(),
            resource.short_name().to_owned(),
            resource.api_version(),
            resource.is_namespaced().to_string(),
            resource.title.to_owned(),
            resource.verbs().to_owned(),
            if resource.in_all { "all".to_owned() } else { String::new() },
        ]
    }));
    if !wide {
        rows.iter_mut().for_each(|row| row.truncate(5));
    }
    Ok(Aligner::default().render(&rows))
}

/// Runs `version`.
///
/// # Errors
/// Fails if the output format is unknown or no server responds. In the latter case the client version is still printed.
pub async fn version(global: &GlobalOptions, args: &VersionArgs) -> Result<(), Failure> {
    let client = Build { version: env!("CARGO_PKG_VERSION").to_owned(), commit: build_info::commit().to_owned() };
    // A host that is only a node has no credentials with which to ask a server.
    let is_client_only = args.client || crate::client::local::LocalNode::open(global).is_some();
    let server = if is_client_only { Ok(None) } else { fetch_server_build(global).await.map(Some) };
    let known_server = server.as_ref().ok().and_then(Option::as_ref);
    match args.output.as_deref() {
        Some(format @ ("json" | "yaml")) => {
            let mut value = json!({"clientVersion": client.to_json()});
            if let Some(server) = known_server {
                value["serverVersion"] = server.to_json();
            }
            print(&if format == "json" { to_json_string(&value)? } else { to_yaml_string(&value)? })?;
        }
        None | Some("") => {
            print(&client.to_text("Client"))?;
            if let Some(server) = known_server {
                print(&server.to_text("Server"))?;
            }
        }
        Some(_) => return Err(Failure::local("--output must be 'yaml' or 'json'")),
    }
    server.map(drop)
}

struct Build {
    version: String,
    /// Empty if unknown.
    commit: String,
}

impl Build {
    fn to_json(&self) -> serde_json::Value {
        json!({"gitVersion": format!("v{}", self.version), "gitCommit": self.commit})
    }

    fn to_text(&self, side: &str) -> String {
        let commit = if self.commit.is_empty() { String::new() } else { format!("{side} Commit: {}\n", self.commit) };
        format!("{side} Version: v{}\n{commit}", self.version)
    }
}

async fn fetch_server_build(global: &GlobalOptions) -> Result<Build, Failure> {
    let status = global.session()?.servers.status().await?;
    Ok(Build { version: status.version, commit: status.commit })
}

/// Runs `completion`.
///
/// # Errors
/// Fails if standard output cannot be written.
pub fn completion(args: &CompletionArgs, mut command: clap::Command) -> Result<(), Failure> {
    use clap_complete::{generate, shells};
    let mut script = Vec::new();
    match args.shell {
        Shell::Bash => generate(shells::Bash, &mut command, "fairlead", &mut script),
        Shell::Zsh => generate(shells::Zsh, &mut command, "fairlead", &mut script),
        Shell::Fish => generate(shells::Fish, &mut command, "fairlead", &mut script),
    }
    print(&String::from_utf8_lossy(&script))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_resources_in_kubectl_format() {
        let list = |output: Option<&str>| {
            render_resources(&ApiResourcesArgs {
                output: output.map(str::to_owned),
                no_headers: false,
                namespaced: None,
            })
        };
        let text = list(None).unwrap();
        assert!(text.starts_with("NAME                       SHORTNAMES   APIVERSION                     NAMESPACED   KIND\nconfigmaps                 cm           v1                             true         ConfigMap\n"), "{text}");
        assert!(
            text.contains(
                "addresspools               pool         fairlead.io/v1                 false        AddressPool\n"
            ),
            "{text}"
        );
        assert!(list(Some("name")).unwrap().contains("\nservices\ndaemonsets.apps\ndeployments.apps\n"));
        assert!(list(Some("wide")).unwrap().lines().next().unwrap().ends_with("CATEGORIES"));
        assert!(list(Some("json")).is_err());
    }
}
