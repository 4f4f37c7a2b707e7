//! Client configurations, and the `admin.yaml` that every member keeps in its data directory.
//!
//! That file gives access even if all other certificates are lost or revoked. It grants nothing new: anyone who can read
//! the data directory already has the CA keys.

use super::{PkiConfig, PkiError, renewal_reason};
use crate::machine::State;
use crate::pki::authority::{self, Subject};
use crate::pki::identity::{ADMIN_USER, ADMINS_GROUP};
use crate::pki::revocation::is_revoked;
use crate::runtime::time::now_ms;
use fairlead_proto::internal::v1::Authority;
use fairlead_proto::tls::{self, Credentials};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

/// Lifetime of the administrator certificate in `admin.yaml`.
const ADMIN_CERT_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// Writes `admin.yaml` if it is missing or outdated, or if `is_forced`.
pub(super) fn refresh(
    config: &PkiConfig,
    state: &State,
    authorities: &[Authority],
    is_forced: bool,
) -> Result<(), PkiError> {
    // A member that was just restored has no members in its state, not even itself.
    let others = state.members().map(|member| member.grpc_address.clone());
    let servers: BTreeSet<String> = others.chain([config.grpc_address.clone()]).collect();
    let servers: Vec<String> =
        address_behind_nat(config).into_iter().chain(servers).filter(|address| !address.is_empty()).collect();
    let path = config.data_dir.join("admin.yaml");
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let is_usable = client_certificate(&text).is_some_and(|pem| {
        let chain = tls::parse_certificates(&pem, "the certificate").unwrap_or_default();
        renewal_reason(&pem).is_none() && chain.first().is_some_and(|certificate| !is_revoked(state, certificate))
    });
    if is_forced || !is_usable || !servers.iter().all(|server| text.contains(server)) {
        fairlead_proto::fs::write_private(&path, &issue(state, authorities, &servers)?)?;
    }
    Ok(())
}

/// Returns the server's private address, if it advertises a NAT device's. Its own host may be unable to reach it there.
fn address_behind_nat(config: &PkiConfig) -> Option<String> {
    let is_own = |ip: IpAddr| UdpSocket::bind((ip, 0)).is_ok();
    let advertised: SocketAddr = config.grpc_address.parse().ok()?;
    let mut named = config.names.iter().filter_map(|name| name.parse::<IpAddr>().ok());
    let private =
        named.find(|ip| *ip != advertised.ip() && !ip.is_loopback() && !ip.is_unspecified() && is_own(*ip))?;
    (!is_own(advertised.ip())).then(|| SocketAddr::new(private, advertised.port()).to_string())
}

/// Returns the certificate in a configuration from [`render_client_config`].
fn client_certificate(text: &str) -> Option<String> {
    let config: serde_json::Value = serde_json::from_str(text).ok()?;
    let encoded = config.pointer("/users/0/user/client-certificate-data")?.as_str()?;
    String::from_utf8(data_encoding::BASE64.decode(encoded.as_bytes()).ok()?).ok()
}

/// Issues an administrator certificate for a new cluster and returns a client configuration for it, as JSON (which is
/// valid YAML).
///
/// # Errors
/// See [`PkiError`].
pub fn admin_config(authorities: &[Authority], servers: &[String]) -> Result<String, PkiError> {
    issue(&State::default(), authorities, servers)
}

fn issue(state: &State, authorities: &[Authority], servers: &[String]) -> Result<String, PkiError> {
    let (key, request) = tls::certificate_request(&[])?;
    let subject = Subject::User(ADMIN_USER.into(), vec![ADMINS_GROUP.into()]);
    let id = subject.revocation_id(state);
    let certificate =
        authority::sign_after_revocation(authorities, &subject, id, &request, now_ms(), ADMIN_CERT_LIFETIME)?;
    let credentials = Credentials { ca: authority::bundle(authorities), certificate, key };
    Ok(render_client_config("fairlead", ADMIN_USER, servers, &credentials))
}

/// Renders a kubeconfig-shaped client configuration with one context.
#[must_use]
pub fn render_client_config(cluster: &str, user: &str, servers: &[String], credentials: &Credentials) -> String {
    let urls: Vec<String> = servers.iter().map(|server| format!("https://{server}")).collect();
    let value = serde_json::json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": cluster, "cluster": {"server": urls.join(","), "certificate-authority-data": base64(&credentials.ca)}}],
        "users": [{"name": user, "user": {
            "client-certificate-data": base64(&credentials.certificate),
            "client-key-data": base64(&credentials.key),
        }}],
        "contexts": [{"name": cluster, "context": {"cluster": cluster, "user": user, "namespace": "default"}}],
        "current-context": cluster,
    });
    format!("{value:#}\n")
}

fn base64(pem: &str) -> String {
    data_encoding::BASE64.encode(pem.as_bytes())
}
