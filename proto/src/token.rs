//! Token formats. Tokens consist of hex digits after a prefix that secret scanners can recognize.
//!
//! A join token is `fl1.<SHA-256 of the CA certificate>.<id>.<secret>`. The joining host verifies the CA against the
//! hash before it sends the ID and secret. A user's bearer token is `flu1.<id>.<secret>`, because its client already
//! knows the CA. The cluster stores only the ID and a hash of the secret, so tokens cannot be recovered from its state.

use sha2::{Digest as _, Sha256};
use std::fmt;
use std::str::FromStr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::token::*;

const PREFIX: &str = "fl1";
const USER_PREFIX: &str = "flu1";
/// Number of hex digits in a token ID.
pub const ID_DIGITS: usize = 10;
/// Number of hex digits in a secret (128 bits).
pub const SECRET_DIGITS: usize = 32;

/// A token that a new agent or server exchanges for a certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the DER certificate of the CA that signs the servers' certificates.
    pub ca_sha256: [u8; 32],
    /// Identifies the token within the cluster. Not secret.
    pub id: String,
    /// The secret.
    pub secret: String,
}

/// The error for a malformed join token. It omits the input, which may be secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid join token: expected fl1.<64 hex digits>.<{ID_DIGITS} hex digits>.<{SECRET_DIGITS} hex digits>, \
         as printed by `fairlead token create`"
)]
pub struct ParseJoinTokenError;

impl JoinToken {
    /// Returns the hash that the cluster stores. The secret has 128 random bits, so it needs no salt or key stretching.
    #[must_use]
    pub fn hash(id: &str, secret: &str) -> [u8; 32] {
        Sha256::digest(format!("fairlead join token {id}.{secret}")).into()
    }

    /// Checks in constant time whether the ID and secret have the given hash.
    #[must_use]
    pub fn matches(id: &str, secret: &str, hash: &[u8]) -> bool {
        constant_time_eq(&Self::hash(id, secret), hash)
    }
}

/// Compares two hashes in constant time.
fn constant_time_eq(computed: &[u8; 32], hash: &[u8]) -> bool {
    computed.len() == hash.len()
        && computed.iter().zip(hash).fold(0, |difference, (left, right)| difference | (left ^ right)) == 0
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}.{}.{}.{}", hex(&self.ca_sha256), self.id, self.secret)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({})", self.id)
    }
}

impl FromStr for JoinToken {
    type Err = ParseJoinTokenError;

    fn from_str(text: &str) -> Result<Self, ParseJoinTokenError> {
        let parts: Vec<&str> = trim(text).split('.').collect();
        let [PREFIX, hash, id, secret] = parts.as_slice() else {
            return Err(ParseJoinTokenError);
        };
        if !is_hex(hash, 64) || !is_hex(id, ID_DIGITS) || !is_hex(secret, SECRET_DIGITS) {
            return Err(ParseJoinTokenError);
        }
        let mut ca_sha256 = [0; 32];
        for (index, byte) in ca_sha256.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&hash[index * 2..index * 2 + 2], 16).map_err(|_| ParseJoinTokenError)?;
        }
        Ok(Self { ca_sha256, id: (*id).to_owned(), secret: (*secret).to_owned() })
    }
}

/// A user's bearer token.
#[derive(Clone, PartialEq, Eq)]
pub struct UserToken {
    /// Identifies the token within the cluster. Not secret.
    pub id: String,
    /// The secret.
    pub secret: String,
}

/// The error for a malformed user token. It omits the input, which may be secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid user token: expected flu1.<{ID_DIGITS} hex digits>.<{SECRET_DIGITS} hex digits>, as printed by \
         `fairlead user token create`"
)]
pub struct ParseUserTokenError;

impl UserToken {
    /// Returns the hash that the cluster stores. It differs from the hash of a [`JoinToken`] with the same ID and
    /// secret.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        Sha256::digest(format!("fairlead user token {}.{}", self.id, self.secret)).into()
    }

    /// Checks in constant time whether this token has the given hash.
    #[must_use]
    pub fn matches(&self, hash: &[u8]) -> bool {
        constant_time_eq(&self.hash(), hash)
    }
}

impl fmt::Display for UserToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{USER_PREFIX}.{}.{}", self.id, self.secret)
    }
}

impl fmt::Debug for UserToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UserToken({})", self.id)
    }
}

impl FromStr for UserToken {
    type Err = ParseUserTokenError;

    fn from_str(text: &str) -> Result<Self, ParseUserTokenError> {
        let parts: Vec<&str> = trim(text).splitn(4, '.').collect();
        let [USER_PREFIX, id, secret] = parts.as_slice() else {
            return Err(ParseUserTokenError);
        };
        if !is_hex(id, ID_DIGITS) || !is_hex(secret, SECRET_DIGITS) {
            return Err(ParseUserTokenError);
        }
        Ok(Self { id: (*id).to_owned(), secret: (*secret).to_owned() })
    }
}

/// Removes surrounding whitespace, and the byte order mark that `--token "$(cat FILE)"` passes on.
fn trim(text: &str) -> &str {
    text.trim_start_matches(crate::text::BOM).trim()
}

/// Returns whether `text` consists of exactly `digits` lowercase hex digits.
#[must_use]
pub fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Encodes `bytes` as lowercase hex.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    use fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_token_round_trips_and_hides_secret() {
        let token = JoinToken { ca_sha256: [0xab; 32], id: "0123456789".into(), secret: "0f".repeat(16) };
        let text = token.to_string();
        assert_eq!(text.parse::<JoinToken>(), Ok(token.clone()));
        assert_eq!(format!("\u{feff} {text}\n").parse::<JoinToken>(), Ok(token.clone()));
        assert!(!format!("{token:?}").contains("0f0f"));
        let hash = JoinToken::hash(&token.id, &token.secret);
        assert!(JoinToken::matches(&token.id, &token.secret, &hash));
        assert!(!JoinToken::matches(&token.id, &"00".repeat(16), &hash));
        assert!(!JoinToken::matches("9876543210", &token.secret, &hash));
        assert!(!JoinToken::matches(&token.id, &token.secret, &[]));
    }

    #[test]
    fn rejects_malformed_join_token_without_echoing_it() {
        let valid = JoinToken { ca_sha256: [1; 32], id: "0123456789".into(), secret: "0f".repeat(16) }.to_string();
        let upper = valid.to_uppercase();
        let longer = format!("{valid}0");
        for malformed in
            ["", "fl1", "fl1...", "secret", &valid[1..], &valid[..valid.len() - 1], &upper, &longer, "fl1.é.é.é"]
        {
            let message = malformed.parse::<JoinToken>().unwrap_err().to_string();
            assert!(malformed.len() < 8 || !message.contains(malformed), "{message}");
        }
    }

    #[test]
    fn user_token_round_trips_and_differs_from_join_token() {
        let token = UserToken { id: "0123456789".into(), secret: "0f".repeat(16) };
        let text = token.to_string();
        assert_eq!(text, "flu1.0123456789.0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f");
        assert_eq!(format!(" {text}\n").parse::<UserToken>(), Ok(token.clone()));
        assert!(!format!("{token:?}").contains("0f0f"));
        let hash = token.hash();
        assert!(token.matches(&hash));
        assert!(!UserToken { id: "0123456780".into(), ..token.clone() }.matches(&hash));
        assert!(!UserToken { secret: "00".repeat(16), ..token.clone() }.matches(&hash));
        assert!(!token.matches(&hash[..31]) && !token.matches(&JoinToken::hash(&token.id, &token.secret)));
        let join = JoinToken { ca_sha256: [1; 32], id: token.id.clone(), secret: token.secret.clone() }.to_string();
        let upper = text.to_uppercase();
        let longer = format!("{text}0");
        for malformed in
            ["", "flu1", "flu1..", "flu1.é.é", &join, &upper, &longer, &text[..20], "flu1.0123456789.0f.0f"]
        {
            let message = malformed.parse::<UserToken>().unwrap_err().to_string();
            assert!(malformed.len() < 8 || !message.contains(malformed), "{message}");
        }
        assert!(text.parse::<JoinToken>().is_err());
    }
}
