//! Starts workload discovery and the sockets for restarts and holds.

use super::context::Context;
use crate::dns::container_names;
use crate::error::AgentError;
use crate::pods::open_connections::OpenConnections;
use crate::pods::workload::containers::link::EngineLink;
use crate::pods::workload::containers::permission;
use crate::pods::workload::discovered::Discovered;
use crate::pods::workload::hold::{self, HoldContext};
use crate::pods::workload::inactive::InactiveReporter;
use crate::pods::workload::probe_link::ProbeLink;
use crate::pods::workload::report::WorkloadReporter;
use crate::pods::workload::restart::{self, RestartContext};
use crate::pods::workload::systemd::Bus;
use crate::pods::workload::{ContainerHost, LocalWorkloadsReceiver, WorkloadContext, WorkloadController};
use crate::sync::SyncClient;
use fairlead_proto::tasks::Tasks;
use std::sync::Arc;
use tokio::sync::watch;
use tonic::transport::Channel;

/// What other tasks get from workload discovery.
pub(super) struct Discovery {
    pub locals: LocalWorkloadsReceiver,
    pub probe_link: Option<ProbeLink>,
    pub discovered: watch::Receiver<Option<Arc<Discovered>>>,
    /// The sync client's connection to its server.
    pub channel: watch::Receiver<Option<Channel>>,
}

/// Starts workload discovery if it is configured. Returns `sync`, set up to send the workload report.
pub(super) fn start(
    context: &Context,
    sync: SyncClient,
    engines: EngineLink,
    boot_name: String,
    tasks: &mut Tasks,
) -> Result<(SyncClient, Discovery), AgentError> {
    let Context { config, shared, host, cancel, .. } = context;
    let open_connections = OpenConnections {
        node: config.node_name.clone(),
        shared: shared.clone(),
        published: host.published.subscribe(),
        namespace: config.netns.clone(),
    };
    let sync = sync.with_open_connections(open_connections.clone());
    let Some(settings) = config.workloads.clone() else {
        // Without discovery, the workloads are known from the start: there are none.
        let (_, no_workloads) = watch::channel(Some(Arc::default()));
        engines.has_scanned.send_replace(true);
        let (_, discovered) = watch::channel(Some(Arc::new(Discovered { has_scanned: true, ..Discovered::default() })));
        let (_, channel) = watch::channel(None);
        return Ok((sync, Discovery { locals: no_workloads, probe_link: None, discovered, channel }));
    };
    // `None` until the workloads have been discovered.
    let (locals, locals_rx) = watch::channel(None);
    // The sync client shares its connection to the server here.
    let (channel, channel_rx) = watch::channel(None);
    let report: Arc<WorkloadReporter> = Arc::default();
    let hold_context = HoldContext { told: locals_rx.clone(), shared: shared.clone(), channel: channel_rx.clone() };
    let context = WorkloadContext {
        node: config.node_name.clone(),
        shared: shared.clone(),
        channel: channel_rx.clone(),
        locals,
        report: report.clone(),
        published: host.published.clone(),
    };
    let reads_unit_files = settings.systemd == Bus::Auto;
    let workloads = WorkloadController::new(settings, context).map_err(AgentError::Config)?;
    let container_host = host.controller.as_ref().map(|controller| ContainerHost {
        namespace: config.netns.clone(),
        state_dir: config.state_dir.clone(),
        network: controller.subscribe_network(),
    });
    let workloads = workloads.with_engines(engines.clone(), container_host).with_boot_name(boot_name);
    let (inactive, inactive_rx) = watch::channel(None);
    let inactive_reporter = InactiveReporter {
        node: config.node_name.clone(),
        state_dir: config.state_dir.clone(),
        reads_unit_files,
        discovered: workloads.discovered(),
        units: workloads.unit_outcomes(),
        engines: engines.inventories.subscribe(),
        requests: engines.requests.subscribe(),
        report: inactive,
    };
    let until_cancelled = cancel.clone().run_until_cancelled_owned(inactive_reporter.run());
    tasks.spawn_infallible("inactive workloads", async move { until_cancelled.await.unwrap_or(()) });
    let report_denials = permission::report(engines.inventories.subscribe(), host.reporter());
    let until_cancelled = cancel.clone().run_until_cancelled_owned(report_denials);
    tasks.spawn_infallible("engine permissions", async move { until_cancelled.await.unwrap_or(()) });
    let watch_names =
        container_names::watch(engines.clone(), shared.clone(), host.reporter(), config.state_dir.clone());
    let until_cancelled = cancel.clone().run_until_cancelled_owned(watch_names);
    tasks.spawn_infallible("container names", async move { until_cancelled.await.unwrap_or(()) });
    let restart_context = RestartContext {
        node: config.node_name.clone(),
        cluster: hold_context.clone(),
        discovered: workloads.discovered(),
        aliases: workloads.aliases(),
        engines: engines.clone(),
        holds: workloads.restart_holds(),
        connections: open_connections,
    };
    let socket = config.state_dir.join(restart::protocol::SOCKET);
    tasks.spawn_infallible("restart", restart::serve(socket, restart_context, cancel.clone()));
    let socket = config.state_dir.join(hold::SOCKET);
    let aliases = workloads.aliases();
    tasks.spawn_infallible("hold", hold::serve_with_sources(socket, hold_context, aliases, engines, cancel.clone()));
    let probe_link = Some(workloads.probe_link());
    let discovery =
        Discovery { locals: locals_rx, probe_link, discovered: workloads.discovered(), channel: channel_rx };
    tasks.spawn_infallible("workload", workloads.run(cancel.clone()));
    Ok((sync.with_workloads(report, channel).with_inactive_workloads(inactive_rx), discovery))
}
