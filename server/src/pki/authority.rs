//! Creates CAs and signs certificates.
//!
//! The caller decides what a certificate contains. Only the public key is taken from a certificate signing request
//! (CSR), plus the DNS names and IP addresses for a server. This module performs no IO: keys are random and the time is
//! a parameter.

use crate::machine::State;
use crate::machine::access::AUTHORITY_PREFIX;
use crate::pki::identity::{MEMBER_PREFIX, MEMBERS_GROUP, NODE_PREFIX, NODES_GROUP};
use crate::pki::revocation::{ID_PREFIX, required_id};
use fairlead_proto::internal::v1::Authority;
use fairlead_proto::internal::v1::{AccessRecord, access_record};
use fairlead_proto::tls::{self, SERVER_NAME, Validity};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::pki::authority::*;

/// Lifetime of a CA certificate.
const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Maximum number of generations of a CA that are trusted at once. A client that trusts only the oldest must follow the
/// cross-certificates through all of them, and rustls allows at most six intermediates.
pub const MAX_GENERATIONS: usize = 6;
/// Number of hex digits at the end of a CA's name.
pub(crate) const SUFFIX_DIGITS: usize = 8;
/// How far certificates are backdated, to tolerate clock skew between hosts.
pub(super) const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(300);
/// Maximum number of DNS names and IP addresses that a CSR may request.
const MAX_NAMES: usize = 64;

/// Which of the cluster's two CAs is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The CA for traffic between members.
    Peer,
    /// The CA for the client-facing ports, nodes and users.
    Client,
}

impl Purpose {
    /// Both purposes.
    pub const ALL: [Self; 2] = [Self::Peer, Self::Client];

    /// Returns the name used in storage and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Peer => "peer",
            Self::Client => "client",
        }
    }

    /// Returns the purpose called `name`, if there is one.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|purpose| purpose.name() == name)
    }
}

/// The subject of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A server's client-facing ports, by member name. The DNS names and IP addresses come from the CSR.
    Server(String),
    /// A server's peer connections, by member name.
    Peer(String),
    /// A node, by name.
    Node(String),
    /// A user and its groups.
    User(String, Vec<String>),
}

impl Subject {
    /// Returns the ID that a new certificate must contain if the subject has been revoked in `state`.
    #[must_use]
    pub fn revocation_id<'a>(&self, state: &'a State) -> Option<&'a str> {
        match self {
            Self::Node(name) => required_id(state, &format!("node:{name}")),
            Self::User(name, _) => required_id(state, &format!("user:{name}")),
            Self::Server(_) | Self::Peer(_) => None,
        }
    }
}

/// Why a certificate could not be signed.
#[derive(Debug, thiserror::Error)]
pub enum SignError {
    /// The CSR is invalid.
    #[error("invalid certificate signing request: {0}")]
    Request(String),
    /// The named CA is missing or unusable.
    #[error("failed to sign with the {0} CA: {1}")]
    Authority(&'static str, String),
}

/// Returns the DNS name in a member's peer certificate, which other members verify.
#[must_use]
pub fn peer_name(member: &str) -> String {
    format!("{member}.member.fairlead.internal")
}

/// Creates a CA. If `previous` is given, the new CA is its next generation and is cross-signed by it.
///
/// # Errors
/// Returns [`SignError::Authority`] if generating the key or signing fails.
pub fn new_authority(purpose: Purpose, previous: Option<&Authority>, now_ms: u64) -> Result<Authority, SignError> {
    let random = uuid::Uuid::new_v4().simple().to_string();
    new_authority_with_suffix(purpose, previous, &random[..SUFFIX_DIGITS], now_ms)
}

/// Like [`new_authority`], with the end of the CA's name. It keeps the CAs of different clusters from having the same
/// name.
pub(crate) fn new_authority_with_suffix(
    purpose: Purpose,
    previous: Option<&Authority>,
    suffix: &str,
    now_ms: u64,
) -> Result<Authority, SignError> {
    let ca_error = |error: rcgen::Error| SignError::Authority(purpose.name(), error.to_string());
    let generation = previous.map_or(1, |previous| previous.generation + 1);
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(ca_error)?;
    let name = format!("Fairlead {} CA {generation} {suffix}", purpose.name());
    let now = to_datetime(now_ms).map_err(|message| SignError::Authority(purpose.name(), message))?;
    let params = ca_params(&name, now - CLOCK_SKEW_ALLOWANCE, now + CA_LIFETIME);
    let cross_pem = match previous {
        Some(previous) => cross_sign(purpose, &params, &key, previous)?,
        None => String::new(),
    };
    let certificate_pem = params.self_signed(&key).map_err(ca_error)?.pem();
    Ok(Authority {
        purpose: purpose.name().to_owned(),
        generation,
        certificate_pem,
        key_pem: key.serialize_pem(),
        cross_pem,
        made_at_ms: now_ms,
    })
}

/// Returns the contents of a CA certificate.
pub(super) fn ca_params(name: &str, not_before: OffsetDateTime, not_after: OffsetDateTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(name, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // rcgen would derive the serial number from the key, which can be certified more than once.
    params.serial_number = Some(SerialNumber::from_slice(uuid::Uuid::new_v4().as_bytes()));
    (params.not_before, params.not_after) = (not_before, not_after);
    params
}

/// Returns a certificate for the CA with `params` and `key` that is signed by its `previous` generation.
pub(super) fn cross_sign(
    purpose: Purpose,
    params: &CertificateParams,
    key: &KeyPair,
    previous: &Authority,
) -> Result<String, SignError> {
    let mut params = params.clone();
    params.use_authority_key_identifier_extension = true;
    // Backdated to its issuer's start, so that a rotation under a clock that is ahead locks out no client.
    let issuer_start = Validity::of(&previous.certificate_pem)
        .and_then(|validity| OffsetDateTime::from_unix_timestamp(validity.not_before).ok());
    params.not_before = issuer_start.map_or(params.not_before, |start| start.min(params.not_before));
    let signed = params.signed_by(key, &issuer(purpose, previous)?);
    signed.map(|signed| signed.pem()).map_err(|error| SignError::Authority(purpose.name(), error.to_string()))
}

/// Returns the PEM bundle of all given generations, for use as trust roots.
#[must_use]
pub fn bundle(authorities: &[Authority]) -> String {
    authorities.iter().map(|authority| authority.certificate_pem.as_str()).collect()
}

/// Signs the CSR `request` with the newest of `authorities`, which must be ordered oldest first.
///
/// Returns a PEM chain: the certificate, the cross-certificates that lead to older generations, and the CA
/// certificates.
///
/// # Errors
/// See [`SignError`].
pub fn sign_request(
    authorities: &[Authority],
    subject: &Subject,
    request: &str,
    now_ms: u64,
    lifetime: Duration,
) -> Result<String, SignError> {
    sign_after_revocation(authorities, subject, None, request, now_ms, lifetime)
}

/// Like [`sign_request`], for a subject that may have been revoked. `revocation_id` comes from
/// [`Subject::revocation_id`].
///
/// # Errors
/// See [`SignError`].
pub fn sign_after_revocation(
    authorities: &[Authority],
    subject: &Subject,
    revocation_id: Option<&str>,
    request: &str,
    now_ms: u64,
    lifetime: Duration,
) -> Result<String, SignError> {
    let purpose = if matches!(subject, Subject::Peer(_)) { Purpose::Peer } else { Purpose::Client };
    let request_error = |message: &str| SignError::Request(message.to_owned());
    let newest = authorities.last().ok_or_else(|| SignError::Authority(purpose.name(), "it does not exist".into()))?;
    let csr = CertificateSigningRequestParams::from_pem(request).map_err(|error| request_error(&error.to_string()))?;
    let mut params = CertificateParams::default();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    // Adds the Basic Constraints and the Subject Key Identifier.
    params.is_ca = IsCa::ExplicitNoCa;
    let now = to_datetime(now_ms).map_err(|message| request_error(&message))?;
    (params.not_before, params.not_after) = (now - CLOCK_SKEW_ALLOWANCE, now + lifetime);
    let dns_name = |name: &str| {
        name.try_into().map(SanType::DnsName).map_err(|_| request_error(&format!("{name:?} is not a valid DNS name")))
    };
    match subject {
        Subject::Server(member) => {
            if csr.params.subject_alt_names.len() > MAX_NAMES {
                return Err(request_error("it lists too many DNS names and IP addresses"));
            }
            let is_allowed = |name: &SanType| match name {
                SanType::DnsName(name) => !is_reserved_name(name.as_str()),
                SanType::IpAddress(_) => true,
                _ => false,
            };
            params.distinguished_name = self::distinguished_name(&format!("{MEMBER_PREFIX}{member}"), &[MEMBERS_GROUP]);
            params.subject_alt_names = vec![dns_name(SERVER_NAME)?];
            params.subject_alt_names.extend(csr.params.subject_alt_names.into_iter().filter(is_allowed));
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Subject::Peer(member) => {
            params.distinguished_name = self::distinguished_name(&format!("{MEMBER_PREFIX}{member}"), &[MEMBERS_GROUP]);
            params.subject_alt_names = vec![dns_name(&peer_name(member))?];
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Subject::Node(node) => {
            params.distinguished_name = self::distinguished_name(&format!("{NODE_PREFIX}{node}"), &[NODES_GROUP])
        }
        Subject::User(user, groups) => {
            let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
            params.distinguished_name = self::distinguished_name(user, &groups);
        }
    }
    if let Some(id) = revocation_id {
        params.distinguished_name.push(DnType::OrganizationalUnitName, format!("{ID_PREFIX}{id}"));
    }
    let ca_error = |error: rcgen::Error| SignError::Authority(purpose.name(), error.to_string());
    let signed = params.signed_by(&csr.public_key, &issuer(purpose, newest)?).map_err(ca_error)?;
    let cross_certificates = authorities.iter().rev().map(|authority| authority.cross_pem.as_str());
    Ok(std::iter::once(signed.pem().as_str()).chain(cross_certificates).collect::<String>() + &bundle(authorities))
}

/// Returns whether the server certificate in `pem` lists exactly the DNS names and IP addresses that a request for `names`
/// would get.
#[must_use]
pub fn has_names(pem: &str, names: &[String]) -> bool {
    let listed = || -> Option<BTreeSet<String>> {
        let chain = tls::parse_certificates(pem, "the certificate").ok()?;
        let (_, parsed) = X509Certificate::from_der(chain.first()?).ok()?;
        let extension = parsed.subject_alternative_name().ok()??;
        let texts = extension.value.general_names.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
            }
            _ => None,
        });
        Some(texts.filter(|name| !is_reserved_name(name)).collect())
    };
    let canonical = |name: &String| name.parse::<IpAddr>().map_or_else(|_| name.clone(), |ip| ip.to_string());
    listed() == Some(names.iter().filter(|name| !is_reserved_name(name)).map(canonical).collect())
}

fn is_reserved_name(name: &str) -> bool {
    name.ends_with(".fairlead.internal")
}

fn issuer(purpose: Purpose, authority: &Authority) -> Result<Issuer<'static, KeyPair>, SignError> {
    let ca_error = |error: rcgen::Error| SignError::Authority(purpose.name(), error.to_string());
    let key = KeyPair::from_pem(&authority.key_pem).map_err(ca_error)?;
    Issuer::from_ca_cert_pem(&authority.certificate_pem, key).map_err(ca_error)
}

fn distinguished_name(common_name: &str, organisations: &[&str]) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    // rcgen stores only one value per attribute type, so join the groups with commas.
    if !organisations.is_empty() {
        name.push(DnType::OrganizationName, organisations.join(","));
    }
    name
}

pub(super) fn to_datetime(ms: u64) -> Result<OffsetDateTime, String> {
    let seconds = i64::try_from(ms / 1_000).unwrap_or(i64::MAX);
    OffsetDateTime::from_unix_timestamp(seconds)
        .map_err(|_| "the system clock is out of range; check this host's time".to_owned())
}

/// Returns the stored CAs for `purpose`, oldest generation first.
#[must_use]
pub fn authorities(state: &State, purpose: Purpose) -> Vec<Authority> {
    let records = state.access(&format!("{AUTHORITY_PREFIX}{}/", purpose.name()));
    let authority = |record: &Arc<AccessRecord>| match &record.kind {
        Some(access_record::Kind::Authority(authority)) => Some(authority.clone()),
        _ => None,
    };
    records.filter_map(|(_, record)| authority(record)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::UnixTime;
    use rustls::server::WebPkiClientVerifier;

    #[test]
    fn compares_names_as_they_are_certified() {
        let ca = [new_authority(Purpose::Client, None, 1_800_000_000_000).unwrap()];
        let names = ["API.example", "10.0.0.1", "2001:DB8:0::1", "x.fairlead.internal"].map(str::to_owned);
        let (_, request) = tls::certificate_request(&names).unwrap();
        let pem = sign_request(&ca, &Subject::Server("a".into()), &request, 1_800_000_000_000, CA_LIFETIME).unwrap();
        assert!(has_names(&pem, &names));
        assert!(!has_names(&pem, &names[1..]) && !has_names(&pem, &[&names[..], &["b".to_owned()]].concat()));
    }

    #[test]
    fn oldest_generation_verifies_certificate_from_newest() {
        let (now_ms, lifetime) = (1_800_000_000_000, Duration::from_secs(3600));
        let mut authorities = vec![new_authority(Purpose::Client, None, now_ms).unwrap()];
        while authorities.len() < MAX_GENERATIONS {
            authorities.push(new_authority(Purpose::Client, authorities.last(), now_ms).unwrap());
        }
        let (_, request) = tls::certificate_request(&[]).unwrap();
        let chain = sign_request(&authorities, &Subject::Node("a".to_owned()), &request, now_ms, lifetime).unwrap();
        let chain = tls::parse_certificates(&chain, "chain").unwrap();
        for trusted in &authorities {
            let roots = tls::parse_root_store(&trusted.certificate_pem).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, tls::provider()).build().unwrap();
            let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
            let result = verifier.verify_client_cert(&chain[0], &chain[1..], now);
            assert!(result.is_ok(), "generation {}: {result:?}", trusted.generation);
        }
    }
}
