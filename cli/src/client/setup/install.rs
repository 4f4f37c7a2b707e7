//! Carries out a plan: installs, configures and starts the daemons, and undoes that after a failure.

use super::{join, leave, membership, program, uninstall, units};
use crate::client::Session;
use crate::client::diagnosis::findings::Level;
use crate::client::installation::config_file::{self, Settings};
use crate::client::installation::hosts_client::{OwnIdentity, known_servers};
use crate::client::installation::installed::Installed;
use crate::client::installation::installed::has_joined;
use crate::client::installation::layout::{
    ADMIN_CONFIG, ADMIN_LINK, AGENT, BACKUP_DIR, DNS_PORT, Daemon, SERVER, STANDBY_UNIT,
};
use crate::client::installation::opening::Opening;
use crate::client::installation::plan::Plan;
use crate::client::installation::record::{Phase, Record};
use crate::client::installation::{HostArgs, Steps, firewall, request_error};
use crate::client::verbs::manifests::{ManifestWriter, WriteArgs, WriteMode};
use crate::client::verbs::{members, modify, network};
use crate::options::{GlobalOptions, read_small_file};
use crate::system::files;
use crate::system::systemd::systemctl;
use anyhow::Context as _;
use fairlead_agent::view::store::read_state;
use fairlead_proto::model::{DEFAULT_NAMESPACE, Key, exposed, host};
use fairlead_proto::token::JoinToken;
use fairlead_proto::v1::members_client::MembersClient;
use fairlead_proto::v1::{ClusterDescription, CreateTokenRequest, Kind, PromoteRequest};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the agent may take to save its first view, and how often that is looked for.
const VIEW_TIMEOUT: Duration = Duration::from_secs(10);
const VIEW_INTERVAL: Duration = Duration::from_millis(100);
/// How long a started daemon has to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for an agent whose node exists. It gets a certificate only once that node's lease has run out.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(150);
/// How long a new server has to receive the cluster's data.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Lifetime of the token with which a server's own agent joins.
const OWN_TOKEN_SECONDS: u64 = 600;

/// One run of `init` or `join` that changes the host.
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Installation<'a> {
    pub global: &'a GlobalOptions,
    pub args: &'a HostArgs,
    pub plan: &'a Plan,
    /// The token of `join`.
    pub token: Option<&'a JoinToken>,
    /// The pod network that `init` turns on.
    pub pod_network: Option<network::EnableArgs>,
    /// Whether a failure is undone. Otherwise the command has to be repeated.
    pub may_undo: bool,
    /// Whether the server's data directory has been filled from a backup beforehand.
    pub is_restored: bool,
    /// Whether the server starts without its present data: as a new member, or from a backup.
    pub replaces_server: bool,
    /// Whether the agent needs a new certificate, because the servers reject its current one.
    pub replaces_certificate: bool,
}

impl<'a> Installation<'a> {
    pub fn new(global: &'a GlobalOptions, args: &'a HostArgs, plan: &'a Plan) -> Self {
        Self {
            global,
            args,
            plan,
            token: None,
            pod_network: None,
            may_undo: true,
            is_restored: false,
            replaces_server: false,
            replaces_certificate: false,
        }
    }

    /// Sets the host up, or changes it if the record is complete.
    pub async fn run(&self, mut record: Record) -> anyhow::Result<()> {
        if self.args.dry_run {
            return self.run_steps(&mut record).await;
        }
        let is_change = record.phase == Phase::Complete;
        let Err(error) = self.complete(&mut record).await else { return Ok(()) };
        if !self.may_undo {
            let undo = if is_change { "" } else { ", or `fairlead leave` to undo the set-up" };
            anyhow::bail!("{error:#}\nRun the command again to go on{undo}.");
        }
        eprintln!("The set-up failed, and is being undone.");
        let undone = if is_change { self.revert(record).await } else { leave::roll_back(record).await };
        let other_way = if is_change { "fairlead join --role agent" } else { "fairlead leave" };
        match undone {
            Ok(()) => anyhow::bail!("{error:#}\nThis host is as it was before."),
            Err(undo) => anyhow::bail!(
                "{error:#}\nThe set-up was not undone: {undo:#}\nRun the command again to go on, or `{other_way}`."
            ),
        }
    }

    async fn complete(&self, record: &mut Record) -> anyhow::Result<()> {
        record.save(record.phase)?;
        self.run_steps(record).await?;
        record.replaced.clear();
        record.restore = None;
        record.save(Phase::Complete)
    }

    /// Goes back to the plan before this change.
    async fn revert(&self, mut record: Record) -> anyhow::Result<()> {
        let earlier = record.replaced.pop().context("there is no earlier plan")?;
        record.replaced.extend(record.plan.replace(earlier.clone()));
        Installation::new(self.global, self.args, &earlier).complete(&mut record).await
    }

    async fn run_steps(&self, record: &mut Record) -> anyhow::Result<()> {
        let (steps, plan) = (Steps { dry_run: self.args.dry_run }, self.plan);
        let is_new_host = record.phase == Phase::Installing;
        if plan.server.is_some() {
            self.prepare_server(record, steps).await?;
        } else if record.replaced.iter().any(|earlier| earlier.server.is_some()) {
            remove_server(record, plan, steps).await?;
        }
        let has_new_units = program::is_outdated(record);
        if has_new_units && steps.begin(&format!("Installing {} and the systemd units", program::in_use(record))) {
            program::install(record)?;
        }
        if !steps.dry_run {
            program::restore_label(record);
            units::prepare()?;
            if has_new_units {
                systemctl(&["try-restart", STANDBY_UNIT])?;
            }
        }
        if let Some(restore) = &record.restore
            && steps.begin(&format!("Restoring {}", restore.file.display()))
        {
            restore.run(plan).await?;
        }
        if plan.server.is_some() && steps.begin(&format!("Writing {} and starting the server", SERVER.config)) {
            self.start_server(record, has_new_units).await?;
        }
        let mut cluster = None;
        if steps.begin(&format!("Writing {} and starting the agent", AGENT.config)) {
            cluster = Some(self.start_agent(record, has_new_units).await?);
        }
        if plan.server.is_some() && !steps.dry_run && (is_new_host || record.restore.is_some()) {
            self.admit_nodes(record, steps).await?;
        }
        // Later on, `dns install` and `dns uninstall` change whether the host has this.
        let wants_dns = !self.args.no_dns && !plan.is_trial() && (is_new_host || crate::host_dns::is_installed());
        if wants_dns
            && steps.begin("Setting up the host's resolver")
            && let Some(cluster) = &cluster
        {
            let servers = name_servers(cluster, plan);
            let result = crate::host_dns::install_on_node(self.global, servers, &plan.cluster_domain).await;
            result.context("failed to set up the resolver, which --no-dns leaves out")?;
        }
        if let Some(settings) = &self.pod_network
            && steps.begin("Turning the pod network on")
        {
            self.enable_pod_network(settings).await?;
        }
        // Last, because a learner can be taken out again without a risk to the quorum.
        let promotion = if is_new_host || self.replaces_server {
            "Promoting the server to a voter"
        } else {
            "Checking that the server votes"
        };
        if plan.server.is_some() && !plan.is_first() && steps.begin(promotion) {
            self.promote().await?;
        }
        Ok(())
    }

    /// Makes way for the server, and checks that the others can reach it.
    async fn prepare_server(&self, record: &Record, steps: Steps) -> anyhow::Result<()> {
        open_ports(record, steps)?;
        if self.replaces_server && !files::entries(SERVER.data_dir).is_empty() {
            // It may be newer than the backup that the cluster was restored from.
            let kept = format!("{BACKUP_DIR}/server-{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ"));
            if steps.begin(&format!("Moving the server's former data to {kept}")) {
                units::disable(SERVER.unit)?;
                std::fs::rename(SERVER.data_dir, &kept)
                    .with_context(|| format!("failed to move {}; empty it yourself", SERVER.data_dir))?;
            }
        }
        let are_ports_open = !steps.dry_run || record.openings.is_empty();
        if let Some(token) = self.token.filter(|_| are_ports_open && !has_joined(&SERVER)) {
            if !steps.dry_run {
                units::stop(SERVER.unit)?;
            }
            join::test_server_ports(self.plan, token).await?;
        }
        Ok(())
    }

    /// Opens a new server's ports to the nodes, or warns that they are closed. Only its agent's view names the nodes.
    async fn admit_nodes(&self, record: &mut Record, steps: Steps) -> anyhow::Result<()> {
        let (state_dir, deadline) = (Installed::read()?.agent.data_dir(), Instant::now() + VIEW_TIMEOUT);
        let is_saved = || read_state(&state_dir).is_ok_and(|saved| saved.view.nodes.contains_key(&self.plan.name));
        while !is_saved() {
            if Instant::now() > deadline {
                eprintln!("warning: the nodes are not known yet; `fairlead check` tells if the firewall keeps one out");
                break;
            }
            sleep(VIEW_INTERVAL).await;
        }
        let examination = firewall::examine_plan(self.plan, self.args)?;
        // The server is running by now, and these nodes still have the other servers.
        for finding in examination.findings.iter().filter(|finding| finding.level == Level::Wrong) {
            eprintln!("warning: {}; {}", finding.text, finding.hint);
        }
        let new = examination.openings.clone();
        record.add_openings(examination.openings);
        record.save(record.phase)?;
        new.iter().try_for_each(|opening| open_port(opening, steps))
    }

    fn is_restoring(&self, record: &Record) -> bool {
        self.is_restored || record.restore.is_some()
    }

    async fn start_server(&self, record: &Record, has_new_units: bool) -> anyhow::Result<()> {
        let is_changed = configure(&SERVER, record, self.plan, Plan::server_settings)?;
        let token = self.token.filter(|_| !has_joined(&SERVER));
        start_daemon(&SERVER, token, is_changed || has_new_units).await?;
        let has_config = async || Ok(Path::new(ADMIN_CONFIG).exists().then_some(()));
        wait_for(SERVER.unit, "receive the cluster's data", CATCH_UP_TIMEOUT, has_config).await?;
        files::remove_if_present(Path::new(SERVER.token_file))?;
        if !files::is_present(ADMIN_LINK) {
            std::os::unix::fs::symlink(ADMIN_CONFIG, ADMIN_LINK)
                .with_context(|| format!("failed to create {ADMIN_LINK}"))?;
        }
        if self.plan.is_first() && record.phase == Phase::Installing && !self.is_restoring(record) {
            allow_node_services(&admin_session(self.global)?).await?;
        }
        Ok(())
    }

    /// Returns once the node has programmed the cluster's Services.
    async fn start_agent(&self, record: &Record, has_new_units: bool) -> anyhow::Result<ClusterDescription> {
        let read_certificate = || std::fs::read(Path::new(AGENT.data_dir).join(AGENT.certificate)).ok();
        let rejected = read_certificate().filter(|_| self.replaces_certificate);
        let token = if !has_joined(&AGENT) || rejected.is_some() { self.agent_token().await? } else { None };
        let is_changed = configure(&AGENT, record, self.plan, Plan::agent_settings)?;
        start_daemon(&AGENT, token.as_ref(), is_changed || has_new_units).await?;

        let (installed, servers) = (Installed::read()?, self.plan.servers());
        let joined = async || {
            let is_rejected = rejected.is_some() && read_certificate() == rejected;
            if is_rejected { Ok(None) } else { OwnIdentity::node(&installed, &servers) }
        };
        let timeout = if rejected.is_some() || self.is_restoring(record) { REJOIN_TIMEOUT } else { JOIN_TIMEOUT };
        let mut node = wait_for(AGENT.unit, "join", timeout, joined).await?;
        files::remove_if_present(Path::new(AGENT.token_file))?;
        if record.phase == Phase::Complete {
            // The plan's servers may have left the cluster since.
            node = OwnIdentity::node(&installed, &known_servers(&installed))?.unwrap_or(node);
        }
        let address = self.plan.address.to_string();
        let programmed = async || {
            let cluster = node.describe().await?;
            let progress = node.servers.wait_programmed(0, POLL_INTERVAL).await.map_err(request_error)?;
            let is_behind = progress.laggards.iter().any(|laggard| laggard.name == node.name);
            // The administrator may have given the node another address in its file.
            let is_moved = record.replaced.iter().any(|earlier| earlier.address != self.plan.address);
            let addresses = &cluster.node_addresses;
            let is_registered = if is_moved { addresses.contains(&address) } else { !addresses.is_empty() };
            Ok((is_registered && progress.nodes > 0 && !is_behind).then_some(cluster))
        };
        wait_for(AGENT.unit, "program the Services", JOIN_TIMEOUT, programmed).await
    }

    /// Returns the token with which the agent joins. A server makes one, because its own is for servers.
    async fn agent_token(&self) -> anyhow::Result<Option<JoinToken>> {
        if self.plan.server.is_none() {
            return Ok(self.token.cloned());
        }
        let request = CreateTokenRequest {
            role: "agent".into(),
            ttl_seconds: OWN_TOKEN_SECONDS,
            single_use: true,
            description: format!("agent of {}", self.plan.name),
        };
        let created = crate::client::verbs::token::create(&admin_session(self.global)?.servers, request).await;
        Ok(Some(created.map_err(request_error)?.parse()?))
    }

    async fn enable_pod_network(&self, settings: &network::EnableArgs) -> anyhow::Result<()> {
        let (session, key) = (admin_session(self.global)?, Key::new(Kind::Node, "", &self.plan.name));
        // The range must avoid the networks in that report.
        let has_report = async || {
            let node = session.get_object(&key).await.map_err(request_error)?;
            Ok(node.as_node().and_then(|node| host::stored_report(node).pod_network))
        };
        wait_for(AGENT.unit, "report the host's networks", JOIN_TIMEOUT, has_report).await?;
        network::enable(&session.servers, settings).await.map(drop).map_err(request_error)
    }

    async fn promote(&self) -> anyhow::Result<()> {
        let (servers, name) = (admin_session(self.global)?.servers, &self.plan.name);
        let voters = async || {
            let status = servers.status().await.map_err(request_error)?;
            let voters: Vec<_> = status.members.iter().filter(|member| member.voter).collect();
            if voters.iter().any(|member| member.name == *name) {
                return Ok(Some(voters.len()));
            }
            let promote = async |channel, request| MembersClient::new(channel).promote(request).await;
            servers.send_admin_change(PromoteRequest { name: name.clone() }, promote).await.map_err(request_error)?;
            Ok(None)
        };
        members::warn_of_two_voters(wait_for(SERVER.unit, "become a voter", CATCH_UP_TIMEOUT, voters).await?);
        Ok(())
    }
}

/// Connects as the administrator to the servers that this host's server knows.
pub fn admin_session(global: &GlobalOptions) -> anyhow::Result<Session> {
    let config = Some(ADMIN_CONFIG.into());
    let admin = GlobalOptions {
        config,
        server: Vec::new(),
        insecure: false,
        context: None,
        token_file: None,
        ..global.clone()
    };
    admin.session().map_err(request_error)
}

/// Says where this host's server saves its backups.
pub fn describe_backups() -> anyhow::Result<String> {
    let server = Installed::read()?.server;
    let every = server.get("backup-every").unwrap_or_else(|| "hour".to_owned());
    Ok(match server.path("backup-dir") {
        Some(directory) => format!(
            "This server saves a backup to {} every {every}. Copy them to another machine, and keep them secret.",
            directory.display()
        ),
        None => format!("This server saves no backups; set backup-dir in {}.", SERVER.config),
    })
}

/// Adds the rules that this command has planned. After an interrupted set-up, any recorded rule may be missing.
fn open_ports(record: &Record, steps: Steps) -> anyhow::Result<()> {
    let mut missing = record.openings.iter().filter(|opening| opening.is_new || record.phase == Phase::Installing);
    missing.try_for_each(|opening| open_port(opening, steps))
}

fn open_port(opening: &Opening, steps: Steps) -> anyhow::Result<()> {
    if steps.begin(&format!("Opening {opening} in the firewall")) { opening.open() } else { Ok(()) }
}

/// Takes the server of a host that stays a node out of the cluster, and deletes it.
async fn remove_server(record: &mut Record, plan: &Plan, steps: Steps) -> anyhow::Result<()> {
    let installed = Installed::read()?;
    if !steps.dry_run && !has_joined(&SERVER) {
        units::stop(SERVER.unit)?;
    }
    let mut found = membership::Membership::default();
    if has_joined(&SERVER) {
        let servers = fairlead_agent::sync::merge_servers(&plan.other_servers, &known_servers(&installed));
        found = membership::examine_member(&installed, &servers).await?;
    }
    if let Some(member) = &found.member
        && steps.begin(&format!("Removing member {}", member.name))
    {
        member.remove_member().await?;
        members::warn_of_two_voters(found.remaining_voters);
    }
    if steps.begin("Stopping the server, and deleting its data and credentials") {
        units::disable(SERVER.unit)?;
        uninstall::remove_server(record, &installed)?;
    }
    Ok(())
}

/// Writes a daemon's settings, and returns whether one that is running may have others.
fn configure(daemon: &Daemon, record: &Record, plan: &Plan, settings: fn(&Plan) -> Settings) -> anyhow::Result<bool> {
    let (path, wanted) = (Path::new(daemon.config), settings(plan));
    let earlier: Vec<Settings> = record.replaced.iter().map(settings).collect();
    let old = read_small_file(path).unwrap_or_default();
    let has_settings = old.parse::<toml::Table>().is_ok_and(|table| !table.is_empty());
    let new =
        if has_settings { config_file::update(&old, &earlier, &wanted)? } else { config_file::render(daemon, &wanted) };
    if new != old {
        files::replace_keeping_access(path, new.as_bytes())
            .with_context(|| format!("failed to write {}", daemon.config))?;
    }
    Ok(new != old || earlier.iter().any(|settings| *settings != wanted))
}

async fn start_daemon(daemon: &Daemon, token: Option<&JoinToken>, must_restart: bool) -> anyhow::Result<()> {
    if let Some(token) = token {
        // A daemon reads its token only when it starts.
        units::stop(daemon.unit)?;
        let group = nix::unistd::Group::from_name(daemon.user)?.with_context(|| format!("no group {}", daemon.user))?;
        let text = token.to_string();
        files::replace_with(Path::new(daemon.token_file), text.as_bytes(), 0o640, Some(group.gid.as_raw()))
            .with_context(|| format!("failed to write {}", daemon.token_file))?;
    }
    if must_restart { units::restart(daemon.unit).await } else { units::start(daemon.unit).await }
}

/// Repeats `attempt` until it returns a value. It fails at once if the unit does.
async fn wait_for<T>(
    unit: &str,
    goal: &str,
    timeout: Duration,
    attempt: impl AsyncFn() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    let _progress = crate::client::progress::Progress::start(&format!("waiting for {unit} to {goal}"));
    loop {
        let cause = match attempt().await {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => String::new(),
            Err(error) => format!(" ({error:#})"),
        };
        let is_running = crate::system::systemd::Unit::read(unit)?.has("ActiveState=active");
        anyhow::ensure!(
            is_running && Instant::now() < deadline,
            "{unit} did not {goal}{cause}{}",
            units::log_tail(unit)
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Lets `fairlead expose` create Services on hosts that have no user's credentials.
async fn allow_node_services(session: &Session) -> anyhow::Result<()> {
    let namespace = modify::read(session, &Key::new(Kind::Namespace, "", DEFAULT_NAMESPACE)).await;
    let (mut namespace, (label, value)) = (namespace.map_err(request_error)?, exposed::NAMESPACE_LABEL);
    namespace["metadata"]["labels"][label] = value.into();
    let writer = ManifestWriter { session, mode: WriteMode::Replace, args: &WriteArgs::default(), subresource: None };
    writer.send(&namespace).await.map(drop).map_err(request_error)
}

/// Returns the servers that a resolver can list, or `None` if it can list all. It cannot name a port, and it does not
/// follow an only server to another address.
fn name_servers(cluster: &ClusterDescription, plan: &Plan) -> Option<Vec<String>> {
    if cluster.members.len() == 1 && plan.server.is_some() && plan.follows_host() {
        return Some(Vec::new());
    }
    let addresses = cluster.members.iter().filter_map(|member| member.dns_address.parse::<SocketAddr>().ok());
    let usable: Vec<_> =
        addresses.filter(|address| address.port() == DNS_PORT).map(|address| address.to_string()).collect();
    (usable.len() < cluster.members.len()).then_some(usable)
}
