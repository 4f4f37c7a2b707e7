//! Refuses empty arguments that would widen what a command acts on. They usually come from unset shell variables.
//!
//! Commands that only read, or that name their objects, treat an empty namespace or selector as absent, like kubectl.

use crate::client::failure::Failure;
use crate::options::GlobalOptions;

/// Fails if `flag` was given a value without content. Parsers skip separators, so those count as empty too.
pub fn reject_empty(flag: &str, value: Option<&str>) -> Result<(), Failure> {
    let is_empty = |text: &str| text.chars().all(|letter| letter.is_whitespace() || matches!(letter, ',' | '='));
    match value.is_some_and(is_empty) {
        true => Err(Failure::local(format!("{flag} may not be empty: that would select more than intended"))),
        false => Ok(()),
    }
}

/// The flags with which a changing command selects objects that it does not name.
pub struct BulkSelection<'a> {
    /// The value of `--selector`.
    pub labels: Option<&'a str>,
    /// The value of `--field-selector`.
    pub fields: Option<&'a str>,
    /// Whether `--all` was given.
    pub all: bool,
    /// Whether `--all-namespaces` was given.
    pub all_namespaces: bool,
}

impl BulkSelection<'_> {
    /// Fails if the namespace or a selector is empty, unless another flag asks for everything anyway.
    pub fn validate(&self, global: &GlobalOptions) -> Result<(), Failure> {
        reject_empty("--namespace", global.namespace.as_deref().filter(|_| !self.all_namespaces))?;
        reject_empty("--selector", self.labels.filter(|_| !self.all))?;
        reject_empty("--field-selector", self.fields.filter(|_| !self.all))
    }
}
