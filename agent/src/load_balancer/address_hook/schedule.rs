//! The agent's part: decides when the hook runs for which address, and reports its failures.

use super::{AddressHook, CONNECTIONS, PROGRAM_TIMEOUT, Reply, Request, SOCKET, receive, send};
use crate::cluster::host_table::Verdicts;
use crate::cluster::server_link::ServerLink;
use crate::cluster::view::shared::SharedView;
use crate::cluster::view::subscription::Interest;
use crate::failover_timers::ownership::REPEAT_REPORT_INTERVAL;
use crate::host::conditions::{ADDRESSES_ATTACHED, Reporter, affecting, failing};
use crate::load_balancer::announce::HookStatus;
use crate::load_balancer::announce::assignments::Assignments;
use crate::load_balancer::announce::last_resort::{UnreadyNodes, has_outlived_successors, replaces_dead_nodes};
use crate::runtime::local_socket;
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::{
    AddressAssignment, AddressObservation, AddressReport, AddressReports, HostCondition, WaitProgrammedRequest,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, Notify, Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The former owner's last request may reach the cloud after this node's first, so the second run comes early.
const FIRST_REPEAT_DELAY: Duration = Duration::from_secs(5);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRMATION_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long the runner has to connect, or to reply after the program's time is up.
const RUNNER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the agent looks for the program on a host whose runner has never connected.
const PROGRAM_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A node leaves an address to others once its hook has failed this often without attaching it.
const MAX_FAILURES: u32 = 2;
/// It does so for this long. Only an owner can find out whether its hook works again.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

pub(crate) struct Context {
    pub node: String,
    pub state_dir: PathBuf,
    pub shared: Arc<SharedView>,
    pub link: ServerLink,
    pub reporter: Reporter,
    pub status: watch::Sender<HookStatus>,
}

/// What the tasks of all addresses share.
struct Schedule {
    context: Context,
    /// Leads to the agent's current server.
    channel: watch::Receiver<Option<Channel>>,
    /// The runner's connections that wait for a request.
    idle: Mutex<mpsc::Receiver<UnixStream>>,
    runs: Semaphore,
    /// The revision of the view, and the addresses that this node owns in it.
    owned: watch::Sender<(u64, BTreeSet<IpAddr>)>,
    errors: watch::Sender<BTreeMap<IpAddr, String>>,
    /// Whether a quorum has answered since the agent started. Until then, its view may be from before a handover.
    has_reached_quorum: AtomicBool,
}

/// Runs until cancelled.
pub(crate) async fn serve(context: Context, channel: watch::Receiver<Option<Channel>>, cancel: CancellationToken) {
    let socket = context.state_dir.join(SOCKET);
    let (connections, idle) = mpsc::channel(CONNECTIONS);
    let has_connected = Notify::new();
    let accept = |stream| {
        has_connected.notify_one();
        let connections = connections.clone();
        async move { connections.send(stream).await }
    };
    let listen = async {
        if let Err(error) = local_socket::serve(&socket, CONNECTIONS, accept, &cancel).await {
            tracing::warn!(%error, path = %socket.display(), "cannot listen for the address hook");
        }
    };
    let schedule = Arc::new(Schedule {
        context,
        channel,
        idle: Mutex::new(idle),
        runs: Semaphore::new(CONNECTIONS),
        owned: watch::Sender::default(),
        errors: watch::Sender::default(),
        has_reached_quorum: AtomicBool::new(false),
    });
    let follow = async {
        // Most hosts have no hook, and need not follow the view for it.
        let mut wait = RUNNER_TIMEOUT;
        while !tokio::fs::try_exists(AddressHook::DEFAULT_PROGRAM).await.unwrap_or(false) {
            if timeout(wait, has_connected.notified()).await.is_ok() {
                break;
            }
            schedule.context.status.send_modify(|status| status.is_installed = Some(false));
            wait = PROGRAM_CHECK_INTERVAL;
        }
        schedule.context.status.send_modify(|status| status.is_installed = Some(true));
        schedule.follow_view().await;
    };
    tokio::join!(listen, cancel.run_until_cancelled(follow));
}

/// What a run of the hook rests on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Permission {
    FromQuorum,
    OwnerIsDead,
}

/// What the view says about one address.
#[derive(Clone)]
struct AddressView {
    assignment: AddressAssignment,
    unready: UnreadyNodes,
}

/// The task of one address.
struct AddressTask {
    view: watch::Sender<AddressView>,
    _abort_on_drop: AbortOnDropHandle<()>,
}

impl Schedule {
    /// Keeps a task running for each address that has a single owner.
    async fn follow_view(self: Arc<Self>) {
        let mut subscription = self.context.shared.follow(Interest::Services);
        let mut errors = self.errors.subscribe();
        let mut assignments = Assignments::default();
        let mut tasks: BTreeMap<IpAddr, AddressTask> = BTreeMap::new();
        loop {
            let taken = subscription.take(|view, touched| (view.revision, assignments.update(view, &touched)));
            let (revision, changes) = taken.unwrap_or_default();
            for address in changes.addresses {
                let Some(assignment) = assignments.get(address).filter(|it| it.single_owner && !it.probing) else {
                    tasks.remove(&address);
                    self.forget_failure(address);
                    continue;
                };
                let current =
                    AddressView { assignment: assignment.clone(), unready: assignments.unready_nodes(address) };
                let task = tasks.entry(address).or_insert_with(|| {
                    let (view, receiver) = watch::channel(current.clone());
                    let task = tokio::spawn(self.clone().follow_address(address, receiver));
                    AddressTask { view, _abort_on_drop: AbortOnDropHandle::new(task) }
                });
                task.view.send_replace(current);
            }
            let owned = tasks.iter().filter(|(_, task)| self.owns(&task.view.borrow().assignment));
            let owned: BTreeSet<IpAddr> = owned.map(|(address, _)| *address).collect();
            let condition = condition(&errors.borrow_and_update(), &owned, &assignments);
            self.owned.send_replace((revision, owned));
            self.context.reporter.set_or_remove(ADDRESSES_ATTACHED, condition);
            tokio::select! {
                () = subscription.changed() => {}
                _ = errors.changed() => {}
            }
        }
    }

    fn owns(&self, assignment: &AddressAssignment) -> bool {
        assignment.nodes.contains(&self.context.node)
    }

    fn forget_failure(&self, address: IpAddr) {
        self.errors.send_if_modified(|errors| errors.remove(&address).is_some());
        self.context.status.send_if_modified(|status| status.unattached.remove(&address));
    }

    /// Plays this node's role in one address, and starts anew whenever that role or the generation changes.
    async fn follow_address(self: Arc<Self>, address: IpAddr, view: watch::Receiver<AddressView>) {
        let mut changes = view.clone();
        loop {
            let current = view.borrow().assignment.clone();
            let request = Request { address, pool: current.pool.clone() };
            let is_owner = self.owns(&current);
            let has_changed = |new: &AddressView| {
                self.owns(&new.assignment) != is_owner || new.assignment.generation != current.generation
            };
            let own = async {
                tokio::join!(self.keep_attached(&request), self.replace_dead_owner(&request, &view));
            };
            let stand_by = async {
                let forgive = async {
                    sleep(FAILURE_MEMORY).await;
                    self.forget_failure(address);
                };
                tokio::join!(forgive, self.replace_dead_owner(&request, &view));
            };
            tokio::select! {
                () = own, if is_owner => {}
                () = stand_by, if !is_owner => {}
                changed = changes.wait_for(has_changed) => if changed.is_err() {
                    return;
                }
            }
        }
    }

    /// Returns whether the node that has the address attached is probably dead, and this one is next.
    fn is_next_owner(&self, view: &AddressView, verdicts: &Verdicts) -> bool {
        if self.owns(&view.assignment) {
            let may_have_handed_over = !self.has_reached_quorum.load(Ordering::Relaxed);
            return may_have_handed_over && has_outlived_successors(&view.assignment, verdicts);
        }
        replaces_dead_nodes(&self.context.node, &view.assignment, &view.unready, verdicts)
    }

    /// Attaches the address if its owner dies and no server can replace it, and then keeps reporting that.
    async fn replace_dead_owner(&self, request: &Request, view: &watch::Receiver<AddressView>) {
        let mut retry_delay = FIRST_RETRY_DELAY;
        let is_needed = async || {
            let mut verdicts = self.context.shared.hosts().verdicts();
            verdicts.wait_for(|verdicts| self.is_next_owner(&view.borrow(), verdicts)).await.is_ok()
        };
        while is_needed().await {
            let Reply::Failed(error) = self.run_once(request, Permission::OwnerIsDead).await else { break };
            tracing::warn!(address = %request.address, error, "the address hook failed to replace a dead owner");
            sleep(retry_delay).await;
            retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
        }
        tracing::warn!(address = %request.address, "the address hook has attached the address of a dead owner");
        let report = AddressReport {
            ip: request.address.to_string(),
            generation: view.borrow().assignment.generation,
            observation: AddressObservation::TakenOver.into(),
            ..AddressReport::default()
        };
        loop {
            self.context.link.send(Kind::Addresses(AddressReports { addresses: vec![report.clone()] }));
            sleep(REPEAT_REPORT_INTERVAL).await;
        }
    }

    async fn keep_attached(&self, request: &Request) {
        let mut retry_delay = FIRST_RETRY_DELAY;
        let mut failures = 0;
        let mut is_attached = false;
        loop {
            match self.run_once(request, Permission::FromQuorum).await {
                Reply::Attached { repeat_after } => {
                    self.forget_failure(request.address);
                    retry_delay = FIRST_RETRY_DELAY;
                    if is_attached {
                        sleep(repeat_after).await;
                    } else {
                        tracing::info!(address = %request.address, "the address hook has attached an address");
                        is_attached = true;
                        sleep(repeat_after.min(FIRST_REPEAT_DELAY)).await;
                    }
                }
                Reply::Failed(error) => {
                    self.errors.send_modify(|errors| drop(errors.insert(request.address, error)));
                    failures += 1;
                    // An address that is attached stays, since a move would only cut its connections.
                    if failures >= MAX_FAILURES && !is_attached {
                        self.context.status.send_if_modified(|status| status.unattached.insert(request.address));
                    }
                    sleep(retry_delay).await;
                    retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
                }
            }
        }
    }

    async fn run_once(&self, request: &Request, permission: Permission) -> Reply {
        let is_permitted = async || {
            permission == Permission::OwnerIsDead
                || timeout(CONFIRMATION_TIMEOUT, self.is_confirmed(request.address)).await == Ok(true)
        };
        loop {
            // An owner without servers must not hold a connection, which the address of a dead owner may need.
            let permit = self.runs.acquire().await;
            if !is_permitted().await {
                drop(permit);
                sleep(CONFIRMATION_RETRY_DELAY).await;
                continue;
            }
            let permitted_at = Instant::now();
            let connection = timeout(RUNNER_TIMEOUT, async { self.idle.lock().await.recv().await }).await;
            let Ok(Some(mut stream)) = connection else {
                return Reply::Failed("fairlead-address-hook.service is not running".to_owned());
            };
            let is_outdated = permitted_at.elapsed() > CONFIRMATION_RETRY_DELAY;
            if is_outdated && !is_permitted().await {
                continue;
            }
            if send(&mut stream, request).await.is_err() {
                // That connection was left by a runner that has ended.
                continue;
            }
            return match timeout(PROGRAM_TIMEOUT + RUNNER_TIMEOUT, receive(&mut stream)).await {
                Ok(Ok(reply)) => reply,
                _ => Reply::Failed("fairlead-address-hook.service did not reply".to_owned()),
            };
        }
    }

    /// Returns whether this node owns the address in a view that has every change that was committed before the call.
    async fn is_confirmed(&self, address: IpAddr) -> bool {
        let Some(channel) = self.channel.borrow().clone() else { return false };
        // Without a revision and a timeout, this is a linearizable read of the current revision.
        let response = ClusterClient::new(channel).wait_programmed(WaitProgrammedRequest::default()).await;
        let Ok(current) = response.map(|response| response.get_ref().revision) else { return false };
        self.has_reached_quorum.store(true, Ordering::Relaxed);
        let mut owned = self.owned.subscribe();
        owned.wait_for(|(revision, _)| *revision >= current).await.is_ok_and(|owned| owned.1.contains(&address))
    }
}

/// The failure for an address that has moved on affects no Service, which makes it a warning.
fn condition(
    errors: &BTreeMap<IpAddr, String>,
    owned: &BTreeSet<IpAddr>,
    assignments: &Assignments,
) -> Option<HostCondition> {
    let (address, error) = errors.first_key_value()?;
    let message = format!("the address hook failed for {address}: {error}");
    let condition = failing(ADDRESSES_ATTACHED, "HookFailed", &message, "systemctl status fairlead-address-hook");
    let affected =
        assignments.iter().filter(|assigned| errors.contains_key(&assigned.ip) && owned.contains(&assigned.ip));
    Some(affecting(condition, affected.map(|assigned| assigned.service).collect::<BTreeSet<_>>()))
}
