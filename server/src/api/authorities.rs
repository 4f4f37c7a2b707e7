//! CA rotation and retirement, and the certificate listing.

use crate::api::access::{AccessService, unsigned};
use crate::api::status;
use crate::machine::access::AUTHORITIES;
use crate::pki::authority::authorities;
use crate::pki::authority::{self, Purpose};
use crate::runtime::time::{now_ms, rfc3339};
use crate::transport::listener::Caller;
use fairlead_proto::internal::v1::{AccessRecord, DeleteAccess, PutAccess, access_record, command};
use fairlead_proto::tls;
use fairlead_proto::token::hex;
use fairlead_proto::v1::*;
use tonic::{Request, Status};
use x509_parser::prelude::{FromDer as _, X509Certificate};

impl AccessService {
    pub(super) async fn rotate(&self, purpose: &str) -> Result<RotateAuthorityResponse, Status> {
        let purpose = named_purpose(purpose)?;
        self.keeper()?;
        let known = Self::signing(&self.state().await?, purpose)?;
        if let Some(oldest) = known.first().filter(|_| known.len() >= authority::GENERATIONS) {
            return Err(Status::failed_precondition(format!(
                "cannot rotate the CA: the limit of {} trusted generations is reached, and clients that trust \
                     only the oldest could not verify another; retire it first with `fairlead cert retire {} {}`",
                known.len(),
                purpose.name(),
                oldest.generation
            )));
        }
        let made = authority::new_authority(purpose, known.last(), now_ms()).map_err(unsigned)?;
        let generation = made.generation;
        let record = Some(AccessRecord { kind: Some(access_record::Kind::Authority(made)) });
        self.propose(command::Kind::PutAccess(PutAccess { record, create: true })).await?;
        Ok(RotateAuthorityResponse { generation })
    }

    pub(super) async fn retire(
        &self,
        request: &RetireAuthorityRequest,
        issuer: &str,
    ) -> Result<RetireAuthorityResponse, Status> {
        let purpose = named_purpose(&request.purpose)?;
        let life = self.keeper()?.life();
        let known = Self::signing(&self.state().await?, purpose)?;
        let at = known.iter().position(|authority| authority.generation == request.generation).ok_or_else(|| {
            Status::not_found(format!("{} CA generation {} does not exist", purpose.name(), request.generation))
        })?;
        let successor = known.get(at + 1).ok_or_else(|| {
            Status::failed_precondition(
                "cannot retire the newest CA generation because it signs new certificates; create a newer one \
                 first with `fairlead cert rotate`",
            )
        })?;
        // Clients that trust an older generation would keep trusting certificates signed by this one, and they need its
        // cross-certificate to verify the newest generation.
        if let Some(older) = known.first().filter(|_| at > 0) {
            return Err(Status::failed_precondition(format!(
                "generation {0} is older and cross-signs this one; retire it first with `fairlead cert retire \
                     {1} {0}`",
                older.generation,
                purpose.name()
            )));
        }
        let retired = described(&known[at].certificate_pem, "").map(|shown| shown.subject).unwrap_or_default();
        if !request.force && retired == issuer {
            return Err(Status::failed_precondition(
                "this CA generation signed your client certificate, so retiring it would lock you out; create \
                     a new certificate with `fairlead user create`, or use admin.yaml from a server's data \
                     directory, which is always signed by the newest generation",
            ));
        }
        let over = successor.made_at_ms.saturating_add(u64::try_from(life.as_millis()).unwrap_or(u64::MAX));
        if !request.force && now_ms() < over {
            return Err(Status::failed_precondition(format!(
                "certificates signed by this CA generation may be in use until {}; retire it after that, or \
                     pass --force (nodes that have not renewed their certificates must then rejoin, and users \
                     need new certificates)",
                rfc3339(over)
            )));
        }
        let key = format!("{}{}/{:010}", AUTHORITIES, purpose.name(), request.generation);
        self.propose(command::Kind::DeleteAccess(DeleteAccess { key })).await?;
        Ok(RetireAuthorityResponse {})
    }

    /// Returns the status of all CA certificates and of this member's own certificates.
    pub(super) async fn known_certificates(&self) -> Result<Vec<CertificateStatus>, Status> {
        let keeper = self.keeper()?;
        let state = self.state().await?;
        let member = self.consensus.status().name;
        let mut certificates = Vec::new();
        for purpose in Purpose::ALL {
            let known = authorities(&state, purpose);
            for (at, authority) in known.iter().enumerate() {
                let what = format!("{} CA", purpose.name());
                let shown = described(&authority.certificate_pem, &what);
                let (generation, signs) = (authority.generation, at + 1 == known.len());
                certificates.extend(shown.map(|shown| CertificateStatus { generation, signs, ..shown }));
            }
            let what = if purpose == Purpose::Peer { "peer" } else { "server" };
            let own = described(&keeper.credentials(purpose).certificate, what);
            certificates.extend(own.map(|shown| CertificateStatus { member: member.clone(), ..shown }));
        }
        Ok(certificates)
    }
}

/// Returns the issuer of the calling user's certificate, or an empty string if there is none.
pub(super) fn issuer<T>(request: &Request<T>) -> String {
    let caller = request.extensions().get::<Caller>();
    caller.and_then(|caller| caller.issuer.as_deref()).unwrap_or_default().to_owned()
}

fn named_purpose(name: &str) -> Result<Purpose, Status> {
    Purpose::named(name).ok_or_else(|| status::bad_request("the CA must be client or peer"))
}

fn described(pem: &str, what: &str) -> Option<CertificateStatus> {
    let chain = tls::certificates(pem, "the certificate").ok()?;
    let first = chain.first()?;
    let (_, parsed) = X509Certificate::from_der(first).ok()?;
    let format_time = |seconds: i64| jiff::Timestamp::from_second(seconds).map(|at| at.to_string()).unwrap_or_default();
    Some(CertificateStatus {
        what: what.to_owned(),
        subject: parsed.subject().to_string(),
        not_before: format_time(parsed.validity().not_before.timestamp()),
        not_after: format_time(parsed.validity().not_after.timestamp()),
        sha256: hex(&tls::sha256(first)),
        ..CertificateStatus::default()
    })
}
