//! The pages of the web UI. The model keeps some facts only for those that are open.

/// A page, without its filters.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Page {
    /// `/`
    #[default]
    Overview,
    /// `/services`
    Services,
    /// `/services/NAMESPACE/NAME`
    Service(String, String),
    /// `/nodes`
    Nodes,
    /// `/nodes/NAME`
    Node(String),
}

impl Page {
    /// Returns the page of a Service.
    pub fn service(namespace: &str, name: &str) -> Self {
        Self::Service(namespace.to_owned(), name.to_owned())
    }
}
