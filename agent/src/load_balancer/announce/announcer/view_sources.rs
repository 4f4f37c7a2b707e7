//! The channels that decide which addresses this node acts on: the view, the data plane's progress and the verdicts.

use crate::cluster::host_table::Verdicts;
use crate::cluster::view::shared::Subscription;
use crate::cluster::view::subscription::Interest;
use crate::load_balancer::announce::Context;
use crate::services::reconcile::status::Progress;
use tokio::sync::watch;

/// What [`ViewSources::next`] has seen.
pub(super) enum ViewEvent {
    /// The subscription has changes to take.
    Changed,
    /// The data plane may have programmed the rules that an address waits for.
    Progressed,
    Verdicts(Verdicts),
}

/// The sources of this node's roles.
pub(super) struct ViewSources {
    pub subscription: Subscription,
    progress: watch::Receiver<Progress>,
    verdicts: watch::Receiver<Verdicts>,
}

impl ViewSources {
    pub fn new(context: &Context) -> Self {
        Self {
            subscription: context.shared.follow(Interest::Services),
            progress: context.progress.clone(),
            verdicts: context.shared.hosts().verdicts(),
        }
    }

    /// Waits for a change of any source. The progress counts only if an address `awaits_rules`. Cancel safe.
    pub async fn next(&mut self, awaits_rules: bool) -> ViewEvent {
        tokio::select! {
            () = self.subscription.changed() => ViewEvent::Changed,
            Ok(()) = self.progress.changed(), if awaits_rules => ViewEvent::Progressed,
            Ok(()) = self.verdicts.changed() => ViewEvent::Verdicts(self.verdicts.borrow_and_update().clone()),
        }
    }
}
