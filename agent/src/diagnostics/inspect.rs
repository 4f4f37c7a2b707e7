//! Inspects the kernel independently of the data plane: renders its rules, diffs them against the desired rules and
//! traces packets through both.

use crate::kernel::KernelError;
use crate::kernel::keeper::Inventory;
use crate::kernel::linux::in_namespace;
use crate::plan::trace::{Packet, PacketTrace};
use crate::plan::{DiffStyle, NodeFacts, Plane};
use crate::services::reconcile::consistent_read::{KernelReader, ReadError};
use fairlead_proto::v1::DataplaneDiff;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Maximum number of differences named in one response.
const MAX_NAMES: usize = 1_000;
/// Above this many packets, the desired rules are traced separately only if the kernel differs from them.
const TRACE_SHORTCUT_THRESHOLD: usize = 100;

/// The traces of one packet through the desired rules and through the kernel's rules.
pub struct PacketTraces {
    /// The trace through the desired rules.
    pub intent: PacketTrace,
    /// The trace through the rules read from the kernel.
    pub kernel: PacketTrace,
}

/// Read-only access to a kernel's rules. All methods block.
pub trait Inspect: Send + Sync {
    /// Renders the kernel's rules as text.
    ///
    /// # Errors
    /// Returns [`KernelError`] if the kernel cannot be read.
    fn rules(&self) -> Result<String, KernelError>;

    /// Returns the differences between the kernel and the desired rules.
    ///
    /// # Errors
    /// Returns [`ReadError`] if no consistent read was possible.
    fn diff(&self) -> Result<DataplaneDiff, ReadError>;

    /// Traces `packets`. Returns the revision of the desired rules and one result per packet.
    ///
    /// # Errors
    /// Returns [`ReadError`] if no consistent read was possible.
    fn trace(&self, packets: &[Packet]) -> Result<(u64, Vec<PacketTraces>), ReadError>;
}

/// Implements [`Inspect`] for the data plane `P`.
pub struct Inspector<P: Plane> {
    /// Reads the kernel together with the desired rules.
    pub reader: KernelReader<P>,
    /// The node's facts, for rendering rules.
    pub facts: NodeFacts,
}

impl<P: Plane> Inspect for Inspector<P> {
    fn rules(&self) -> Result<String, KernelError> {
        Ok(P::render(&self.reader.kernel.observe()?, &self.facts))
    }

    fn diff(&self) -> Result<DataplaneDiff, ReadError> {
        let read_differences = || -> Result<(Vec<String>, u64), ReadError> {
            let (observed, snapshot) = self.reader.read()?;
            let ops = P::diff(&observed, &snapshot.desired, DiffStyle::Edit);
            Ok((ops.iter().filter(|op| P::is_repair(op)).map(ToString::to_string).collect(), snapshot.revision))
        };
        let (mut drifted, mut revision) = read_differences()?;
        if !drifted.is_empty() {
            // Report only what two reads agree on. The kernel does not flag every dump that skipped an entry, for
            // example while it resizes a hash table.
            let first: BTreeSet<String> = drifted.into_iter().collect();
            (drifted, revision) = read_differences()?;
            drifted.retain(|name| first.contains(name));
        }
        Ok(DataplaneDiff {
            count: drifted.len() as u64,
            names: drifted.into_iter().take(MAX_NAMES).collect(),
            revision,
            settings: self.reader.kernel.settings()?,
        })
    }

    fn trace(&self, packets: &[Packet]) -> Result<(u64, Vec<PacketTraces>), ReadError> {
        let (observed, snapshot) = self.reader.read()?;
        let facts = &snapshot.desired.facts;
        let kernel_traces = P::trace(&observed, facts, packets);
        let has_drift = || P::diff(&observed, &snapshot.desired, DiffStyle::Edit).iter().any(P::is_repair);
        if packets.len() > TRACE_SHORTCUT_THRESHOLD && !has_drift() {
            let same = |kernel: PacketTrace| PacketTraces { intent: kernel.clone(), kernel };
            return Ok((snapshot.revision, kernel_traces.into_iter().map(same).collect()));
        }
        let mut desired_rules = P::Observed::default();
        let ops = P::diff(&desired_rules, &snapshot.desired, DiffStyle::Edit);
        P::replay(&mut desired_rules, &ops);
        let desired_traces = P::trace(&desired_rules, facts, packets);
        let traces =
            desired_traces.into_iter().zip(kernel_traces).map(|(intent, kernel)| PacketTraces { intent, kernel });
        Ok((snapshot.revision, traces.collect()))
    }
}

/// Adds the tables and chains of the agent's other features to the diff of a data plane.
pub(crate) struct WithInventory<I> {
    pub data_plane: I,
    pub inventory: Inventory,
    /// Network namespace of the rules, or `None` for the process's own.
    pub namespace: Option<PathBuf>,
}

impl<I: Inspect> WithInventory<I> {
    fn inventory_differences(&self) -> Result<Vec<String>, KernelError> {
        let read = || in_namespace(self.namespace.as_deref(), || self.inventory.differences());
        let first = read()?;
        if first.is_empty() {
            return Ok(first);
        }
        // iptables chains are listed one by one, so a reading can be torn by another process's change.
        let mut confirmed = read()?;
        confirmed.retain(|difference| first.contains(difference));
        Ok(confirmed)
    }
}

impl<I: Inspect> Inspect for WithInventory<I> {
    fn rules(&self) -> Result<String, KernelError> {
        self.data_plane.rules()
    }

    fn diff(&self) -> Result<DataplaneDiff, ReadError> {
        let mut diff = self.data_plane.diff()?;
        let differences = self.inventory_differences()?;
        diff.count += differences.len() as u64;
        diff.names.extend(differences);
        diff.names.truncate(MAX_NAMES);
        Ok(diff)
    }

    fn trace(&self, packets: &[Packet]) -> Result<(u64, Vec<PacketTraces>), ReadError> {
        self.data_plane.trace(packets)
    }
}
