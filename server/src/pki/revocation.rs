//! Rejects revoked certificates in TLS handshakes, and marks the open connections that use one, or one that has expired or
//! whose CA is retired.
//!
//! A revocation names a user or node and has a random ID. Certificates that are issued to that name afterwards contain
//! the ID, and every other certificate with the name is revoked. This needs neither a list of issued certificates nor a
//! clock, and unlike a counter, an ID does not repeat after a backup is restored.
//!
//! A request costs no lookup: each connection has a flag, which is set when the revocations change.

use crate::machine::State;
use crate::machine::access::{REVOCATION_PREFIX, revocation_key};
use crate::pki::Identity;
use crate::pki::sightings::{Sighting, Sightings};
use fairlead_proto::internal::v1::{AccessRecord, Revocation, access_record};
use fairlead_proto::lock::MutexExt as _;
use futures::task::AtomicWaker;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Precedes the revocation ID in the organizational unit of a certificate's subject.
pub(super) const ID_PREFIX: &str = "after-revocation:";

/// Starts an ID that sorts by its time. Random IDs have only hex digits.
const ORDERED_PREFIX: &str = "t";

/// Returns an ID that does not revoke the certificates with a later one. After a restore, those are of nodes that have
/// joined again since the backup.
pub(crate) fn ordered_id(made_at_ms: u64, random: &str) -> String {
    format!("{ORDERED_PREFIX}{made_at_ms:012x}{random}")
}

/// Returns whether a revocation with the ID `required` leaves a certificate with the ID `id` valid.
fn accepts(required: &str, id: &str) -> bool {
    let are_ordered = required.starts_with(ORDERED_PREFIX) && id.starts_with(ORDERED_PREFIX);
    id == required || (are_ordered && id > required)
}

/// Returns the stored revocations, ordered by subject.
pub fn revocations(state: &State) -> impl Iterator<Item = &Revocation> {
    state.access(REVOCATION_PREFIX).filter_map(|(_, record)| as_revocation(record))
}

/// Returns the ID that a new certificate of `subject`, such as `user:alice`, must contain to be valid.
pub(super) fn required_id<'a>(state: &'a State, subject: &str) -> Option<&'a str> {
    Some(&as_revocation(state.access_record(&revocation_key(subject))?)?.id)
}

/// Returns whether `certificate` is revoked in `state`.
#[must_use]
pub fn is_revoked(state: &State, certificate: &CertificateDer<'_>) -> bool {
    let holder = Holder::of(certificate);
    required_id(state, &holder.subject).is_some_and(|required| !accepts(required, &holder.id))
}

/// Returns what `certificate` says, if it is a user's.
pub(crate) fn sighting_of(certificate: &CertificateDer<'_>) -> Option<Sighting> {
    Holder::of(certificate).to_sighting()
}

fn as_revocation(record: &AccessRecord) -> Option<&Revocation> {
    match &record.kind {
        Some(access_record::Kind::Revocation(revocation)) => Some(revocation),
        _ => None,
    }
}

/// The parts of a certificate that decide whether it is revoked.
#[derive(Debug)]
struct Holder {
    subject: String,
    groups: Vec<String>,
    /// Empty if the certificate was issued before any revocation.
    id: String,
    issuer: String,
    /// In seconds since the Unix epoch.
    not_after: i64,
}

impl Holder {
    fn of(certificate: &CertificateDer<'_>) -> Self {
        let parsed = X509Certificate::from_der(certificate).ok().map(|(_, parsed)| parsed);
        let id = parsed.as_ref().and_then(|parsed| {
            let unit = parsed.subject().iter_organizational_unit().next()?.as_str().ok()?;
            unit.strip_prefix(ID_PREFIX).map(str::to_owned)
        });
        let identity = Identity::from_certificate(certificate);
        Self {
            subject: identity.to_string(),
            groups: identity.groups().to_vec(),
            id: id.unwrap_or_default(),
            issuer: parsed.as_ref().map(|parsed| parsed.issuer().to_string()).unwrap_or_default(),
            not_after: parsed.map_or(0, |parsed| parsed.validity().not_after.timestamp()),
        }
    }

    /// Returns `None` unless the holder is a user.
    fn to_sighting(&self) -> Option<Sighting> {
        Some(Sighting {
            user: self.subject.strip_prefix("user:")?.to_owned(),
            groups: self.groups.clone(),
            issuer: self.issuer.clone(),
            expires_at_ms: u64::try_from(self.not_after).ok()?.saturating_mul(1_000),
            revocation_id: self.id.clone(),
        })
    }

    fn is_revoked(&self, ids: &BTreeMap<String, String>) -> bool {
        ids.get(&self.subject).is_some_and(|required| !accepts(required, &self.id))
    }
}

/// A member's copy of the revocations, and its open connections. Clones share both.
#[derive(Clone, Debug, Default)]
pub struct RevocationList(Arc<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    /// The ID of each subject's revocation.
    ids: BTreeMap<String, String>,
    /// Bounded by the listeners' connection limits.
    connections: BTreeMap<u64, (Holder, Arc<Flag>)>,
    next_key: u64,
    /// When each CA was last trusted, by subject. A certificate of an unknown CA is of a newer one, which is cross-signed.
    trusted_at: BTreeMap<String, i64>,
    sightings: Arc<Sightings>,
}

#[derive(Debug, Default)]
struct Flag {
    is_revoked: AtomicBool,
    task: AtomicWaker,
}

impl RevocationList {
    /// Loads the revocations from the `latest` state, and marks the connections whose certificates are now revoked.
    ///
    /// `latest` is called under a lock, so that concurrent updates cannot bring back an older list.
    pub fn update(&self, latest: impl FnOnce() -> State) {
        let mut shared = self.0.locked();
        let state = latest();
        let ids = revocations(&state).map(|revocation| (revocation.subject.clone(), revocation.id.clone())).collect();
        if ids == shared.ids {
            return;
        }
        for (holder, flag) in shared.connections.values() {
            if holder.is_revoked(&ids) && !flag.is_revoked.swap(true, Ordering::AcqRel) {
                tracing::info!(identity = holder.subject, "closing a connection because its certificate was revoked");
                flag.task.wake();
            }
        }
        shared.ids = ids;
    }

    /// Marks the connections whose certificates have expired, or are of a CA that is no longer in `bundle`.
    pub(crate) fn end_outdated(&self, bundle: &str, now_s: i64) {
        let mut shared = self.0.locked();
        for authority in fairlead_proto::tls::parse_certificates(bundle, "the CA").unwrap_or_default() {
            let subject = X509Certificate::from_der(&authority).map(|(_, parsed)| parsed.subject().to_string());
            shared.trusted_at.extend(subject.ok().map(|subject| (subject, now_s)));
        }
        for (holder, flag) in shared.connections.values() {
            let is_retired = shared.trusted_at.get(&holder.issuer).is_some_and(|trusted_at| *trusted_at != now_s);
            if (is_retired || now_s > holder.not_after) && !flag.is_revoked.swap(true, Ordering::AcqRel) {
                let reason = if is_retired { "its CA was retired" } else { "its certificate has expired" };
                tracing::info!(identity = holder.subject, "closing a connection because {reason}");
                flag.task.wake();
            }
        }
    }

    /// Tracks a connection that was authenticated with `certificate`, until the result is dropped.
    #[must_use]
    pub fn track(&self, certificate: &CertificateDer<'_>) -> TrackedCertificate {
        let (holder, flag) = (Holder::of(certificate), Arc::new(Flag::default()));
        let mut shared = self.0.locked();
        // The certificate may have been revoked since the handshake verified it.
        flag.is_revoked.store(holder.is_revoked(&shared.ids), Ordering::Release);
        if let Some(sighting) = holder.to_sighting() {
            shared.sightings.add(sighting);
        }
        let key = shared.next_key;
        shared.next_key += 1;
        shared.connections.insert(key, (holder, flag.clone()));
        TrackedCertificate { list: self.clone(), key, flag }
    }

    /// Returns the users' certificates with which connections were opened.
    pub(crate) fn sightings(&self) -> Arc<Sightings> {
        self.0.locked().sightings.clone()
    }

    /// Returns a verifier that accepts what `inner` accepts, except for revoked certificates.
    #[must_use]
    pub fn verifier(&self, inner: Arc<dyn ClientCertVerifier>) -> Arc<dyn ClientCertVerifier> {
        Arc::new(Verifier { inner, list: self.clone() })
    }
}

/// The client certificate of one open connection.
#[derive(Debug)]
pub struct TrackedCertificate {
    list: RevocationList,
    key: u64,
    flag: Arc<Flag>,
}

impl TrackedCertificate {
    /// Returns whether the certificate has been revoked. Otherwise, the latest `task` is woken once it is.
    #[must_use]
    pub fn is_revoked(&self, task: &Waker) -> bool {
        self.flag.task.register(task);
        self.flag.is_revoked.load(Ordering::Acquire)
    }
}

impl Drop for TrackedCertificate {
    fn drop(&mut self) {
        self.list.0.locked().connections.remove(&self.key);
    }
}

#[derive(Debug)]
struct Verifier {
    inner: Arc<dyn ClientCertVerifier>,
    list: RevocationList,
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        let holder = Holder::of(end_entity);
        if holder.is_revoked(&self.list.0.locked().ids) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::World;
    use crate::pki::authority::{Purpose, Subject, new_authority, sign_after_revocation};
    use fairlead_proto::internal::v1::{PutAccess, command};
    use fairlead_proto::tls;
    use std::time::Duration;

    #[test]
    fn only_certificates_issued_after_the_latest_revocation_stay_valid() {
        let ca = [new_authority(Purpose::Client, None, 1_800_000_000_000).unwrap()];
        let issue = |subject: &Subject, id| {
            let (_, request) = tls::certificate_request(&[]).unwrap();
            let pem = sign_after_revocation(&ca, subject, id, &request, 1_800_000_000_000, Duration::from_secs(9));
            tls::parse_certificates(&pem.unwrap(), "chain").unwrap().remove(0)
        };
        let (user, node) = (Subject::User("a".into(), Vec::new()), Subject::Node("a".into()));
        let certificates = [issue(&user, None), issue(&user, Some("1")), issue(&user, Some("2")), issue(&node, None)];
        let (mut world, list) = (World::newest(), RevocationList::default());
        let open: Vec<_> = certificates.iter().map(|certificate| list.track(certificate)).collect();
        for (id, expected) in [("1", [true, false, true, false]), ("2", [true, true, false, false])] {
            let revocation = Revocation { subject: "user:a".into(), id: id.into(), ..Revocation::default() };
            let record = Some(AccessRecord { kind: Some(access_record::Kind::Revocation(revocation)) });
            world.run(command::Kind::PutAccess(PutAccess { record, create: false }));
            list.update(|| world.state().clone());
            assert_eq!(certificates.each_ref().map(|certificate| is_revoked(world.state(), certificate)), expected);
            let is_closed = |certificate| list.track(certificate).is_revoked(Waker::noop());
            assert_eq!(certificates.each_ref().map(is_closed), expected);
        }
        let closed: Vec<_> = open.iter().map(|connection| connection.is_revoked(Waker::noop())).collect();
        assert_eq!(closed, [true, true, true, false]);
        drop(open);
        assert!(list.0.locked().connections.is_empty());
    }
}
