//! The client commands. Each module holds one command, or a few related ones, with its flags, requests and output.

pub mod about;
pub mod access;
pub mod apply;
pub mod check;
pub mod connectivity;
pub mod contexts;
pub mod create;
pub mod dataplane;
pub mod debug;
pub mod delete;
pub mod describe;
pub mod diff;
pub mod drain;
pub mod edit;
pub mod events;
pub mod expose;
pub mod get;
pub mod history;
pub mod kubeconfig;
pub mod label;
pub mod logs;
pub mod manifests;
pub mod members;
pub mod modify;
pub mod move_address;
pub mod network;
pub mod notify;
pub mod patch;
pub mod policy;
pub mod prune;
pub mod repair;
pub mod restart;
pub mod snapshot;
pub mod sort;
pub mod status;
pub mod token;
pub mod top;
pub mod trace;
mod users;
pub mod wait;
pub mod watch;
pub mod why;
mod write_order;

use crate::client::failure::Failure;
use crate::client::output::{DisplayObject, Format, print};
use clap::ValueEnum;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::FieldValidation;
use std::collections::BTreeSet;
use std::sync::Mutex;

/// Values of `--dry-run`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum DryRun {
    /// Make the change
    #[default]
    None,
    /// Validate on a server, including address allocation, without saving
    Server,
    /// Print the result without sending the write to a server
    Client,
}

impl DryRun {
    /// Returns the suffix that kubectl appends to a result message in this mode.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Server => " (server dry run)",
            Self::Client => " (dry run)",
        }
    }
}

/// Values of `--validate`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Validate {
    /// Reject unknown fields
    #[default]
    #[value(alias = "true")]
    Strict,
    /// Drop unknown fields with a warning
    Warn,
    /// Drop unknown fields silently
    #[value(alias = "false")]
    Ignore,
}

impl Validate {
    /// Converts to the protobuf [`FieldValidation`] value.
    pub fn to_wire(self) -> i32 {
        let validation = match self {
            Self::Strict => FieldValidation::Strict,
            Self::Warn => FieldValidation::Warn,
            Self::Ignore => FieldValidation::Ignore,
        };
        validation as i32
    }
}

/// Values of `--subresource`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Subresource {
    /// The object's status
    Status,
}

/// Prints the result of a write: kubectl's `kind/name action` line by default, or the object itself in the format
/// chosen with `-o`.
///
/// # Errors
/// Fails if the object cannot be rendered or standard output cannot be written.
pub fn print_result(object: DisplayObject, action: &str, format: &Format) -> Result<(), Failure> {
    match format {
        Format::Table { .. } => print(&format!("{} {action}\n", object.path())),
        format => format.print(&format.render(&[object], true)?),
    }
}

/// Prints each warning to standard error.
pub fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        eprintln!("Warning: {warning}");
    }
}

/// Like [`print_warnings`], for a write that may create an object. The response's `kind_warning` appears only once.
pub fn print_write_warnings(warnings: &[String], kind_warning: &str) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut printed = PRINTED.locked();
    for warning in warnings {
        if !is_about_kind(warning, kind_warning) || printed.insert(warning.clone()) {
            eprintln!("Warning: {warning}");
        }
    }
}

/// Returns whether `warning` is the same for every new object of a kind.
fn is_about_kind(warning: &str, kind_warning: &str) -> bool {
    if kind_warning.is_empty() {
        return old_server_warns_about_kind(warning);
    }
    warning == kind_warning
}

/// Servers up to 0.3.0 do not mark their warning for each new Deployment, StatefulSet and DaemonSet.
fn old_server_warns_about_kind(warning: &str) -> bool {
    warning.contains("starts no containers")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_about_a_kind_is_marked_or_else_has_the_released_words() {
        let released = "Fairlead starts no containers; a Deployment only counts the registered pods";
        assert!(is_about_kind("other words", "other words"));
        assert!(!is_about_kind(released, "other words"));
        assert!(is_about_kind(released, ""));
        assert!(!is_about_kind("other words", ""));
    }
}
