//! Creates CAs and signs certificates.
//!
//! The caller decides what a certificate contains. Only the public key is taken from a certificate signing request
//! (CSR), plus the DNS names and IP addresses for a server. This module performs no IO: keys are random and the time is
//! a parameter.

use crate::machine::State;
use crate::machine::access::AUTHORITY_PREFIX;
use crate::pki::identity::{MEMBER_PREFIX, MEMBERS_GROUP, NODE_PREFIX, NODES_GROUP};
use fairlead_proto::internal::v1::Authority;
use fairlead_proto::internal::v1::{AccessRecord, access_record};
use fairlead_proto::tls::SERVER_NAME;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use std::sync::Arc;
use std::time::Duration;
use time::OffsetDateTime;

#[doc(hidden)]
pub use crate::compat::pki::authority::*;

/// Lifetime of a CA certificate.
const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Maximum number of generations of a CA that are trusted at once. A client that trusts only the oldest must follow the
/// cross-certificates through all of them, and rustls allows at most six intermediates.
pub const MAX_GENERATIONS: usize = 6;
/// How far certificates are backdated, to tolerate clock skew between hosts.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(300);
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
    let ca_error = |error: rcgen::Error| SignError::Authority(purpose.name(), error.to_string());
    let generation = previous.map_or(1, |previous| previous.generation + 1);
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(ca_error)?;
    let mut params = CertificateParams::default();
    // A random suffix keeps the CAs of different clusters from having the same name.
    let suffix = uuid::Uuid::new_v4().simple().to_string();
    params.distinguished_name =
        distinguished_name(&format!("Fairlead {} CA {generation} {}", purpose.name(), &suffix[..8]), &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let now = to_datetime(now_ms).map_err(|message| SignError::Authority(purpose.name(), message))?;
    (params.not_before, params.not_after) = (now - CLOCK_SKEW_ALLOWANCE, now + CA_LIFETIME);
    let cross_pem = match previous {
        Some(previous) => params.signed_by(&key, &issuer(purpose, previous)?).map_err(ca_error)?.pem(),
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
    let purpose = if matches!(subject, Subject::Peer(_)) { Purpose::Peer } else { Purpose::Client };
    let request_error = |message: &str| SignError::Request(message.to_owned());
    let newest = authorities.last().ok_or_else(|| SignError::Authority(purpose.name(), "it does not exist".into()))?;
    let csr = CertificateSigningRequestParams::from_pem(request).map_err(|error| request_error(&error.to_string()))?;
    let mut params = CertificateParams::default();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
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
                SanType::DnsName(name) => !name.as_str().ends_with(".fairlead.internal"),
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
    let ca_error = |error: rcgen::Error| SignError::Authority(purpose.name(), error.to_string());
    let signed = params.signed_by(&csr.public_key, &issuer(purpose, newest)?).map_err(ca_error)?;
    let cross_certificates = authorities.iter().rev().map(|authority| authority.cross_pem.as_str());
    Ok(std::iter::once(signed.pem().as_str()).chain(cross_certificates).collect::<String>() + &bundle(authorities))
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

fn to_datetime(ms: u64) -> Result<OffsetDateTime, String> {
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
    use fairlead_proto::tls;
    use rustls::pki_types::UnixTime;
    use rustls::server::WebPkiClientVerifier;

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
