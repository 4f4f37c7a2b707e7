//! The iptables backend, which runs `iptables-save` and `iptables-restore --noflush` and their IPv6 counterparts.
//!
//! It uses the host's default variant, nft or legacy, unless a [`Flavor`] is given.

use crate::kernel::linux::conntrack::ConntrackCleaner;
use crate::kernel::linux::namespace::in_namespace;
use crate::kernel::linux::save::save;
use crate::kernel::linux::{iptables_batches, program, socket_buffers, starved};
use crate::kernel::{Kernel, KernelError};
use crate::plan::Family;
use crate::plan::iptables::rule::Target;
use crate::plan::iptables::{ChainNames, FamilyTable, IptablesPlane, Observed, Op, Table, parse, restore};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Interval between drift checks while they are fast, so that changes by other programs are found within two seconds.
/// With 1,000 Services this costs about 6% of a core.
const AUDIT_INTERVAL: Duration = Duration::from_millis(1_500);
/// How long a change may wait for a program that reads the rules. Those include the rules of every Service.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// The most that one of our rules takes in a transaction of iptables-nft. Its comment alone always takes 256 bytes.
const MAX_RULE_BYTES: usize = 1_280;

/// The variant of iptables to run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Flavor {
    /// The variant that the host's `iptables` command runs.
    #[default]
    Host,
    /// `iptables-nft`.
    Nft,
    /// `iptables-legacy`.
    Legacy,
}

/// The iptables [`Kernel`] of the host or of a network namespace.
#[derive(Debug)]
pub struct Iptables {
    names: ChainNames,
    namespace: Option<PathBuf>,
    flavor: Flavor,
    /// Set once a failure to read the IPv6 tables (no ip6tables, or no IPv6) has been logged.
    logged_v6_error: AtomicBool,
    conntrack: ConntrackCleaner,
}

impl Iptables {
    /// Creates a backend for the process's network namespace that uses the host's default iptables.
    #[must_use]
    pub fn new(names: ChainNames) -> Self {
        Self {
            names,
            namespace: None,
            flavor: Flavor::Host,
            logged_v6_error: AtomicBool::new(false),
            conntrack: ConntrackCleaner::default(),
        }
    }

    /// Returns a backend for the non-default iptables variant, if that variant contains Fairlead's chains.
    ///
    /// The nft and legacy variants have independent tables, so rules are left behind when the host switches its
    /// default.
    #[must_use]
    pub fn find_other_flavor(names: &ChainNames, namespace: Option<PathBuf>) -> Option<Self> {
        let version = program::run(None, "iptables", &["--version"], "").ok()?;
        let flavor = if version.contains("legacy") { Flavor::Nft } else { Flavor::Legacy };
        if flavor == Flavor::Legacy && !is_legacy_in_use(namespace.as_deref()) {
            return None;
        }
        let kernel = Self::new(names.clone()).in_namespace(namespace).flavor(flavor);
        let chain = format!(":{} ", names.marker());
        let has_our_chains = Family::ALL.into_iter().any(|family| {
            let (namespace_path, program) = (kernel.namespace.as_deref(), kernel.program(family, "save"));
            program::run(namespace_path, &program, &["-t", Table::Nat.name()], "")
                .is_ok_and(|text| text.contains(&chain))
        });
        has_our_chains.then_some(kernel)
    }

    /// Selects the network namespace by the path of its file; `None` selects the process's own.
    #[must_use]
    pub fn in_namespace(mut self, path: Option<PathBuf>) -> Self {
        self.namespace = path;
        self
    }

    /// Selects the iptables variant.
    #[must_use]
    pub fn flavor(mut self, flavor: Flavor) -> Self {
        self.flavor = flavor;
        self
    }

    fn program(&self, family: Family, verb: &str) -> String {
        let base = match family {
            Family::V4 => "iptables",
            Family::V6 => "ip6tables",
        };
        match self.flavor {
            Flavor::Host => format!("{base}-{verb}"),
            Flavor::Nft => format!("{base}-nft-{verb}"),
            Flavor::Legacy => format!("{base}-legacy-{verb}"),
        }
    }

    /// Executes the operations of one family, with one run of `iptables-restore`.
    fn restore(&self, ops: &[Op], family: Family) -> Result<(), KernelError> {
        let input = restore::render(ops, family);
        if input.is_empty() {
            return Ok(());
        }
        let program = self.program(family, "restore");
        program::run(self.namespace.as_deref(), &program, &["--noflush", "-w", "5"], &input).map(drop)
    }

    fn observe_space(&self, observed: &mut Observed, space: FamilyTable) -> Result<(), KernelError> {
        let table = space.table.name();
        let marker_chain = match space.table {
            Table::Nat => self.names.marker(),
            Table::Filter => self.names.forward(),
        };
        let program = |verb: &str| self.program(space.family, verb);
        let text = save(self.namespace.as_deref(), program, &["-t", table], &[(table, marker_chain)])?;
        parse::parse_save(observed, space, &text, &self.names);
        Ok(())
    }
}

/// Returns whether iptables-legacy is in use, without running it: listing a legacy table creates that table, and every
/// packet traverses it from then on.
pub(crate) fn is_legacy_in_use(namespace: Option<&Path>) -> bool {
    let names = in_namespace(namespace, || std::fs::read_to_string("/proc/thread-self/net/ip_tables_names"));
    match names {
        Ok(Ok(names)) => !names.trim().is_empty(),
        // Only root can read the table names, so check for the module. A kernel without module support has the tables
        // anyway.
        _ => {
            std::fs::read_to_string("/proc/modules").is_ok_and(|text| text.contains("iptable_nat"))
                || !Path::new("/proc/modules").exists()
        }
    }
}

impl Kernel<IptablesPlane> for Iptables {
    fn mode(&self) -> &'static str {
        "iptables"
    }

    fn audit_every(&self) -> Duration {
        AUDIT_INTERVAL
    }

    fn observe(&self) -> Result<Observed, KernelError> {
        let mut observed = Observed::default();
        for space in FamilyTable::ALL {
            match self.observe_space(&mut observed, space) {
                Ok(()) => {}
                Err(error @ KernelError::Unreadable { .. }) => return Err(error),
                Err(KernelError::Run { program, source }) if source.kind() == std::io::ErrorKind::TimedOut => {
                    return Err(KernelError::Run { program, source });
                }
                // A host without IPv6 has no IPv6 rules. If it needs them, writing them fails later.
                Err(error) if space.family == Family::V6 => {
                    if !self.logged_v6_error.swap(true, Ordering::Relaxed) {
                        tracing::info!(%error, "failed to read the IPv6 tables; IPv6 Services cannot be programmed on this node");
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(observed)
    }

    fn execute(&self, ops: &[Op]) -> Result<(), KernelError> {
        self.conntrack.protect_endpoints(ops.iter().flat_map(served_endpoints));
        if ops.iter().any(|op| !matches!(op, Op::Forget(_))) {
            starved::wait_before_change(MAX_PAUSE);
        }
        // iptables-nft sends a transaction as one message, which must fit its socket's buffer.
        let rule_limit = socket_buffers::unforced_send_buffer().map(|bytes| bytes / MAX_RULE_BYTES);
        let batches = rule_limit.map(|limit| iptables_batches::split(ops, limit));
        let mut result = Ok(());
        for family in Family::ALL {
            let restored = match &batches {
                Some(batches) => batches.iter().try_for_each(|batch| self.restore(batch, family)),
                None => self.restore(ops, family),
            };
            result = result.and(restored);
        }
        // Delete stale flows even after a failure: if a table was updated, the next diff will not report its flows
        // again. For a table that was not, it will.
        let flows: Vec<_> =
            ops.iter().filter_map(|op| if let Op::Forget(flows) = op { Some(flows.clone()) } else { None }).collect();
        self.conntrack.schedule_deletion(self.namespace.as_deref(), flows);
        result
    }
}

/// Returns the endpoints that may receive new flows once `op` is applied: the DNAT targets in the chain that it writes.
fn served_endpoints(op: &Op) -> impl Iterator<Item = SocketAddr> {
    let rules = if let Op::Set { rules, .. } = op { rules.as_slice() } else { &[] };
    rules.iter().filter_map(|rule| if let Target::Dnat(endpoint) = rule.target { Some(endpoint) } else { None })
}
