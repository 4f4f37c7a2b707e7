//! Programs a kernel directly from a list of Services, for any data plane.

use super::view;
use fairlead_agent::kernel::Kernel;
use fairlead_agent::plan::{Desired, NodeFacts, Plane, Style, compile};
use fairlead_proto::v1::{Endpoint, ServiceItem};

/// Services with their endpoints.
pub type Services = [(ServiceItem, Vec<Endpoint>)];

/// A kernel together with its desired state.
pub struct Programmed<P: Plane> {
    /// The kernel being programmed.
    pub kernel: Box<dyn Kernel<P>>,
    /// The state that the kernel should have.
    pub desired: Desired<P>,
}

impl<P: Plane> Programmed<P> {
    /// Programs `services` the way a starting agent does: diffs against the kernel's current state, then deletes stale
    /// flows.
    pub fn start(kernel: impl Kernel<P> + 'static, facts: NodeFacts, services: &Services) -> Self {
        let desired = compile(&view(services), &facts);
        let mut plane = Self { kernel: Box::new(kernel), desired };
        plane.whole();
        plane.kernel.execute(&P::strays(&plane.desired)).unwrap();
        plane
    }

    /// Reads the kernel and applies a full diff.
    pub fn whole(&mut self) {
        let observed = self.kernel.observe().unwrap();
        P::adopt(&mut self.desired, &observed);
        self.kernel.execute(&P::diff(&observed, &self.desired, Style::Edit)).unwrap();
        self.holds();
    }

    /// Applies an incremental update, as for a new view, and verifies the result. Returns the executed operations.
    pub fn step(&mut self, services: &Services) -> Vec<P::Op> {
        let ops = self.change(services);
        self.holds();
        ops
    }

    /// Like [`Self::update`], but does not read the kernel afterwards.
    pub fn change(&mut self, services: &Services) -> Vec<P::Op> {
        let step = self.desired.update_all(&view(services));
        assert!(step.complete, "a change to Services alone must not need a full diff");
        self.kernel.execute(&step.ops).unwrap();
        step.ops
    }

    /// Asserts that the kernel matches the desired state.
    pub fn holds(&self) {
        let ops = P::diff(&self.kernel.observe().unwrap(), &self.desired, Style::Edit);
        assert!(
            ops.is_empty(),
            "the kernel differs from the desired state:\n{}",
            ops.iter().map(|op| format!("{op}\n")).collect::<String>()
        );
    }
}
