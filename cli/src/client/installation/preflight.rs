//! The checks before `init` and `join` change anything.

use super::addresses::{self, HostAddress};
use super::firewall;
use super::installed::Installed;
use super::layout::{
    ADMIN_LINK, AGENT, DAEMONS, DNS_PORT, FALLBACK_DNS_PORT, GRPC_PORT, HTTPS_PORT, METRICS_PORT, PEER_PORT, SERVER,
};
use super::opening::Opening;
use super::plan::Plan;
use super::record::{Phase, Record};
use super::{HostArgs, require_root, restore};
use crate::client::diagnosis::check::host::{self, ClockSkew, Roles};
use crate::client::diagnosis::check::{host_facts, topic};
use crate::client::diagnosis::findings::{Finding, Level, any_wrong};
use crate::options::read_small_file;
use crate::system::lock::Lock;
use crate::system::{files, systemd};
use anyhow::Context as _;
use fairlead_proto::convert::is_dns1123_subdomain;
use fairlead_server::machine::ranges::Cidrs;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;

const LOCK: &str = "/run/fairlead-setup.lock";
/// How the configuration files of the Ansible roles begin.
const ANSIBLE_HEADER: &str = "# Written by Ansible";

/// Prefixes of the settings that `init` and `join` write or rely on. An environment file may have any other.
const OWN_SETTINGS: [&str; 16] = [
    "name",
    "node-name",
    "node-ip",
    "node-interface",
    "node-port-range",
    "server",
    "join",
    "initial-cluster",
    "data-dir",
    "state-dir",
    "listen-",
    "advertise-",
    "service-cidr",
    "cluster-domain",
    "insecure",
    "token",
];

/// Checks that the host can be changed, and takes the lock unless nothing will be.
pub fn lock_host(dry_run: bool) -> anyhow::Result<Option<Lock>> {
    require_root()?;
    anyhow::ensure!(
        systemd::is_running(),
        "this host does not run systemd, which this command needs for the daemons; run `fairlead server` and `fairlead \
         agent` under your init system instead, as \"Manual set-up\" in the manual describes"
    );
    if dry_run {
        return Ok(None);
    }
    let lock = Lock::try_acquire(LOCK).with_context(|| format!("failed to open {LOCK}"))?;
    lock.map(Some).context("another `fairlead init`, `join` or `leave` is running on this host; wait for it to end")
}

/// Returns the record and plan of an earlier `init` or `join`. Without one, fails if the host was set up in another way.
pub fn earlier_set_up(args: &HostArgs, may_be_restored: bool) -> anyhow::Result<Option<(Record, Plan)>> {
    for daemon in DAEMONS {
        anyhow::ensure!(
            !read_small_file(Path::new(daemon.config)).is_ok_and(|text| text.starts_with(ANSIBLE_HEADER)),
            "Ansible manages this host, so nothing was changed; change the inventory, and run the playbook again"
        );
    }
    let Some(record) = Record::load()? else { return refuse_existing(may_be_restored).map(|()| None) };
    let plan = record.plan.clone().filter(|_| [Phase::Installing, Phase::Complete].contains(&record.phase));
    let Some(plan) = plan else { anyhow::bail!("an earlier `fairlead leave` did not finish; run it again first") };
    require_unchanged("--name", args.name.as_deref(), &plan.name)?;
    // An unfinished set-up has to be completed or undone first.
    if let (Phase::Installing, (_, Some(flag))) = (record.phase, addresses::interpret(args.address.as_deref()))
        && !plan.is_public_address(flag)
    {
        let address = addresses::choose(&addresses::read()?, Some(flag), Some(plan.address))?;
        require_unchanged("--address", Some(&address.ip.to_string()), &plan.address.to_string())?;
    }
    Ok(Some((record, plan)))
}

/// Fails if a repeated command asks for something other than the first one.
pub fn require_unchanged(flag: &str, given: Option<&str>, earlier: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        given.is_none_or(|given| given == earlier),
        "this host was set up with {flag} {earlier}, so nothing was changed; to start over, run `fairlead leave` first"
    );
    Ok(())
}

fn refuse_existing(may_be_restored: bool) -> anyhow::Result<()> {
    let is_restored = may_be_restored && restore::find_restored()?.is_some();
    let mut found = Vec::new();
    for settings in Installed::read()?.both() {
        let daemon = settings.daemon;
        let has_data = settings.has_data() && (daemon.unit == AGENT.unit || !is_restored);
        found.extend(has_data.then(|| format!("{} is not empty", settings.data_dir().display())));
        found.extend((!settings.file.is_empty()).then(|| format!("{} has settings", daemon.config)));
        let own = settings.environment.keys().filter(|key| OWN_SETTINGS.iter().any(|own| key.starts_with(own)));
        found.extend(own.map(|key| format!("{} sets {key}", daemon.environment)));
        let unit = systemd::Unit::read(daemon.unit)?;
        anyhow::ensure!(!unit.has("LoadState=masked"), "{0} is masked; run `systemctl unmask {0}`", daemon.unit);
        found.extend((unit.is_active() || unit.is_enabled()).then(|| format!("{} is running or enabled", daemon.unit)));
    }
    let credentials = DAEMONS.map(|daemon| daemon.token_file).into_iter().chain([ADMIN_LINK]);
    found.extend(credentials.filter(|path| files::is_present(path)).map(|path| format!("{path} exists")));
    found.extend(crate::host_dns::is_installed().then(|| "the resolver is set up for a cluster".to_owned()));
    anyhow::ensure!(
        found.is_empty(),
        "Fairlead is already configured on this host, so nothing was changed. To start over, run `fairlead leave` first.\n  {}",
        found.join("\n  ")
    );
    Ok(())
}

/// Returns the name of this host in the cluster.
pub fn host_name(args: &HostArgs) -> anyhow::Result<String> {
    let name = args.name.clone().map_or_else(crate::options::host_name, Ok)?;
    anyhow::ensure!(
        is_dns1123_subdomain(&name),
        "{name:?} is not a valid name; pass --name with lowercase letters, digits, '-' and '.'"
    );
    let is_shared = args.name.is_none() && name.split('.').next() == Some("localhost");
    anyhow::ensure!(!is_shared, "the hostname {name} is not unique; set another one, or pass --name");
    Ok(name)
}

/// Returns the port on which a server at `address` can answer DNS queries.
pub fn choose_dns_port(address: IpAddr) -> u16 {
    if can_bind_dns(address, DNS_PORT) { DNS_PORT } else { FALLBACK_DNS_PORT }
}

fn can_bind_dns(address: IpAddr, port: u16) -> bool {
    UdpSocket::bind((address, port)).is_ok() && TcpListener::bind((address, port)).is_ok()
}

/// What a host is checked for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    NewCluster,
    /// The Service range is given already.
    ExistingCluster,
    /// The host is a node already.
    Promotion,
}

/// Prints the plan and what is wrong with the host. Returns the firewall rules to add.
pub fn check_host(
    args: &HostArgs,
    plan: &Plan,
    address: &HostAddress,
    purpose: Purpose,
    skew: Option<ClockSkew>,
) -> anyhow::Result<Vec<Opening>> {
    let (name, range) = (&plan.name, &plan.service_cidr);
    println!("  name {name}, address {} ({}), Service range {range}", plan.node_ips(), address.interface);
    let roles = Roles { server: plan.server.is_some(), agent: purpose != Purpose::Promotion };
    let facts = host_facts::collect(roles, Path::new(SERVER.data_dir), Ok(Vec::from_iter(skew)));
    // The units set the limits, and the ports are not those of the defaults.
    let sections = host::evaluate(&host::HostFacts { ports: Vec::new(), ..facts });
    let findings = sections.into_iter().flat_map(|section| section.findings);
    let mut findings: Vec<Finding> = findings.filter(|finding| finding.topic != topic::FILES).collect();
    for overlap in addresses::describe_overlaps(range.parse()?)? {
        let text = format!("the Service range overlaps {overlap}");
        let finding = match purpose == Purpose::NewCluster {
            true => Finding::wrong(text, "choose another --service-cidr; it cannot be changed later"),
            false => Finding::warn(text, "ClusterIPs in that network hide its hosts"),
        };
        findings.push(finding.with_topic(topic::SERVICE_RANGE));
    }
    if let Some(server) = &plan.server {
        if server.dns_port != DNS_PORT {
            println!("  port {DNS_PORT} is in use, so the server answers DNS queries on port {}", server.dns_port);
        }
        findings.extend(check_ports(plan.address, server.dns_port));
    }
    let examination = firewall::examine_plan(plan, args)?;
    findings.extend(examination.findings);
    require_passed(args, &findings)?;
    Ok(examination.openings)
}

/// Like [`check_host`], for only the firewall of a host that is set up already.
pub fn check_firewall(args: &HostArgs, plan: &Plan) -> anyhow::Result<Vec<Opening>> {
    let examination = firewall::examine_plan(plan, args)?;
    require_passed(args, &examination.findings)?;
    Ok(examination.openings)
}

/// Prints what is wrong, and fails unless it is only warnings.
fn require_passed(args: &HostArgs, findings: &[Finding]) -> anyhow::Result<()> {
    for finding in findings.iter().filter(|finding| [Level::Warn, Level::Wrong].contains(&finding.level)) {
        crate::console::write_lines(std::io::stderr(), finding.render(true).trim_end());
    }
    anyhow::ensure!(
        args.skip_checks || !any_wrong(findings.iter()),
        "this host failed a check, so nothing was changed; fix what is marked [wrong], or pass --skip-checks"
    );
    Ok(())
}

/// What `init` would do on this host without flags, for `check --pre`.
pub struct Preview {
    pub address: IpAddr,
    pub dns_port: u16,
    /// `None` if every default range overlaps a network of the host.
    pub service_cidr: Option<Cidrs>,
    /// About the address, the server's ports and the firewall.
    pub findings: Vec<Finding>,
}

/// Returns `None` on a host where `init` does not apply.
pub fn preview() -> Option<Preview> {
    if !systemd::is_running() || require_root().is_err() {
        return None;
    }
    let all = addresses::read().ok()?;
    let mut findings = Vec::new();
    let address = addresses::choose(&all, None, None).or_else(|error| {
        let text = format!("{error:#}");
        let mut lines = text.lines().map(|line| line.trim().to_owned());
        let first = Finding::warn(lines.next().unwrap_or_default(), "`fairlead init` needs one of these flags");
        findings.push(first.with_details(lines.collect()));
        addresses::choose(&all, Some(&all.first().context("no address")?.ip.to_string()), None)
    });
    let address = address.ok()?;
    let dns_port = choose_dns_port(address.ip);
    let blocked = firewall::examine(address.ip, dns_port, None, &HostArgs::default()).findings;
    let admission = firewall::describe_admission(address.ip, dns_port).filter(|_| blocked.is_empty());
    findings.extend(check_ports(address.ip, dns_port).chain(blocked));
    findings.extend(
        admission.map(|_| Finding::note("the firewall keeps strangers out; `init` says how to admit further hosts")),
    );
    Some(Preview { address: address.ip, dns_port, service_cidr: addresses::choose_range(address.ip).ok(), findings })
}

fn check_ports(address: IpAddr, dns_port: u16) -> impl Iterator<Item = Finding> {
    let is_used = |port: &u16| TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port)).is_err();
    let used = [GRPC_PORT, PEER_PORT, HTTPS_PORT, METRICS_PORT].into_iter().filter(is_used);
    used.chain((!can_bind_dns(address, dns_port)).then_some(dns_port)).map(|port| {
        let hint = format!("find it with `ss -lntup 'sport = :{port}'` and stop it, or configure the server by hand");
        Finding::wrong(format!("another process uses port {port}"), hint).with_topic(topic::PORTS)
    })
}
