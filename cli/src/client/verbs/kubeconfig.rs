//! The `kubeconfig` command: converts the client configuration into a kubeconfig for the servers' HTTPS port.

use crate::client::config;
use crate::client::config::{Target, kubeconfig};
use crate::client::failure::Failure;
use crate::client::output::{print, to_yaml_string};
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::model::{DEFAULT_NAMESPACE, Key};
use fairlead_proto::v1::{Kind, Object};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Print a kubeconfig for kubectl that uses the client configuration's certificate or the token from --token-file.
#[derive(Args, Debug)]
pub struct KubeconfigArgs {
    /// URL that kubectl connects to: a server's HTTPS port, or a load balancer in front of several [default: port 7443
    /// on the first server's host]
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// Connect through the `kubernetes` Service, which survives the loss of a server. It is reachable on nodes and in
    /// their containers
    #[arg(long, conflicts_with = "url")]
    in_cluster: bool,
    /// Write to this file, readable only by its owner, instead of standard output; its entries for other clusters stay
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// The HTTPS port to use when `--url` is not set.
pub(super) const DEFAULT_HTTPS_PORT: u16 = 7443;
/// The Service in the default namespace whose endpoints are the servers.
const SERVICE_NAME: &str = "kubernetes";
/// A name that every server's certificate has, whichever ClusterIP the Service was given.
const TLS_SERVER_NAME: &str = "kubernetes.default.svc";

/// Runs `kubeconfig`.
///
/// # Errors
/// Fails if no server is configured, the URL is invalid or would send a token in plaintext, the `kubernetes` Service
/// cannot be read for `--in-cluster`, or the file cannot be written.
pub async fn run(global: &GlobalOptions, args: &KubeconfigArgs) -> Result<(), Failure> {
    let target = global.target()?;
    let url = match &args.url {
        Some(url) if url.starts_with("https://") || url.starts_with("http://") => url.clone(),
        Some(url) => return Err(Failure::local(format!("invalid --url {url:?}: must start with https:// or http://"))),
        None if args.in_cluster => fetch_service_url(global, &target).await?,
        None => default_url(&target)?,
    };
    let mut document = build_kubeconfig(&url, &target)?;
    if args.in_cluster {
        document["clusters"][0]["cluster"]["tls-server-name"] = TLS_SERVER_NAME.into();
    }
    if target.credentials.is_some() {
        config::add_grpc_servers(&mut document, &target.servers);
    }
    match args.output.as_ref().filter(|path| path.as_os_str() != "-") {
        Some(path) => {
            if path.is_file() {
                keep_other_entries(&mut document, &config::read_value(path).unwrap_or_default());
            }
            config::write_value(path, &document)?;
        }
        None => print(&to_yaml_string(&document)?)?,
    }
    // Without TLS there is no `kubernetes` Service to suggest.
    if args.url.is_none() && !args.in_cluster && target.credentials.is_some() {
        eprintln!(
            "Note: this kubeconfig names only one server, {url}, and stops working while that server is down. For a \
             program on a node, pass --in-cluster; elsewhere, pass the --url of a load balancer."
        );
    }
    Ok(())
}

/// Adds the clusters, users and contexts of `former` that `document` does not replace.
fn keep_other_entries(document: &mut Value, former: &Value) {
    for list in ["clusters", "users", "contexts"] {
        let Some(entries) = document[list].as_array_mut() else { continue };
        for entry in former[list].as_array().into_iter().flatten() {
            if entries.iter().all(|new| new["name"] != entry["name"]) {
                entries.push(entry.clone());
            }
        }
    }
}

/// Returns the URL of the `kubernetes` Service. It has the ClusterIP, because a node resolves the Service's name only
/// after `fairlead dns install`.
async fn fetch_service_url(global: &GlobalOptions, target: &Target) -> Result<String, Failure> {
    if target.credentials.is_none() {
        return Err(Failure::local("--in-cluster needs a cluster with TLS; others have no kubernetes Service"));
    }
    match global.session()?.get_object(&Key::new(Kind::Service, DEFAULT_NAMESPACE, SERVICE_NAME)).await {
        Ok(service) => service_url(&service)
            .ok_or_else(|| Failure::local("the Service default/kubernetes has no ClusterIP with a port named https")),
        Err(failure) if failure.is_not_found() => Err(Failure::local(
            "the Service default/kubernetes does not exist. The servers create it within seconds once one of them has \
             an HTTPS address that other hosts can reach; check --advertise-https",
        )),
        Err(failure) => Err(failure),
    }
}

fn service_url(service: &Object) -> Option<String> {
    let spec = service.as_service()?.spec.as_ref()?;
    let port = spec.ports.iter().find(|port| port.name == "https")?.port;
    Some(format!("https://{}", SocketAddr::new(spec.cluster_ip.parse().ok()?, port.try_into().ok()?)))
}

fn build_kubeconfig(url: &str, target: &Target) -> Result<Value, Failure> {
    if target.token.is_some() && url.starts_with("http://") {
        return Err(Failure::local(format!(
            "a token is never sent in plaintext; use an https:// URL instead of {url}"
        )));
    }
    Ok(kubeconfig(url, target))
}

pub(super) fn default_url(target: &Target) -> Result<String, Failure> {
    let server =
        target.servers.first().ok_or_else(|| Failure::local("no server is configured; pass --url or --server"))?;
    let host = server.rsplit_once(':').map_or(server.as_str(), |(host, _)| host);
    let scheme = if target.credentials.is_some() { "https" } else { "http" };
    Ok(format!("{scheme}://{host}:{DEFAULT_HTTPS_PORT}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_entries_of_other_clusters() {
        let entry = |name: &str, age: &str| serde_json::json!({"name": name, "age": age});
        let config =
            |entries: &[Value]| serde_json::json!({"clusters": entries, "users": entries, "contexts": entries});
        let mut document = config(&[entry("fairlead", "new")]);
        keep_other_entries(&mut document, &"not a kubeconfig".into());
        keep_other_entries(&mut document, &config(&[entry("fairlead", "old"), entry("production", "old")]));
        assert_eq!(document, config(&[entry("fairlead", "new"), entry("production", "old")]));
    }
    use fairlead_proto::tls::Credentials;
    use fairlead_proto::token::UserToken;
    use fairlead_proto::v1::{Service, ServicePort, ServiceSpec};

    fn target(credentials: Option<Credentials>) -> Target {
        let servers = vec!["[fd00::1]:7400".to_owned(), "10.0.0.2:7400".to_owned()];
        Target { servers, namespace: "team".into(), namespace_given: false, credentials, token: None }
    }

    #[test]
    fn uses_first_server_and_embeds_credentials() {
        let credentials = Credentials { ca: "CA".into(), certificate: "CERT".into(), key: "KEY".into() };
        let document =
            kubeconfig(&default_url(&target(Some(credentials.clone()))).unwrap(), &target(Some(credentials)));
        assert_eq!(document["clusters"][0]["cluster"]["server"], "https://[fd00::1]:7443");
        assert_eq!(document["clusters"][0]["cluster"]["certificate-authority-data"], "Q0E=");
        assert_eq!(document["users"][0]["user"]["client-key-data"], "S0VZ");
        assert_eq!(document["contexts"][0]["context"]["namespace"], "team");
        assert_eq!(document["current-context"], "fairlead");
        assert_eq!(default_url(&target(None)).unwrap(), "http://[fd00::1]:7443");
    }

    #[test]
    fn service_url_needs_cluster_ip_and_https_port() {
        for (cluster_ip, port_name, expected) in [
            ("10.96.0.1", "https", Some("https://10.96.0.1:443")),
            ("fd00::1", "https", Some("https://[fd00::1]:443")),
            ("None", "https", None),
            ("10.96.0.1", "web", None),
        ] {
            let ports = vec![ServicePort { name: port_name.into(), port: 443, ..ServicePort::default() }];
            let spec = Some(ServiceSpec { cluster_ip: cluster_ip.into(), ports, ..ServiceSpec::default() });
            assert_eq!(service_url(&Service { spec, ..Service::default() }.into()).as_deref(), expected);
        }
    }

    #[test]
    fn token_replaces_certificate_and_requires_https() {
        let credentials = Credentials { ca: "CA".into(), ..Credentials::default() };
        let token = UserToken { id: "0123456789".into(), secret: "0f".repeat(16) };
        let target = Target { token: Some(token.clone()), ..target(Some(credentials)) };
        assert!(build_kubeconfig("http://h:7443", &target).unwrap_err().text().contains("https://"));
        let document = build_kubeconfig(&default_url(&target).unwrap(), &target).unwrap();
        assert_eq!(document["clusters"][0]["cluster"]["certificate-authority-data"], "Q0E=");
        assert_eq!(document["users"][0]["user"], serde_json::json!({"token": token.to_string()}));
    }
}
