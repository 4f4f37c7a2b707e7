//! The Service range of a new cluster: its default, its validation, and its value in this host's settings.

use crate::options::settings;
use anyhow::Context as _;
use fairlead_server::machine::ranges::Cidrs;
use serde::Deserialize;
use std::path::Path;

/// The settings file that the packaged systemd unit names.
const SERVER_SETTINGS: &str = "/etc/fairlead/server.toml";

/// The part of a server's settings file that is read here.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct ServerSettings {
    service_cidr: Option<Cidrs>,
}

/// Returns the Service range configured for a server on this host, from `FAIRLEAD_SERVICE_CIDR` or the default
/// configuration file.
pub fn configured_service_cidr() -> anyhow::Result<Option<Cidrs>> {
    if let Ok(text) = std::env::var("FAIRLEAD_SERVICE_CIDR") {
        return text.parse().map(Some).context("FAIRLEAD_SERVICE_CIDR");
    }
    let file: ServerSettings = settings::read_daemon_settings(None, Path::new(SERVER_SETTINGS))?;
    Ok(file.service_cidr)
}

/// Validates the ClusterIP ranges, or returns the default. Host bits are rejected instead of being silently cleared.
pub fn service_cidr(configured: Option<Cidrs>) -> anyhow::Result<Cidrs> {
    let Some(cidrs) = configured else { return Ok("10.96.0.0/12".parse()?) };
    for cidr in cidrs.iter() {
        anyhow::ensure!(
            cidr.addr() == cidr.network(),
            "--service-cidr {cidr} has host bits set: did you mean {}?",
            cidr.trunc()
        );
        let host_bits = cidr.max_prefix_len() - cidr.prefix_len();
        anyhow::ensure!(host_bits <= 20, "--service-cidr {cidr} is too large: at most 20 host bits");
    }
    Ok(cidrs)
}
