//! Decides which steps take a host from its current resolver configuration to the desired one.
//!
//! The steps are ordered so that the original `/etc/resolv.conf` survives an interruption after any of them, and so
//! that running the command again completes the work.

use super::render::{self, Settings};
use super::{other_programs, side_files};
use clap::ValueEnum;
use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::resolv_conf::{NETWORK_MANAGER, ResolvConf, Server};
use fairlead_server_dns::host_resolvers::resolved_conf::ResolvedConf;
use fairlead_server_dns::host_resolvers::{
    BACKUP, DROP_IN, HostFiles, INSTALLED_COPY, NO_ORIGINAL_COMMENT, RESOLV_CONF, ROLE_DROP_IN, own_search_domains,
};
use std::fmt;
use std::path::Path;

/// The unit that answers on the node-local address while the agent is stopped.
pub const STANDBY_UNIT: &str = "fairlead-dns-standby.service";
/// The unit that runs `dns refresh`. The standby pulls it in.
pub const REFRESH_UNIT: &str = "fairlead-dns-refresh.path";
/// The unit of systemd-resolved.
pub const RESOLVED_UNIT: &str = "systemd-resolved.service";
/// Keeps an installed `/etc/resolv.conf` that someone edited. It is outside `/etc/fairlead`, so a purge leaves it.
pub const EDITED_COPY: &str = "etc/resolv.conf.fairlead-edited";
/// musl ignores longer lines in resolv.conf.
const MUSL_MAX_LINE: usize = 254;

/// The values of `--mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Detect what the host uses
    Auto,
    /// Add a drop-in for systemd-resolved
    Resolved,
    /// Rewrite /etc/resolv.conf
    #[value(alias = "resolv_conf")]
    ResolvConf,
}

/// The state of a systemd unit that exists and is not masked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnitState {
    /// Whether it starts at boot.
    pub is_enabled: bool,
    /// Whether it runs or is about to.
    pub is_active: bool,
}

/// What planning needs to know about the host.
#[derive(Default)]
pub struct Host {
    /// The resolver configuration.
    pub files: HostFiles,
    /// The hostname, which may be fully qualified.
    pub hostname: String,
    /// Whether dhclient runs. Debian's rewrites `/etc/resolv.conf` without leaving a comment.
    pub has_dhclient: bool,
    /// Whether systemd runs.
    pub has_systemd: bool,
    /// The state of [`RESOLVED_UNIT`], or `None` if it is unavailable.
    pub resolved: Option<UnitState>,
    /// The state of [`STANDBY_UNIT`], or `None` if it is unavailable.
    pub standby: Option<UnitState>,
    /// Whether [`REFRESH_UNIT`] is available.
    pub has_refresh_unit: bool,
    /// Whether systemd-resolved asks a name server over TLS.
    pub uses_tls: bool,
    /// Whether a mere improvement waits for the next restart of systemd-resolved, because lookups fail during one.
    pub avoids_restart: bool,
    /// The name servers of the newest DHCP lease.
    pub leased: Vec<Server>,
    /// Whether one of the saved name servers has been seen to respond.
    pub is_original_working: bool,
    /// The name servers that work today, if they have been looked for.
    pub current_servers: Option<Vec<Server>>,
}

/// One change to the host. Paths are relative to the root directory.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Creates or replaces a file.
    Write(&'static str, Vec<u8>),
    /// Removes a file.
    Remove(&'static str),
    /// Restarts [`RESOLVED_UNIT`].
    RestartResolved,
    /// Enables and starts [`STANDBY_UNIT`].
    EnableStandby,
    /// Disables and stops [`STANDBY_UNIT`].
    DisableStandby,
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write(path, _) => write!(formatter, "write /{path}"),
            Self::Remove(path) => write!(formatter, "remove /{path}"),
            Self::RestartResolved => write!(formatter, "restart {RESOLVED_UNIT}"),
            Self::EnableStandby => write!(formatter, "enable and start {STANDBY_UNIT}"),
            Self::DisableStandby => write!(formatter, "disable and stop {STANDBY_UNIT}"),
        }
    }
}

/// The changes to make, and what the operator should know about them.
#[derive(Debug, Default)]
pub struct Plan {
    /// The steps in order. Empty if the host is already as desired.
    pub steps: Vec<Step>,
    /// Messages for standard error.
    pub warnings: Vec<String>,
}

/// Resolves [`Mode::Auto`], and checks that the host can be configured in the resulting mode.
///
/// # Errors
/// Fails with an explanation and a remedy if it cannot.
pub fn select_mode(host: &Host, requested: Mode) -> anyhow::Result<Mode> {
    let files = &host.files;
    ensure_readable(files, |_| true)?;
    if requested == Mode::Resolved || (requested == Mode::Auto && files.uses_resolved()) {
        ensure_resolved_is_usable(host)?;
        return Ok(Mode::Resolved);
    }
    // The file of any other program is rewritten where the link leads, and the link stays.
    match &files.resolv_conf_link {
        Some(target) if files.links_to_resolved() => {
            anyhow::bail!("/{RESOLV_CONF} is a symbolic link to {}; use --mode resolved", target.display())
        }
        Some(target) if files.resolv_conf.is_none() => anyhow::bail!(
            "/{RESOLV_CONF} is a symbolic link to {}, which does not exist; start the program that writes it",
            target.display()
        ),
        _ => Ok(Mode::ResolvConf),
    }
}

fn ensure_readable(files: &HostFiles, matters: impl Fn(&Path) -> bool) -> anyhow::Result<()> {
    match files.problems.iter().find(|(path, _)| matters(path)) {
        Some((path, reason)) => anyhow::bail!("failed to read /{}: {reason}", path.display()),
        None => Ok(()),
    }
}

fn ensure_resolved_is_usable(host: &Host) -> anyhow::Result<()> {
    anyhow::ensure!(
        !host.has_systemd || host.resolved.is_some(),
        "{RESOLVED_UNIT} is masked or not installed; start it, or make /{RESOLV_CONF} a regular file and use --mode \
         resolv-conf"
    );
    let original = host.files.original_resolved_conf();
    for (is_required, key) in [(original.requires_tls, "DNSOverTLS"), (original.requires_dnssec, "DNSSEC")] {
        anyhow::ensure!(
            !is_required,
            "systemd-resolved has the global setting {key}=yes, which Fairlead's DNS does not support; move the \
             setting to the network links that need it"
        );
    }
    for (path, bytes) in &host.files.resolved_configs {
        anyhow::ensure!(
            path.file_name() <= Path::new(DROP_IN).file_name() || !ResolvedConf::parse([bytes.as_slice()]).sets_routing,
            "/{} sets DNS= or Domains= and would override /{DROP_IN}; rename it so that it sorts earlier",
            path.display()
        );
    }
    Ok(())
}

/// Plans `dns install` in a mode that [`select_mode`] returned. A set-up in the other mode is removed.
///
/// # Errors
/// Fails if the host's search domains would stop working.
pub fn install(host: &Host, mode: Mode, settings: &Settings) -> anyhow::Result<Plan> {
    ensure_search_fits(&own_search_domains(&host.files, &host.hostname), settings)?;
    let mut plan = Plan::default();
    let is_running = |unit: UnitState| unit.is_enabled && unit.is_active;
    if settings.has_node_local() && host.standby.is_some_and(|unit| !is_running(unit)) {
        plan.steps.push(Step::EnableStandby);
    }
    if mode == Mode::Resolved {
        plan.restore_resolv_conf(host);
        plan.install_drop_in(host, settings);
    } else {
        plan.install_resolv_conf(host, settings);
        plan.remove_drop_ins(host);
    }
    if !settings.has_node_local() {
        plan.disable_standby(host);
        plan.warnings
            .push("this host has no agent, so it resolves no name while all listed servers are unreachable".into());
    } else if host.standby.is_none() {
        plan.warnings.push(format!(
            "{STANDBY_UNIT} is not available; run `fairlead agent dns-standby` to keep {NODE_LOCAL_ADDRESS} answering \
             while the agent is stopped"
        ));
    }
    Ok(plan)
}

/// musl ignores a long search line altogether, also in the copy that a container gets.
fn ensure_search_fits(own: &[String], settings: &Settings) -> anyhow::Result<()> {
    let fits = |domains: &[String]| format!("search {}", domains.join(" ")).len() <= MUSL_MAX_LINE;
    anyhow::ensure!(
        fits(&settings.search_list(own)) || !fits(own),
        "the search line would be longer than {MUSL_MAX_LINE} characters, and musl (Alpine Linux) would lose all its \
         domains, so nothing was changed; remove a search domain from the host's configuration"
    );
    Ok(())
}

/// Plans the way back to the host as it was `before` an installation, which may have stopped at any step.
pub fn undo(before: &Host, now: &Host) -> Vec<Step> {
    let (mut plan, old, new) = (Plan::default(), &before.files, &now.files);
    // The backup exists for as long as the resolv.conf of an installation does.
    plan.set_file(BACKUP, new.backup.as_deref(), old.backup.as_deref().or(new.backup.as_deref()));
    if !old.links_to_resolved() {
        plan.set_file(RESOLV_CONF, new.resolv_conf.as_deref(), old.resolv_conf.as_deref());
    }
    plan.set_file(INSTALLED_COPY, new.installed_copy.as_deref(), old.installed_copy.as_deref());
    plan.set_file(BACKUP, old.backup.as_deref().or(new.backup.as_deref()), old.backup.as_deref());
    let steps_before = plan.steps.len();
    for path in [DROP_IN, ROLE_DROP_IN] {
        plan.set_file(path, new.resolved_config(path), old.resolved_config(path));
    }
    if plan.steps.len() > steps_before {
        plan.restart_resolved(before, false);
    }
    match before.standby.filter(|_| before.standby != now.standby) {
        Some(unit) if unit.is_enabled || unit.is_active => plan.steps.push(Step::EnableStandby),
        Some(_) => plan.disable_standby(now),
        None => {}
    }
    plan.steps
}

/// Plans the part of `dns refresh` that needs no name server: it adopts an `/etc/resolv.conf` that another program has put
/// in place of the installed one.
///
/// # Errors
/// As for [`select_mode`] and [`install`].
pub fn refresh(host: &Host) -> anyhow::Result<Plan> {
    let files = &host.files;
    let (Some(current), Some(settings)) = (other_programs::replacement(files), Settings::installed(files)) else {
        let reordered = other_programs::with_agent_first(files).map(|text| Step::Write(RESOLV_CONF, text.into()));
        return Ok(Plan { steps: Vec::from_iter(reordered), ..Plan::default() });
    };
    let original = other_programs::without_fairlead(current, files);
    if files.links_to_resolved() {
        return install(host, select_mode(host, Mode::Resolved)?, &settings);
    }
    ensure_readable(files, |_| true)?;
    let parsed = ResolvConf::parse_effective(&original);
    ensure_search_fits(&parsed.search_list(&host.hostname), &settings)?;
    let side_files = side_files::observe(&host.files, &host.leased, &parsed);
    let text = render::resolv_conf(&settings, &original, &host.hostname, &side_files).into_bytes();
    // The copy has the settings, so it is replaced last and never removed.
    let mut plan = Plan::default();
    plan.set_file(BACKUP, files.backup.as_deref(), Some(&original));
    plan.steps.push(Step::Write(RESOLV_CONF, text.clone()));
    plan.set_file(INSTALLED_COPY, files.installed_copy.as_deref(), Some(&text));
    Ok(plan)
}

/// Plans `dns uninstall`.
///
/// # Errors
/// Fails if a file that the set-up wrote cannot be read.
pub fn uninstall(host: &Host) -> anyhow::Result<Plan> {
    let files = &host.files;
    let has_copies = files.backup.is_some() || files.installed_copy.is_some();
    ensure_readable(files, |path| {
        [BACKUP, INSTALLED_COPY, DROP_IN, ROLE_DROP_IN].iter().any(|own| path == Path::new(own))
            || (has_copies && path == Path::new(RESOLV_CONF))
    })?;
    let mut plan = Plan::default();
    plan.restore_resolv_conf(host);
    plan.remove_drop_ins(host);
    plan.disable_standby(host);
    Ok(plan)
}

/// Returns whether the host's resolver is configured to use the node-local address.
pub fn lists_node_local(files: &HostFiles) -> bool {
    let mut servers = ResolvConf::parse(files.resolv_conf.as_deref().unwrap_or_default()).servers;
    servers.extend(ResolvedConf::parse(files.resolved_config(DROP_IN)).servers);
    servers.iter().any(|server| server.ip == NODE_LOCAL_ADDRESS)
}

/// Returns whether `/etc/resolv.conf` is a copy of the file in which systemd-resolved lists Fairlead.
pub fn is_copy_of_set_up(files: &HostFiles) -> bool {
    let (listed, fairlead) =
        (ResolvConf::parse(files.resolv_conf.as_deref().unwrap_or_default()), files.fairlead_addresses());
    files.resolv_conf_link.is_none()
        && files.resolved_config(DROP_IN).is_some()
        && listed.servers.iter().any(|server| fairlead.contains(&server.ip))
}

/// Returns whether the drop-in `text` has the domains, the cache setting and all name servers of the installed one.
fn only_extends_drop_in(files: &HostFiles, text: &str) -> bool {
    let old = ResolvedConf::parse(files.resolved_config(DROP_IN));
    let new = ResolvedConf::parse([text.as_bytes()]);
    let is_kept = |server: &Server| new.servers.iter().any(|listed| listed.ip == server.ip);
    let sets_cache = |text: &str| text.contains(render::NO_NEGATIVE_CACHE);
    let installed = String::from_utf8_lossy(files.resolved_config(DROP_IN).unwrap_or_default());
    let drops_cache_setting = sets_cache(&installed) && !sets_cache(text);
    old.domains == new.domains && old.servers.iter().all(is_kept) && !drops_cache_setting
}

impl Plan {
    /// Adds the step that turns the `current` content of a file into the `desired` one. `None` is a missing file.
    fn set_file(&mut self, path: &'static str, current: Option<&[u8]>, desired: Option<&[u8]>) {
        if current != desired {
            self.steps.push(desired.map_or(Step::Remove(path), |bytes| Step::Write(path, bytes.to_vec())));
        }
    }

    fn install_resolv_conf(&mut self, host: &Host, settings: &Settings) {
        let files = &host.files;
        let recovered = other_programs::recovered_original(files);
        let saved = recovered.as_deref().or(files.original_resolv_conf());
        let bytes = saved.unwrap_or_default();
        let original = ResolvConf::parse_effective(bytes);
        let side_files = side_files::decide(files, &host.leased, &original, host.is_original_working);
        let mut text = render::resolv_conf(settings, bytes, &host.hostname, &side_files);
        if files.original_resolv_conf().is_none() && !files.is_backup_lost() {
            text += &format!("{NO_ORIGINAL_COMMENT}\n");
        }
        self.set_file(BACKUP, files.backup.as_deref(), saved);
        if files.resolv_conf.as_deref() == Some(text.as_bytes()) {
            self.set_file(INSTALLED_COPY, files.installed_copy.as_deref(), Some(text.as_bytes()));
        } else {
            self.keep_edits(files);
            // An outdated copy that shares no name server with the file would make it look replaced. Without the copy, the
            // marker identifies the file. Any other copy stays, because `dns refresh` needs it after a crash.
            let listed = ResolvConf::parse(files.installed_copy.as_deref().unwrap_or_default()).servers;
            if !listed.iter().any(|server| settings.name_servers.contains(&server.ip)) {
                self.set_file(INSTALLED_COPY, files.installed_copy.as_deref(), None);
            }
            self.steps.extend([RESOLV_CONF, INSTALLED_COPY].map(|path| Step::Write(path, text.clone().into())));
        }
        let is_refreshed = host.has_refresh_unit && host.standby.is_some() && settings.has_node_local();
        if !is_refreshed && let Some(manager) = original.manager.or(host.has_dhclient.then_some("dhclient")) {
            let remedy = match manager {
                NETWORK_MANAGER => "set rc-manager=unmanaged in the [main] section of NetworkManager.conf",
                "dhclient" => "define an empty make_resolv_conf function in a dhclient enter hook",
                _ => "configure it to leave the file alone",
            };
            self.warnings.push(format!(
                "{manager} may overwrite /{RESOLV_CONF}, and Service names then stop resolving until `fairlead dns \
                 refresh` runs; unless you already have, {remedy}"
            ));
        }
    }

    fn restore_resolv_conf(&mut self, host: &Host) {
        let files = &host.files;
        if let Some(original) = other_programs::recovered_original(files) {
            self.steps.push(Step::Write(RESOLV_CONF, original));
        } else if files.is_resolv_conf_installed() {
            self.keep_edits(files);
            let restored = if files.is_backup_lost() { self.rebuilt(host) } else { self.updated_backup(host) };
            self.set_file(RESOLV_CONF, files.resolv_conf.as_deref(), restored.as_deref());
            if restored.is_none() {
                self.warnings.push(format!("/{BACKUP} does not exist, so the host is left without /{RESOLV_CONF}"));
            }
        } else if is_copy_of_set_up(files) {
            let rebuilt = self.rebuilt(host);
            self.steps.extend(rebuilt.map(|bytes| Step::Write(RESOLV_CONF, bytes)));
        } else if (files.backup.is_some() || files.installed_copy.is_some()) && files.resolv_conf != files.backup {
            self.warnings.push(format!("/{RESOLV_CONF} was replaced after the installation, so it is left as it is"));
        }
        self.set_file(INSTALLED_COPY, files.installed_copy.as_deref(), None);
        self.set_file(BACKUP, files.backup.as_deref(), None);
    }

    /// Returns `/etc/resolv.conf` with working name servers instead of Fairlead, where there is no original to restore.
    fn rebuilt(&mut self, host: &Host) -> Option<Vec<u8>> {
        let (current, servers) = (host.files.resolv_conf.as_deref()?, host.current_servers.as_ref()?);
        self.warnings.push(format!("/{RESOLV_CONF} has no saved original, so it now lists {}", render::join(servers)));
        Some(render::with_name_servers(render::without_set_up(current).as_bytes(), servers).into_bytes())
    }

    /// Returns the original `/etc/resolv.conf`, with the network's current name servers if those have changed.
    fn updated_backup(&mut self, host: &Host) -> Option<Vec<u8>> {
        let (files, backup) = (&host.files, host.files.backup.as_deref()?);
        let saved = ResolvConf::parse(backup).servers;
        let before = side_files::saved_servers(files);
        let has_changed = |current: &&Vec<Server>| !files.has_no_name_server() && **current != before;
        let Some(current) = host.current_servers.as_ref().filter(has_changed) else { return Some(backup.to_vec()) };
        self.warnings.push(format!(
            "the network's name servers have changed, so /{RESOLV_CONF} lists {} instead of {}",
            render::join(current),
            render::join(&saved)
        ));
        let managed = files.network_manager.clone().filter(|copy| ResolvConf::parse(copy).servers == *current);
        Some(managed.unwrap_or_else(|| render::with_name_servers(backup, current).into_bytes()))
    }

    /// Saves the installed `/etc/resolv.conf` before it is overwritten, if someone has edited it.
    fn keep_edits(&mut self, files: &HostFiles) {
        if let (Some(current), Some(installed)) = (&files.resolv_conf, &files.installed_copy)
            && current != installed
            && files.is_resolv_conf_installed()
        {
            self.steps.push(Step::Write(EDITED_COPY, current.clone()));
            self.warnings.push(format!("/{RESOLV_CONF} was edited after the installation; see /{EDITED_COPY}"));
        }
    }

    fn install_drop_in(&mut self, host: &Host, settings: &Settings) {
        let files = &host.files;
        // Without its link, nothing would say that a name server needs TLS.
        let fallback = files.recorded_fallback().unwrap_or_else(|| files.original_servers());
        let fallback = if host.uses_tls { Vec::new() } else { fallback };
        let mut text = render::drop_in(settings, &files.original_resolved_conf().domains, &fallback, host.uses_tls);
        if !files.sets_resolved_cache() {
            text.push_str(render::NO_NEGATIVE_CACHE);
        }
        let steps_before = self.steps.len();
        self.set_file(DROP_IN, files.resolved_config(DROP_IN), Some(text.as_bytes()));
        self.set_file(ROLE_DROP_IN, files.resolved_config(ROLE_DROP_IN), None);
        // An earlier run may have ended between writing the file and the restart.
        let in_use = ResolvConf::parse(files.resolved_uplinks.as_deref().unwrap_or_default()).servers;
        let is_loaded = settings.name_servers.iter().all(|address| in_use.iter().any(|server| server.ip == *address));
        let has_changed = self.steps.len() > steps_before;
        let is_working = host.resolved.is_some_and(|unit| unit.is_active)
            && in_use.iter().any(|server| server.ip == NODE_LOCAL_ADDRESS);
        if host.avoids_restart && is_working && only_extends_drop_in(files, &text) {
            if has_changed {
                self.warnings.push(format!("the additions to /{DROP_IN} take effect when systemd-resolved restarts"));
            }
        } else if has_changed || !is_loaded {
            self.restart_resolved(host, true);
        }
        if settings.ndots.is_some() {
            self.warnings.push("--ndots has no effect, because systemd-resolved has no such setting".into());
        }
        if !files.links_to_resolved() {
            self.warnings.push(format!(
                "/{RESOLV_CONF} is not a link to /run/systemd/resolve/stub-resolv.conf, so programs that read it do \
                 not get the search domains"
            ));
        }
    }

    fn remove_drop_ins(&mut self, host: &Host) {
        let steps_before = self.steps.len();
        for path in [DROP_IN, ROLE_DROP_IN] {
            self.set_file(path, host.files.resolved_config(path), None);
        }
        if self.steps.len() > steps_before {
            self.restart_resolved(host, false);
        }
    }

    fn restart_resolved(&mut self, host: &Host, even_if_stopped: bool) {
        if !host.has_systemd {
            self.warnings.push("systemd is not running; restart systemd-resolved to apply the change".into());
        } else if host.resolved.is_some_and(|unit| unit.is_active || even_if_stopped) {
            self.steps.push(Step::RestartResolved);
        }
    }

    fn disable_standby(&mut self, host: &Host) {
        if host.standby.is_some_and(|unit| unit.is_enabled || unit.is_active) {
            self.steps.push(Step::DisableStandby);
        }
    }
}
