//! Replaces CA certificates that clients would reject. The CA keeps its name and key, so everything that it has signed
//! stays valid. Performs no IO.

use crate::pki::authority::{CLOCK_SKEW_ALLOWANCE, Purpose, SignError, ca_params, cross_sign, to_datetime};
use fairlead_proto::internal::v1::Authority;
use fairlead_proto::tls::{self, Validity};
use rcgen::KeyPair;
use x509_parser::oid_registry::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The start of 2025. An earlier time comes from a clock that was never set, and says nothing about a CA.
const EARLIEST_PLAUSIBLE_MS: u64 = 1_735_689_600_000;
/// Maximum number of certificates in [`Authority::cross_pem`].
const MAX_CHAIN_CERTIFICATES: usize = 3;
const PEM_END: &str = "-----END CERTIFICATE-----\n";

/// Returns `authority` with new certificates, or `None` if it needs none. `previous` is the generation before it, unless
/// that is retired.
///
/// A CA that was created while the clock was ahead is not valid yet. A cross-certificate from release 0.1.0 lacks the
/// Authority Key Identifier that strict clients such as Python 3.13 require.
///
/// # Errors
/// Returns [`SignError::Authority`] if the CA is unusable.
pub fn repair(
    purpose: Purpose,
    authority: &Authority,
    previous: Option<&Authority>,
    now_ms: u64,
) -> Result<Option<Authority>, SignError> {
    let ca_error = |error: &dyn std::fmt::Display| SignError::Authority(purpose.name(), error.to_string());
    let validity = Validity::of(&authority.certificate_pem).ok_or_else(|| ca_error(&"its certificate is invalid"))?;
    let now = to_datetime(now_ms).map_err(|message| ca_error(&message))?;
    let is_early = now_ms >= EARLIEST_PLAUSIBLE_MS && now.unix_timestamp() < validity.not_before;
    if !is_early && (previous.is_none() || has_authority_key_identifier(&authority.cross_pem)) {
        return Ok(None);
    }
    let key = KeyPair::from_pem(&authority.key_pem).map_err(|error| ca_error(&error))?;
    let name = common_name(&authority.certificate_pem).ok_or_else(|| ca_error(&"its certificate has no name"))?;
    let to_time = |seconds| time::OffsetDateTime::from_unix_timestamp(seconds).map_err(|error| ca_error(&error));
    let not_before = if is_early { now - CLOCK_SKEW_ALLOWANCE } else { to_time(validity.not_before)? };
    let params = ca_params(&name, not_before, to_time(validity.not_after)?);
    let mut chain: Vec<String> = authority.cross_pem.split_inclusive(PEM_END).map(str::to_owned).collect();
    if let Some((previous, cross)) = previous.zip(chain.first_mut()) {
        *cross = cross_sign(purpose, &params, &key, previous)?;
    }
    let mut repaired = authority.clone();
    if is_early {
        // A joining host looks for the certificate whose hash is in its token.
        chain.push(authority.certificate_pem.clone());
        repaired.certificate_pem = params.self_signed(&key).map_err(|error| ca_error(&error))?.pem();
    }
    chain.truncate(MAX_CHAIN_CERTIFICATES);
    repaired.cross_pem = chain.concat();
    Ok((repaired != *authority).then_some(repaired))
}

fn has_authority_key_identifier(pem: &str) -> bool {
    let has_it = |certificate: &X509Certificate<'_>| {
        certificate.extensions().iter().any(|extension| extension.oid == OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER)
    };
    inspect(pem, has_it).unwrap_or(false)
}

fn common_name(pem: &str) -> Option<String> {
    inspect(pem, |certificate| Some(certificate.subject().iter_common_name().next()?.as_str().ok()?.to_owned()))?
}

/// Applies `read` to the first certificate in `pem`.
fn inspect<T>(pem: &str, read: impl FnOnce(&X509Certificate<'_>) -> T) -> Option<T> {
    let chain = tls::parse_certificates(pem, "the CA").ok()?;
    let (_, parsed) = X509Certificate::from_der(chain.first()?).ok()?;
    Some(read(&parsed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::authority::new_authority;
    use rcgen::Issuer;

    const NOW_MS: u64 = 1_800_000_000_000;
    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn adds_missing_authority_key_identifier_once() {
        let first = new_authority(Purpose::Client, None, NOW_MS).unwrap();
        let second = new_authority(Purpose::Client, Some(&first), NOW_MS).unwrap();
        assert_eq!(repair(Purpose::Client, &first, None, NOW_MS).unwrap(), None);
        assert_eq!(repair(Purpose::Client, &second, Some(&first), NOW_MS).unwrap(), None);
        let now = to_datetime(NOW_MS).unwrap();
        let params = ca_params(&common_name(&second.certificate_pem).unwrap(), now, now);
        let issuer = Issuer::from_ca_cert_pem(&first.certificate_pem, KeyPair::from_pem(&first.key_pem).unwrap());
        let cross = params.signed_by(&KeyPair::from_pem(&second.key_pem).unwrap(), &issuer.unwrap()).unwrap();
        let released = Authority { cross_pem: cross.pem(), ..second };
        assert_eq!(repair(Purpose::Client, &released, None, NOW_MS).unwrap(), None, "nothing can sign it");
        let repaired = repair(Purpose::Client, &released, Some(&first), NOW_MS).unwrap().unwrap();
        assert!(has_authority_key_identifier(&repaired.cross_pem));
        assert_eq!(repaired.certificate_pem, released.certificate_pem);
        assert_eq!(repair(Purpose::Client, &repaired, Some(&first), NOW_MS).unwrap(), None);
    }

    #[test]
    fn backdates_a_ca_from_the_future_with_a_bounded_chain() {
        let created = new_authority(Purpose::Peer, None, NOW_MS + 60 * DAY_MS).unwrap();
        assert_eq!(repair(Purpose::Peer, &created, None, DAY_MS).unwrap(), None, "the clock was never set");
        let mut current = created.clone();
        for now_ms in (0..5).map(|days| NOW_MS - days * DAY_MS) {
            current = repair(Purpose::Peer, &current, None, now_ms).unwrap().unwrap();
            assert!(Validity::of(&current.certificate_pem).unwrap().contains(i64::try_from(now_ms / 1_000).unwrap()));
            assert_eq!(repair(Purpose::Peer, &current, None, now_ms).unwrap(), None);
        }
        assert!(current.cross_pem.starts_with(&created.certificate_pem));
        assert_eq!(current.cross_pem.matches(PEM_END).count(), MAX_CHAIN_CERTIFICATES);
        assert_eq!(tls::not_after(&current.certificate_pem), tls::not_after(&created.certificate_pem));
    }
}
