//! Answers the query of `why`, `check` and `describe` for who reaches Services from outside at this node.
//!
//! The firewall and the network are read for each query, so the answer shows a change at once. No packet is sent.

mod audience;
mod firewall;
mod judge;
#[cfg(test)]
mod tests;

use crate::host::Options;
use crate::kernel::linux::{RouteSocket, in_namespace};
use crate::plan::NodeFacts;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{ExposureAnswer, ExposureQuery};
use fairlead_proto::view::NodeView;
use firewall::Firewall;
use judge::Judge;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long the judging for one query may take.
const JUDGING_TIME: Duration = Duration::from_secs(2);
/// A firewall that takes this long to read is not read again for [`REUSE_FACTOR`] times as long.
const SLOW_READ: Duration = Duration::from_millis(700);
const REUSE_FACTOR: u32 = 20;

/// The rules of a slow firewall, and until when they are used.
type KeptRules = (Arc<Firewall>, Instant);

/// Judges the frontends of this node.
#[derive(Clone)]
pub(crate) struct Reach {
    options: Options,
    /// The lock also makes queries read one at a time.
    kept_rules: Arc<Mutex<Option<KeptRules>>>,
}

impl Reach {
    pub(crate) fn new(options: Options) -> Self {
        Self { options, kept_rules: Arc::default() }
    }

    /// Answers a query. Blocks while it reads the firewall.
    ///
    /// # Errors
    /// Returns why the query is invalid, or the host cannot be read.
    pub(crate) fn answer(
        &self,
        query: &ExposureQuery,
        view: &NodeView,
        facts: &NodeFacts,
    ) -> Result<ExposureAnswer, String> {
        let read = || {
            let network = RouteSocket::open().and_then(|mut socket| socket.read());
            let network = network.map_err(|error| format!("the host's addresses cannot be read: {error}"))?;
            let rules = self.rules().map_err(|error| format!("the firewall cannot be read: {error}"))?;
            Ok::<_, String>((network, rules))
        };
        let (network, rules) =
            in_namespace(self.options.namespace.as_deref(), read).map_err(|error| error.to_string())??;
        let judge = Judge::new(view, facts, &network, &rules, self.options.is_ipvs);
        let deadline = Instant::now() + JUDGING_TIME;
        judge.answer(query, || Instant::now() < deadline)
    }

    fn rules(&self) -> Result<Arc<Firewall>, String> {
        let mut kept = self.kept_rules.locked();
        let started = Instant::now();
        if let Some((rules, _)) = kept.as_ref().filter(|(_, until)| started < *until) {
            return Ok(rules.clone());
        }
        let rules = Arc::new(Firewall::read(&self.options.chain_prefix)?);
        let elapsed = started.elapsed();
        *kept = (elapsed >= SLOW_READ).then(|| (rules.clone(), started + elapsed * REUSE_FACTOR));
        Ok(rules)
    }
}
