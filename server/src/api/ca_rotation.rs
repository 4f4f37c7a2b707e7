//! CA rotation and retirement, and the certificate listing.

use crate::api::access::{AccessService, sign_error_status};
use crate::api::idempotency::IdempotencyKey;
use crate::api::status;
use crate::machine::access::AUTHORITY_PREFIX;
use crate::pki::authority::authorities;
use crate::pki::authority::{self, Purpose};
use crate::runtime::time::{now_ms, rfc3339};
use crate::transport::listener::Caller;
use fairlead_proto::internal::v1::{AccessRecord, Authority, DeleteAccess, PutAccess, access_record, command};
use fairlead_proto::tls;
use fairlead_proto::token::hex;
use fairlead_proto::v1::*;
use tonic::{Request, Status};
use x509_parser::prelude::{FromDer as _, X509Certificate};

impl AccessService {
    pub(super) async fn rotate(&self, key: &IdempotencyKey, purpose: &str) -> Result<RotateAuthorityResponse, Status> {
        let purpose = parse_purpose(purpose)?;
        self.require_tls()?;
        let cas = Self::require_cas(&self.read_state().await?, purpose)?;
        // The name of the new CA identifies the request that created it.
        let suffix = key.derive("CA name", authority::SUFFIX_DIGITS);
        if let Some(created) = cas.iter().find(|ca| subject(ca).ends_with(&suffix)) {
            return Ok(RotateAuthorityResponse { generation: created.generation });
        }
        if let Some(oldest) = cas.first().filter(|_| cas.len() >= authority::MAX_GENERATIONS) {
            return Err(Status::failed_precondition(format!(
                "cannot rotate the CA: the limit of {} trusted generations is reached, and clients that trust \
                     only the oldest could not verify another; retire it first with `fairlead cert retire {} {}`",
                cas.len(),
                purpose.name(),
                oldest.generation
            )));
        }
        let new_ca =
            authority::new_authority_with_suffix(purpose, cas.last(), &suffix, now_ms()).map_err(sign_error_status)?;
        let generation = new_ca.generation;
        let record = Some(AccessRecord { kind: Some(access_record::Kind::Authority(new_ca)) });
        self.propose(key, command::Kind::PutAccess(PutAccess { record, create: true })).await?;
        Ok(RotateAuthorityResponse { generation })
    }

    pub(super) async fn retire(
        &self,
        key: &IdempotencyKey,
        request: &RetireAuthorityRequest,
        issuer: &str,
    ) -> Result<RetireAuthorityResponse, Status> {
        let purpose = parse_purpose(&request.purpose)?;
        let lifetime = self.require_tls()?.lifetime();
        let state = self.read_state().await?;
        if key.is_executed(&state) {
            return Ok(RetireAuthorityResponse {});
        }
        let cas = Self::require_cas(&state, purpose)?;
        let index = cas.iter().position(|authority| authority.generation == request.generation).ok_or_else(|| {
            Status::not_found(format!("{} CA generation {} does not exist", purpose.name(), request.generation))
        })?;
        let successor = cas.get(index + 1).ok_or_else(|| {
            Status::failed_precondition(
                "cannot retire the newest CA generation because it signs new certificates; create a newer one \
                 first with `fairlead cert rotate`",
            )
        })?;
        // Clients that trust an older generation would keep trusting certificates signed by this one, and they need its
        // cross-certificate to verify the newest generation.
        if let Some(older) = cas.first().filter(|_| index > 0) {
            return Err(Status::failed_precondition(format!(
                "generation {0} is older and cross-signs this one; retire it first with `fairlead cert retire \
                     {1} {0}`",
                older.generation,
                purpose.name()
            )));
        }
        if !request.force && subject(&cas[index]) == issuer {
            return Err(Status::failed_precondition(
                "this CA generation signed your client certificate, so retiring it would lock you out; create \
                     a new certificate with `fairlead user create`, or use admin.yaml from a server's data \
                     directory, which is always signed by the newest generation",
            ));
        }
        let in_use_until_ms =
            successor.made_at_ms.saturating_add(u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX));
        if !request.force && now_ms() < in_use_until_ms {
            return Err(Status::failed_precondition(format!(
                "certificates signed by this CA generation may be in use until {}; retire it after that, or \
                     pass --force (nodes that have not renewed their certificates must then rejoin, and users \
                     need new certificates)",
                rfc3339(in_use_until_ms)
            )));
        }
        let record_key = format!("{}{}/{:010}", AUTHORITY_PREFIX, purpose.name(), request.generation);
        self.propose(key, command::Kind::DeleteAccess(DeleteAccess { key: record_key })).await?;
        Ok(RetireAuthorityResponse {})
    }

    /// Returns the status of all CA certificates and of this member's own certificates.
    pub(super) async fn certificate_statuses(&self) -> Result<Vec<CertificateStatus>, Status> {
        let member_certificates = self.require_tls()?;
        let state = self.read_state().await?;
        let member = self.consensus.status().name;
        let mut certificates = Vec::new();
        for purpose in Purpose::ALL {
            let cas = authorities(&state, purpose);
            for (index, authority) in cas.iter().enumerate() {
                let label = format!("{} CA", purpose.name());
                let info = describe_certificate(&authority.certificate_pem, &label);
                let (generation, signs) = (authority.generation, index + 1 == cas.len());
                certificates.extend(info.map(|info| CertificateStatus { generation, signs, ..info }));
            }
            let label = if purpose == Purpose::Peer { "peer" } else { "server" };
            let own_certificate = describe_certificate(&member_certificates.credentials(purpose).certificate, label);
            certificates.extend(own_certificate.map(|info| CertificateStatus { member: member.clone(), ..info }));
        }
        Ok(certificates)
    }
}

/// Returns the issuer of the calling user's certificate, or an empty string if there is none.
pub(super) fn caller_issuer<T>(request: &Request<T>) -> String {
    let caller = request.extensions().get::<Caller>();
    caller.and_then(|caller| caller.issuer.as_deref()).unwrap_or_default().to_owned()
}

fn subject(ca: &Authority) -> String {
    describe_certificate(&ca.certificate_pem, "").map(|info| info.subject).unwrap_or_default()
}

fn parse_purpose(name: &str) -> Result<Purpose, Status> {
    Purpose::from_name(name).ok_or_else(|| status::bad_request("the CA must be client or peer"))
}

fn describe_certificate(pem: &str, label: &str) -> Option<CertificateStatus> {
    let chain = tls::parse_certificates(pem, "the certificate").ok()?;
    let first = chain.first()?;
    let (_, parsed) = X509Certificate::from_der(first).ok()?;
    let format_time =
        |seconds: i64| jiff::Timestamp::from_second(seconds).map(|timestamp| timestamp.to_string()).unwrap_or_default();
    Some(CertificateStatus {
        what: label.to_owned(),
        subject: parsed.subject().to_string(),
        not_before: format_time(parsed.validity().not_before.timestamp()),
        not_after: format_time(parsed.validity().not_after.timestamp()),
        sha256: hex(&tls::sha256(first)),
        ..CertificateStatus::default()
    })
}
