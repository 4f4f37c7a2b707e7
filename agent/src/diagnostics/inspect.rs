//! Inspects the kernel independently of the data plane: renders its rules, diffs them against the desired rules and
//! traces packets through both.

use crate::kernel::KernelError;
use crate::plan::trace::{Packet, Traced};
use crate::plan::{NodeFacts, Plane, Style};
use crate::reconcile::consistent_read::{Reader, Unread};
use fairlead_proto::v1::DataplaneDiff;
use std::collections::BTreeSet;

/// Maximum number of differences named in one response.
const NAMES: usize = 1_000;
/// Above this many packets, the desired rules are traced separately only if the kernel differs from them.
const MANY: usize = 100;

/// The traces of one packet through the desired rules and through the kernel's rules.
pub struct Ways {
    /// The trace through the desired rules.
    pub intent: Traced,
    /// The trace through the rules read from the kernel.
    pub kernel: Traced,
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
    /// Returns [`Unread`] if no consistent read was possible.
    fn diff(&self) -> Result<DataplaneDiff, Unread>;

    /// Traces `packets`. Returns the revision of the desired rules and one result per packet.
    ///
    /// # Errors
    /// Returns [`Unread`] if no consistent read was possible.
    fn trace(&self, packets: &[Packet]) -> Result<(u64, Vec<Ways>), Unread>;
}

/// Implements [`Inspect`] for the data plane `P`.
pub struct Inspector<P: Plane> {
    /// Reads the kernel together with the desired rules.
    pub reader: Reader<P>,
    /// The node's facts, for rendering rules.
    pub facts: NodeFacts,
}

impl<P: Plane> Inspect for Inspector<P> {
    fn rules(&self) -> Result<String, KernelError> {
        Ok(P::render(&self.reader.kernel.observe()?, &self.facts))
    }

    fn diff(&self) -> Result<DataplaneDiff, Unread> {
        let differences = || -> Result<(Vec<String>, u64), Unread> {
            let (observed, should) = self.reader.read()?;
            let ops = P::diff(&observed, &should.desired, Style::Edit);
            Ok((ops.iter().filter(|op| P::is_repair(op)).map(ToString::to_string).collect(), should.revision))
        };
        let (mut wrong, mut revision) = differences()?;
        if !wrong.is_empty() {
            // Report only what two reads agree on. The kernel does not flag every dump that skipped an entry, for
            // example while it resizes a hash table.
            let first: BTreeSet<String> = wrong.into_iter().collect();
            (wrong, revision) = differences()?;
            wrong.retain(|name| first.contains(name));
        }
        Ok(DataplaneDiff {
            count: wrong.len() as u64,
            names: wrong.into_iter().take(NAMES).collect(),
            revision,
            settings: self.reader.kernel.settings()?,
        })
    }

    fn trace(&self, packets: &[Packet]) -> Result<(u64, Vec<Ways>), Unread> {
        let (observed, should) = self.reader.read()?;
        let facts = &should.desired.facts;
        let kernels = P::trace(&observed, facts, packets);
        let differs = || P::diff(&observed, &should.desired, Style::Edit).iter().any(P::is_repair);
        if packets.len() > MANY && !differs() {
            let same = |kernel: Traced| Ways { intent: kernel.clone(), kernel };
            return Ok((should.revision, kernels.into_iter().map(same).collect()));
        }
        let mut wanted = P::Observed::default();
        let ops = P::diff(&wanted, &should.desired, Style::Edit);
        P::replay(&mut wanted, &ops);
        let intents = P::trace(&wanted, facts, packets);
        let ways = intents.into_iter().zip(kernels).map(|(intent, kernel)| Ways { intent, kernel });
        Ok((should.revision, ways.collect()))
    }
}
