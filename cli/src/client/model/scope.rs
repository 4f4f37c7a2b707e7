//! What the caller may see. A user without a cluster-wide role cannot list namespaces, so pages name them.

use std::collections::{BTreeMap, VecDeque};

/// Maximum number of namespaces that are watched one by one, besides that of the flag or the context.
const MAX_REQUESTED: usize = 16;

/// The caller's permissions, as the servers reported them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// The caller may read members and nodes.
    pub cluster: bool,
    /// All namespaces are watched, and `namespaces` is empty.
    pub all_namespaces: bool,
    /// Each namespace that was asked for, with the servers' reason if it is forbidden.
    pub namespaces: BTreeMap<String, Result<(), String>>,
}

impl Permissions {
    /// Returns the namespaces to watch. An empty name means all.
    pub fn watched(&self) -> Vec<&str> {
        let allowed = self.namespaces.iter().filter(|(_, result)| result.is_ok()).map(|(name, _)| name.as_str());
        allowed.chain(self.all_namespaces.then_some("")).collect()
    }

    /// Returns true if it is known whether the caller may read `namespace`.
    pub fn covers(&self, namespace: &str) -> bool {
        self.all_namespaces || self.namespaces.contains_key(namespace)
    }

    /// Returns the servers' reason if the caller may not read `namespace`.
    pub fn denial(&self, namespace: &str) -> Option<&str> {
        self.namespaces.get(namespace)?.as_ref().err().map(String::as_str)
    }
}

/// The namespaces that pages have asked for, and the permissions under which the model was loaded.
#[derive(Default)]
pub struct Scope {
    /// `None` until a server has confirmed them, which needs a quorum.
    pub permissions: Option<Permissions>,
    /// Oldest first.
    pub requested: VecDeque<String>,
}

impl Scope {
    /// Asks for a namespace. Returns true if it is new.
    pub fn request(&mut self, namespace: &str) -> bool {
        let is_watched = self.permissions.as_ref().is_some_and(|permissions| permissions.all_namespaces);
        if is_watched || self.requested.iter().any(|name| name == namespace) {
            return false;
        }
        if self.requested.len() == MAX_REQUESTED {
            self.requested.pop_front();
        }
        self.requested.push_back(namespace.to_owned());
        true
    }
}
