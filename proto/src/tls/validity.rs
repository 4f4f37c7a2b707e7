//! The validity period of a certificate.

use super::parse_certificates;
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate};

/// The period in which a certificate is valid, in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The first second in which the certificate is valid.
    pub not_before: i64,
    /// The last second in which the certificate is valid.
    pub not_after: i64,
}

impl Validity {
    /// Returns the validity of the first certificate in `pem`, or `None` if it cannot be parsed.
    #[must_use]
    pub fn of(pem: &str) -> Option<Self> {
        let chain = parse_certificates(pem, "the certificate").ok()?;
        let (_, parsed) = X509Certificate::from_der(chain.first()?).ok()?;
        Some(Self::of_parsed(&parsed))
    }

    pub(super) fn of_parsed(certificate: &X509Certificate<'_>) -> Self {
        let validity = certificate.validity();
        Self { not_before: validity.not_before.timestamp(), not_after: validity.not_after.timestamp() }
    }

    /// Returns whether the certificate is valid at `now_s`.
    #[must_use]
    pub fn contains(self, now_s: i64) -> bool {
        (self.not_before..=self.not_after).contains(&now_s)
    }

    /// Says why the certificate is not valid at `now_s`, such as "expired at 2026-01-02T03:04:05Z".
    #[must_use]
    pub fn problem(self, now_s: i64) -> Option<String> {
        if now_s < self.not_before {
            return Some(format!("is not valid until {}", rfc3339(self.not_before)));
        }
        (now_s > self.not_after).then(|| format!("expired at {}", rfc3339(self.not_after)))
    }
}

pub(super) fn rfc3339(seconds: i64) -> String {
    let Ok(time) = ASN1Time::from_timestamp(seconds).map(|time| time.to_datetime()) else {
        return format!("Unix time {seconds}");
    };
    let (year, month, day) = (time.year(), u8::from(time.month()), time.day());
    format!("{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}Z", time.hour(), time.minute(), time.second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_violated_bound() {
        let validity = Validity { not_before: 86_400, not_after: 1_800_000_000 };
        assert_eq!(validity.problem(86_399).unwrap(), "is not valid until 1970-01-02T00:00:00Z");
        assert_eq!(validity.problem(1_800_000_001).unwrap(), "expired at 2027-01-15T08:00:00Z");
        for now_s in [86_400, 1_800_000_000] {
            assert!(validity.contains(now_s) && validity.problem(now_s).is_none());
        }
    }
}
