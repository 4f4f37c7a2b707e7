//! The [`Kernel`] trait, which executes planned operations, and its implementations: Linux, dry-run, and in-memory
//! models for tests.
//!
//! Invariant: a rejected transaction changes nothing. A batch can span several transactions, so after a failed batch
//! the kernel must be read again.
//!
//! May use `runtime` and `packet`.

pub mod capabilities;
pub(crate) mod catalog;
pub mod dry_run;
pub mod ipvs_model;
pub(crate) mod keeper;
pub mod linux;
pub(crate) mod mode;
pub mod model;
pub mod network;
pub(crate) mod prefix_history;
pub(crate) mod snapshot;
pub(crate) mod time_budget;

use crate::plan::{Desired, DiffStyle, Plane};
use std::time::Duration;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::kernel::*;

/// Callback for [`Kernel::watch`], called about once a second and after changes.
///
/// The argument is `true` if another process changed Fairlead's rules. Returning `false` stops the watch.
pub type WatchCallback = Box<dyn FnMut(bool) -> bool + Send>;

/// A packet filter that can be read and changed. Calls block, and may run concurrently on different threads.
pub trait Kernel<P: Plane>: Send + Sync {
    /// Returns the name of the mode, as shown to users.
    fn mode(&self) -> &'static str;

    /// Reads Fairlead's kernel state, including the jumps to it from chains that Fairlead does not own.
    ///
    /// # Errors
    /// Returns [`KernelError`] if the state cannot be read.
    fn observe(&self) -> Result<P::Observed, KernelError>;

    /// Like [`Self::observe`], for periodic drift checks: state that is expensive to read may come from a recent cache.
    ///
    /// # Errors
    /// Returns [`KernelError`] if the state cannot be read.
    fn audit(&self) -> Result<P::Observed, KernelError> {
        self.observe()
    }

    /// Returns the operations that would repair the drift in `observed`, which was read while changes were executed.
    ///
    /// If the kernel can skip entries in such a read, this first looks up those that seem to be missing, and adds the
    /// ones that exist to `observed`.
    fn find_drift(&self, observed: &mut P::Observed, desired: &Desired<P>) -> Vec<P::Op> {
        P::diff(observed, desired, DiffStyle::Edit)
    }

    /// Executes a batch of operations.
    ///
    /// Stale conntrack entries are deleted in the background, because scanning a large table is slow. A failure to
    /// delete them is only logged.
    ///
    /// # Errors
    /// Returns [`KernelError`] if an operation fails. The batch may be partly applied, so call [`Self::observe`] next.
    fn execute(&self, ops: &[P::Op]) -> Result<(), KernelError>;

    /// Starts a thread that reports changes by other processes to `callback`, until the callback returns `false`.
    ///
    /// Returns `Ok(false)` if this implementation has no change notifications.
    ///
    /// # Errors
    /// Returns [`KernelError`] if subscribing to notifications fails.
    fn watch(&self, callback: WatchCallback) -> Result<bool, KernelError> {
        drop(callback);
        Ok(false)
    }

    /// Returns one message for each host setting that differs from what this mode requires.
    ///
    /// # Errors
    /// Returns [`KernelError`] if the settings cannot be read.
    fn settings(&self) -> Result<Vec<String>, KernelError> {
        Ok(Vec::new())
    }

    /// Returns the interval between drift checks. The caller lengthens it if checks are slow.
    fn audit_every(&self) -> Duration {
        DRIFT_CHECK_INTERVAL
    }
}

/// An error from reading or changing the kernel's state.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// A required program is not installed.
    #[error("{program} is not installed: install the package {package} (Debian: apt-get install {package})")]
    Missing {
        /// Name of the program.
        program: String,
        /// The Debian package that provides the program.
        package: &'static str,
    },
    /// A netlink request failed.
    #[error("netlink error ({what}): {source}")]
    Netlink {
        /// The operation or object that the request was for.
        what: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A program could not be run.
    #[error("failed to run {program}: {source}")]
    Run {
        /// Name of the program.
        program: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A program exited with an error.
    #[error("{program}: {message}")]
    Failed {
        /// Name of the program.
        program: String,
        /// The program's error output, and the input line that it refers to.
        message: String,
    },
    /// A table that contains Fairlead's rules also has native nftables rules, so iptables cannot list it.
    #[error(
        "iptables cannot list table {table} because it has rules that only nft can read: move those rules to \
             a separate table, or run the agent with --mode nftables"
    )]
    Unreadable {
        /// Name of the table.
        table: String,
    },
    /// The network namespace cannot be entered.
    #[error("failed to enter the network namespace {path}: {source}")]
    Namespace {
        /// Path of the namespace file.
        path: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The host lacks the named kernel feature or permission.
    #[error("this host lacks {0}")]
    Lacks(&'static str),
    /// An operation was rejected, by an in-memory model or because it conflicts with an object that Fairlead does not
    /// own.
    #[error("{0}")]
    Refused(String),
}

/// Default interval between drift checks. A [`Kernel`] can override it.
pub const DRIFT_CHECK_INTERVAL: Duration = Duration::from_secs(30);
