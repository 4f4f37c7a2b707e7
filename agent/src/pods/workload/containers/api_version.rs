//! Chooses the version of the Docker API that requests name in their path.
//!
//! No fixed version works everywhere: Docker 20.10 accepts at most 1.41, and Docker 29.0 at least 1.44.

use std::fmt;

/// A version of the Docker API, such as 1.41.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ApiVersion {
    major: u32,
    minor: u32,
}

/// The newest version that the agent is written for, that of Docker 29.0.
///
/// Before raising it, compare moby's `api/docs/CHANGELOG.md` with the fields that the agent reads. It must be at least
/// 1.48, which added `GwPriority`.
const NEWEST_KNOWN: ApiVersion = ApiVersion { major: 1, minor: 52 };

impl ApiVersion {
    /// Parses the value of an `Api-Version` header.
    pub fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self { major: major.parse().ok()?, minor: minor.parse().ok()? })
    }

    /// Returns the versions to try, best first. `announced` is the engine's newest version, if it is known.
    pub fn candidates(announced: Option<Self>) -> Vec<Self> {
        match announced {
            Some(announced) if announced <= NEWEST_KNOWN => vec![announced],
            // The engine may have dropped every version that the agent knows. The fields that the agent reads rarely
            // change, so the engine's own version is better than no containers.
            Some(announced) => vec![NEWEST_KNOWN, announced],
            // Docker's client assumes 1.24 here, which Docker 29 refuses.
            None => vec![NEWEST_KNOWN],
        }
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.major, self.minor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compares_versions_as_numbers_and_ignores_malformed_ones() {
        let candidates = |header: &str| {
            let versions = ApiVersion::candidates(ApiVersion::parse(header));
            versions.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(candidates("1.9"), ["1.9"]);
        assert_eq!(candidates("1.100"), ["1.52", "1.100"]);
        assert_eq!(candidates("2.0"), ["1.52", "2.0"]);
        for malformed in ["", "1", "1.", "v1.41", "1.41/../x", "1.99999999999"] {
            assert_eq!(candidates(malformed), ["1.52"], "{malformed}");
        }
    }
}
