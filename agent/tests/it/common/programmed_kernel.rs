//! Programs a kernel directly from a list of Services, for any data plane.

use super::view;
use fairlead_agent::kernel::Kernel;
use fairlead_agent::plan::{Desired, DiffStyle, NodeFacts, Plane, compile};
use fairlead_proto::v1::{Endpoint, ServiceItem};

/// Services with their endpoints.
pub type Services = [(ServiceItem, Vec<Endpoint>)];

/// A kernel together with its desired state.
pub struct ProgrammedKernel<P: Plane> {
    /// The kernel being programmed.
    pub kernel: Box<dyn Kernel<P>>,
    /// The state that the kernel should have.
    pub desired: Desired<P>,
}

impl<P: Plane> ProgrammedKernel<P> {
    /// Programs `services` the way a starting agent does: diffs against the kernel's current state, then deletes stale
    /// flows.
    pub fn start(kernel: impl Kernel<P> + 'static, facts: NodeFacts, services: &Services) -> Self {
        let desired = compile(&view(services), &facts);
        let mut plane = Self { kernel: Box::new(kernel), desired };
        plane.resync();
        plane.kernel.execute(&P::strays(&plane.desired)).unwrap();
        plane
    }

    /// Reads the kernel and applies a full diff.
    pub fn resync(&mut self) {
        let observed = self.kernel.observe().unwrap();
        P::adopt(&mut self.desired, &observed);
        self.kernel.execute(&P::diff(&observed, &self.desired, DiffStyle::Edit)).unwrap();
        self.assert_in_sync();
    }

    /// Applies an incremental update, as for a new view, and verifies the result. Returns the executed operations.
    pub fn update(&mut self, services: &Services) -> Vec<P::Op> {
        let ops = self.update_unchecked(services);
        self.assert_in_sync();
        ops
    }

    /// Like [`Self::update`], but does not read the kernel afterwards.
    pub fn update_unchecked(&mut self, services: &Services) -> Vec<P::Op> {
        let step = self.desired.update_all(&view(services));
        assert!(step.complete, "a change to Services alone must not need a full diff");
        self.kernel.execute(&step.ops).unwrap();
        step.ops
    }

    /// Asserts that the kernel matches the desired state.
    pub fn assert_in_sync(&self) {
        let ops = P::diff(&self.kernel.observe().unwrap(), &self.desired, DiffStyle::Edit);
        assert!(
            ops.is_empty(),
            "the kernel differs from the desired state:\n{}",
            ops.iter().map(|op| format!("{op}\n")).collect::<String>()
        );
    }
}
