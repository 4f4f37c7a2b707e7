//! The identity of a caller, derived from its client certificate or bearer token. Performs no IO.

use rustls::pki_types::CertificateDer;
use std::fmt;
use x509_parser::prelude::{FromDer as _, X509Certificate};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::pki::identity::*;

/// Prefix of the common name in node certificates, as in Kubernetes.
pub const NODE_PREFIX: &str = "system:node:";
/// Prefix of the common name in member certificates.
pub const MEMBER_PREFIX: &str = "system:member:";
/// The group of all nodes.
pub const NODES_GROUP: &str = "system:nodes";
/// The group of all members.
pub const MEMBERS_GROUP: &str = "system:members";
/// The built-in group whose users have full access.
pub const ADMINS_GROUP: &str = "fairlead:admins";
/// The user of every server's `admin.yaml`.
pub(crate) const ADMIN_USER: &str = "admin";
/// Prefixes that user-chosen user and group names must not have.
pub const RESERVED_PREFIXES: [&str; 2] = ["system:", "fairlead:"];

/// The identity of a caller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Identity {
    /// The caller presented no credentials.
    #[default]
    Anonymous,
    /// The server runs without TLS, so every caller has full access.
    Unsecured,
    /// A server of the cluster.
    Member(String),
    /// A node's agent.
    Node(String),
    /// A person or program.
    User {
        /// The user name.
        name: String,
        /// The user's groups.
        groups: Vec<String>,
        /// How the user authenticated.
        proof: AuthMethod,
    },
}

/// How a user authenticated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum AuthMethod {
    /// With a client certificate.
    #[default]
    Certificate,
    /// With the bearer token that has this ID.
    Token(String),
    /// By impersonation. Holds the identity of the administrator who is impersonating the user.
    Word(String),
}

impl Identity {
    /// Returns the identity in a verified certificate.
    ///
    /// The common name is the name, and the organizations, split at commas, are the groups. A certificate that cannot
    /// be parsed is anonymous.
    #[must_use]
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Self {
        let Ok((_, parsed)) = X509Certificate::from_der(certificate) else {
            return Self::Anonymous;
        };
        let subject = parsed.subject();
        let name = subject.iter_common_name().next().and_then(|name| name.as_str().ok()).unwrap_or_default();
        let organisations = subject.iter_organization().filter_map(|group| group.as_str().ok());
        let groups: Vec<String> = organisations.flat_map(|text| text.split(',')).map(str::to_owned).collect();
        let is_in_group = |group: &str| groups.iter().any(|candidate| candidate == group);
        match (name.strip_prefix(NODE_PREFIX), name.strip_prefix(MEMBER_PREFIX)) {
            (Some(node), _) if is_in_group(NODES_GROUP) => Self::Node(node.to_owned()),
            (_, Some(member)) if is_in_group(MEMBERS_GROUP) => Self::Member(member.to_owned()),
            (None, None) if !name.is_empty() => Self::user(name, groups),
            _ => Self::Anonymous,
        }
    }

    /// Creates a user that authenticated with a certificate.
    #[must_use]
    pub fn user(name: &str, groups: Vec<String>) -> Self {
        Self::User { name: name.to_owned(), groups, proof: AuthMethod::Certificate }
    }

    /// Returns the ID of the caller's bearer token, if it used one.
    #[must_use]
    pub fn token(&self) -> Option<&str> {
        match self {
            Self::User { proof: AuthMethod::Token(id), .. } => Some(id),
            _ => None,
        }
    }

    /// Describes the authentication method: `certificate`, `token ID`, `word of ADMIN` for impersonation, or `none`.
    /// The audit log records these values.
    #[must_use]
    pub fn authentication(&self) -> String {
        match self {
            Self::Anonymous | Self::Unsecured => "none".to_owned(),
            Self::User { proof: AuthMethod::Token(id), .. } => format!("token {id}"),
            Self::User { proof: AuthMethod::Word(impersonator), .. } => format!("word of {impersonator}"),
            Self::Member(_) | Self::Node(_) | Self::User { .. } => "certificate".to_owned(),
        }
    }

    /// Returns this identity with the authentication method normalized, so that a user compares equal however it
    /// authenticated.
    #[must_use]
    pub fn principal(&self) -> Self {
        match self {
            Self::User { name, groups, .. } => Self::user(name, groups.clone()),
            other => other.clone(),
        }
    }

    /// Returns the Kubernetes user name, which for a user has no `user:` prefix.
    #[must_use]
    pub fn username(&self) -> String {
        match self {
            Self::User { name, .. } => name.clone(),
            other => other.to_string(),
        }
    }

    /// Returns the user's groups. Other identities have none.
    #[must_use]
    pub fn groups(&self) -> &[String] {
        match self {
            Self::User { groups, .. } => groups,
            _ => &[],
        }
    }
}

/// Returns the issuer name of `certificate`, or an empty string if it cannot be parsed.
#[must_use]
pub fn issuer(certificate: &CertificateDer<'_>) -> String {
    X509Certificate::from_der(certificate).map(|(_, parsed)| parsed.issuer().to_string()).unwrap_or_default()
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.write_str("anonymous"),
            Self::Unsecured => f.write_str("unsecured"),
            Self::Member(name) => write!(f, "member:{name}"),
            Self::Node(name) => write!(f, "node:{name}"),
            Self::User { name, .. } => write!(f, "user:{name}"),
        }
    }
}

/// Returns why a user or group name is invalid, or `None` if it is valid. Names are restricted because they appear in
/// storage keys and certificates.
#[must_use]
pub fn name_error(name: &str) -> Option<&'static str> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@+".contains(&byte);
    match name {
        _ if name.is_empty() || name.len() > 64 => Some("must have 1 to 64 characters"),
        _ if !name.bytes().all(allowed) => Some("may contain only letters, digits and - _ . @ +"),
        _ => None,
    }
}
