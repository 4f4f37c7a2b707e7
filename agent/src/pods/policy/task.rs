//! The loop that keeps the policy rules current, reports the local pods, and answers queries for denials.

use super::denials::DenialSet;
use super::enforcer::{Enforcer, denial_counter};
use super::observer::Observer;
use super::saved::{self, Saved, Settings};
use super::{Context, Programmed, Query};
use crate::kernel::catalog::POLICY_TABLE;
use crate::kernel::keeper::remove_tables;
use crate::kernel::linux::may_rewrite_headers;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use crate::runtime::last_error::LastError;
use fairlead_proto::v1::{DenialQuery, DenialReport, PolicyPod, PolicyReport};
use fairlead_proto::view::PolicyView;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, sleep_until};

/// The pause between two checks for drift. Reloading a firewall often flushes the whole ruleset.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause is at least this many times as long as the check, up to [`READ_INTERVAL`].
const PAUSE_PER_CHECK_TIME: u32 = 50;
/// The pause between two readings of the denials.
const READ_INTERVAL: Duration = Duration::from_secs(5);
/// The user of a packaged server.
const SERVER_USER: &str = "fairlead";
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) struct Task {
    context: Context,
    /// `None` while the node has no view. The rules of an earlier run then stay.
    views: watch::Receiver<Option<PolicyView>>,
    programmed: watch::Sender<Option<Programmed>>,
    queries: mpsc::Receiver<Query>,
    disk: DiskWorker,
    last_error: LastError,
}

/// What exists while the mode is on.
struct Active {
    enforcer: Enforcer,
    observer: Observer,
    saved: Option<Saved>,
    /// The last report, without its pods and addresses.
    reported: Option<PolicyReport>,
    check_at: Instant,
    read_at: Instant,
}

impl Task {
    pub fn new(
        context: Context,
        programmed: watch::Sender<Option<Programmed>>,
        queries: mpsc::Receiver<Query>,
    ) -> Self {
        let disk = DiskWorker::new("accessing the policy files in the state directory".to_owned(), DISK_WAIT);
        Self {
            views: context.shared.follow_policy(),
            context,
            programmed,
            queries,
            disk,
            last_error: LastError::default(),
        }
    }

    /// Runs until it is dropped. The calling thread must be in the rules' network namespace, and may be blocked.
    pub async fn run(mut self) {
        loop {
            let view = self.views.borrow_and_update().clone();
            match view {
                Some(view) if !view.is_empty() => {
                    self.run_while_on(&view).await;
                    continue;
                }
                Some(_) => self.turn_off(),
                None => self.context.reporter.set_policy(PolicyReport::default()),
            }
            tokio::select! {
                _ = self.views.changed() => {}
                Some((_, reply)) = self.queries.recv() => drop(reply.send(DenialReport::default())),
                () = sleep(RETRY_DELAY), if self.last_error.get().is_some() => {}
            }
        }
    }

    fn turn_off(&mut self) {
        self.context.inventory.release_tables(|table| table.name == POLICY_TABLE);
        let removed = remove_tables(POLICY_TABLE);
        if let Some(error) = self.last_error.update(&removed) {
            tracing::error!(error, "cannot remove the rules of NetworkPolicies; retrying");
        }
        self.context.reporter.set_policy(PolicyReport::default());
        metrics::gauge!("fairlead_policy_rules_failing").set(0);
        self.publish(Vec::new());
        let state_dir = self.context.state_dir.clone();
        // A file that stays has no effect while the saved view says that the mode is off.
        self.disk.run(move || saved::remove(&state_dir, saved::FILE));
    }

    fn publish(&self, digest: Vec<u8>) {
        let new = Some(Programmed { digest, error: self.last_error.get().map(str::to_owned) });
        self.programmed.send_if_modified(|old| std::mem::replace(old, new.clone()) != new);
    }

    async fn run_while_on(&mut self, first_view: &PolicyView) {
        let mut active = self.turn_on(first_view);
        loop {
            let Some(view) = self.views.borrow_and_update().clone().filter(|view| !view.is_empty()) else { return };
            active.enforcer.set_view(&view);
            self.pass(&mut active, &view);
            tokio::select! {
                _ = self.views.changed() => {}
                () = active.observer.changed() => {}
                () = sleep_until(active.check_at.into()) => {}
                Some((query, reply)) = self.queries.recv() => drop(reply.send(answer(&mut active.enforcer, &query))),
            }
        }
    }

    fn turn_on(&self, view: &PolicyView) -> Active {
        let Context { facts, is_ipvs, state_dir, inventory, .. } = self.context.clone();
        let server_user = self.disk.run(|| super::users::find_id(SERVER_USER)).flatten();
        let settings =
            Settings { node: facts.node_name, is_ipvs, server_user, agent_user: nix::unistd::geteuid().as_raw() };
        let saved = Saved::read(&state_dir).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read the saved pods; they are isolated once they are found again");
            None
        });
        let saved = saved.filter(|saved| saved.settings.node == settings.node);
        // `rate()` misses the first increase of a series that does not start at zero.
        DenialSet::all().for_each(|set| denial_counter(set).increment(0));

        let mut enforcer = Enforcer::new(settings.clone(), &inventory);
        enforcer.set_view(view);
        enforcer.set_released(saved.iter().flat_map(Saved::attachments));
        Active {
            enforcer,
            observer: Observer::new(self.context.clone(), settings, saved.clone()),
            saved,
            reported: None,
            check_at: Instant::now(),
            read_at: Instant::now(),
        }
    }

    fn pass(&mut self, active: &mut Active, view: &PolicyView) {
        if Instant::now() >= active.check_at {
            self.check(active);
        }
        let has_refreshed = active.observer.refresh(&mut active.enforcer);
        if has_refreshed && active.reported.is_some() {
            // Other nodes stamp the connections to a new pod only once they know it, and it soon is an endpoint.
            self.report(active, true);
        }
        let synced = active.enforcer.sync();
        if let Some(error) = self.last_error.update(&synced) {
            tracing::error!(error, "cannot install the rules of NetworkPolicies; retrying");
        }
        if synced.is_err() {
            active.check_at = Instant::now() + RETRY_DELAY;
        }
        self.publish(view.digest());
        self.report(active, false);
        if has_refreshed && active.observer.is_complete && synced.is_ok() {
            self.save(active);
        }
    }

    fn check(&self, active: &mut Active) {
        let started = Instant::now();
        active.enforcer.check_drift();
        active.check_at =
            Instant::now() + (started.elapsed() * PAUSE_PER_CHECK_TIME).clamp(CHECK_INTERVAL, READ_INTERVAL);
        // This comes second, because `lift` writes its file before it removes the tables.
        let marker = self.context.state_dir.join(saved::LIFTED_FILE);
        if let Some(is_lifted) = self.disk.run(move || marker.exists()) {
            active.enforcer.set_lifted(is_lifted);
        }
        if started >= active.read_at {
            active.enforcer.read_denials();
            active.read_at = started + READ_INTERVAL;
        }
    }

    fn report(&self, active: &mut Active, may_have_other_pods: bool) {
        let problem = match self.last_error.get() {
            Some(error) => format!("its rules cannot be installed: {error}"),
            None if active.enforcer.is_lifted() => {
                "its rules were lifted; run `fairlead policy restore` there".to_owned()
            }
            None => String::new(),
        };
        let is_active = active.observer.is_complete && (self.last_error.get().is_none() || active.enforcer.has_rules());
        let stamps = may_rewrite_headers();
        let status =
            PolicyReport { active: is_active, stamps, stamps_older_flows: stamps, problem, ..Default::default() };
        if active.reported.replace(status.clone()).as_ref() == Some(&status) && !may_have_other_pods {
            return;
        }
        metrics::gauge!("fairlead_policy_rules_failing").set(u8::from(!status.problem.is_empty()));
        let workloads = active.observer.pods.iter().map(|it| PolicyPod { run: String::new(), ..it.pod.clone() });
        let temporary_addresses = active.observer.temporary_addresses();
        self.context.reporter.set_policy(PolicyReport {
            workloads: workloads.collect(),
            temporary_addresses,
            ..status
        });
    }

    fn save(&self, active: &mut Active) {
        let current = active.observer.to_saved();
        if active.saved.as_ref() == Some(&current) {
            return;
        }
        let (state_dir, to_write) = (self.context.state_dir.clone(), current.clone());
        match self.disk.run(move || to_write.write(&state_dir)) {
            Some(Ok(())) => active.saved = Some(current),
            Some(Err(error)) => tracing::warn!(%error, "cannot save the local pods, whose rules are needed at boot"),
            // The hang is reported, and the next refresh tries again.
            None => {}
        }
    }
}

fn answer(enforcer: &mut Enforcer, query: &DenialQuery) -> DenialReport {
    if query.lost_stamps {
        return DenialReport { stamps_lost_from: enforcer.read_lost_stamps(), ..DenialReport::default() };
    }
    enforcer.read_denials();
    enforcer.history.report(query, Instant::now())
}
