//! Finds the client configuration when no flag or variable of Fairlead's names one.
//!
//! Invariants:
//! - Without `--context`, root on a host of a cluster works with that cluster.
//! - kubectl's files are used only while they select a Fairlead cluster, so nothing is ever sent to a Kubernetes one.

use crate::client::config::{self, ClientConfig, Cluster};
use crate::client::failure::Failure;
use crate::client::installation::{self, installed::Installed};
use crate::options::read_small_file;
use fairlead_proto::tls;
use fairlead_server::pki::identity::issuer;
use std::ffi::OsString;
use std::path::PathBuf;

/// Returns the file into which `config import` writes, or `None` if the user has no home directory.
pub fn own_path() -> Option<PathBuf> {
    let configured = variable("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    Some(configured.or_else(|| in_home(".config"))?.join("fairlead/config.yaml"))
}

/// Returns the configuration for the `context` of the command line, or for the current one.
///
/// # Errors
/// Fails if one of Fairlead's own files is invalid, or if this host is in a cluster and the caller has no credentials.
pub fn find(context: Option<&str>) -> Result<Option<ClientConfig>, Failure> {
    let context = context.filter(|name| !name.is_empty());
    let is_server = installation::readable_admin_config().is_some();
    let node_ca = read_node_ca();
    let found = if is_server || node_ca.is_some() {
        find_on_host(context, node_ca.filter(|_| !is_server))?
    } else {
        find_for_user(context)?
    };
    found.map_or_else(installation::default_client_config, |file| Ok(Some(file)))
}

/// Returns the imported configuration if `context` names one of its contexts, or if it is for the node's own cluster.
fn find_on_host(context: Option<&str>, node_ca: Option<String>) -> Result<Option<ClientConfig>, Failure> {
    if context.is_none() && node_ca.is_none() {
        return Ok(None);
    }
    let is_wanted = |file: &ClientConfig| {
        let Some(cluster) = selected_cluster(file, context) else { return false };
        context.is_some() || share_a_ca(&cluster.ca().unwrap_or_default(), node_ca.as_deref().unwrap_or_default())
    };
    Ok(read_own()?.filter(is_wanted))
}

fn find_for_user(context: Option<&str>) -> Result<Option<ClientConfig>, Failure> {
    let selects_fairlead = |file: &ClientConfig| selected_cluster(file, context).is_some_and(is_fairlead);
    let named = variable("KUBECONFIG").map(|list| read_kubeconfigs(std::env::split_paths(&list)));
    let has_variable = named.is_some();
    if let Some(file) = named.filter(selects_fairlead) {
        return Ok(Some(file));
    }
    let own = read_own()?;
    if has_variable || own.as_ref().is_some_and(|file| selected_cluster(file, context).is_some()) {
        return Ok(own);
    }
    Ok(Some(read_kubeconfigs(in_home(".kube/config"))).filter(selects_fairlead).or(own))
}

fn read_own() -> Result<Option<ClientConfig>, Failure> {
    own_path().filter(|path| path.exists()).map(|path| config::read(&path)).transpose()
}

/// Merges kubectl's files as kubectl does: the first to define something wins. One that is invalid is not ours to report.
fn read_kubeconfigs(paths: impl IntoIterator<Item = PathBuf>) -> ClientConfig {
    let mut merged = ClientConfig::default();
    for file in paths.into_iter().filter(|path| path.is_file()).filter_map(|path| config::read(&path).ok()) {
        merged.clusters.extend(file.clusters);
        merged.contexts.extend(file.contexts);
        merged.users.extend(file.users);
        if merged.current_context.is_empty() {
            merged.current_context = file.current_context;
        }
    }
    merged
}

/// Returns the cluster's CAs if this host is a node, and the caller may read its state.
fn read_node_ca() -> Option<String> {
    read_small_file(&Installed::read().ok()?.agent.data_dir().join("ca.pem")).ok()
}

/// Returns the cluster of the named context, or of the current one.
pub fn selected_cluster<'a>(file: &'a ClientConfig, context: Option<&str>) -> Option<&'a Cluster> {
    file.cluster(&file.context(context).ok()??.cluster).ok()
}

/// Returns whether a cluster is Fairlead's, as opposed to one of Kubernetes. Its CA has the name.
pub fn is_fairlead(cluster: &Cluster) -> bool {
    let cas = tls::parse_certificates(&cluster.ca().unwrap_or_default(), "the CA").unwrap_or_default();
    cluster.insecure_plaintext || cas.iter().any(|ca| issuer(ca).contains("Fairlead client CA"))
}

/// Returns whether two bundles of CAs are of the same cluster. One may be from before a rotation.
pub fn share_a_ca(first: &str, second: &str) -> bool {
    let [first, second] = [first, second].map(|pem| tls::parse_certificates(pem, "the CA").unwrap_or_default());
    first.iter().any(|ca| second.contains(ca))
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

fn in_home(path: &str) -> Option<PathBuf> {
    Some(std::env::home_dir()?.join(path))
}
