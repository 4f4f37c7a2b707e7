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
pub mod manifests;
pub mod members;
pub mod modify;
pub mod network;
pub mod patch;
pub mod prune;
pub mod repair;
pub mod snapshot;
pub mod sort;
pub mod status;
pub mod token;
pub mod trace;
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

/// Part of the warning that servers send for every new Deployment, StatefulSet and DaemonSet.
const NO_CONTAINERS_WARNING: &str = "starts no containers";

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

/// Prints each warning to standard error. The one that Fairlead starts no containers appears once per kind.
pub fn print_warnings(warnings: &[String]) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut printed = PRINTED.locked();
    for warning in warnings {
        if !warning.contains(NO_CONTAINERS_WARNING) || printed.insert(warning.clone()) {
            eprintln!("Warning: {warning}");
        }
    }
}
