//! Lets the pod network through firewalld, which has a table of its own that the agent's rules cannot override.
//!
//! The policies name no sources. The agent's table admits only nodes to the same destinations, and follows them as they change.

use super::engine::{Engine, QUERY_TIMEOUT, run};
use crate::client::installation::Steps;
use crate::system::command;
use fairlead_agent::EngineSettings;
use fairlead_proto::model::pod_network::{VXLAN_PORT, WIREGUARD_PORT};

const PROGRAM: &str = "firewall-cmd";
const PODS_POLICY: &str = "fairlead-pods";
const TUNNEL_POLICY: &str = "fairlead-tunnel";

fn query(arguments: &[&str]) -> Option<String> {
    command::run(PROGRAM, arguments, "", QUERY_TIMEOUT).ok()
}

/// Adds the policies if firewalld runs. Without `may_open`, it only prints the commands.
pub(super) fn open(settings: &EngineSettings, may_open: bool, steps: Steps) -> anyhow::Result<()> {
    let Some(active) = query(&["--get-policies"]) else { return Ok(()) };
    let mut to_pods = Vec::new();
    for cidr in &settings.cluster_cidrs {
        let family = if cidr.addr().is_ipv4() { "ipv4" } else { "ipv6" };
        to_pods.push(format!("rich-rule=rule family={family} destination address={cidr} accept"));
    }
    let to_tunnel = [format!("port={VXLAN_PORT}-{WIREGUARD_PORT}/udp")];
    let mut commands = missing_commands(&active, PODS_POLICY, "ANY", &to_pods);
    commands.extend(missing_commands(&active, TUNNEL_POLICY, "HOST", &to_tunnel));
    if commands.is_empty() {
        return Ok(());
    }
    if may_open {
        for arguments in &commands {
            run(steps, PROGRAM, &arguments.iter().map(String::as_str).collect::<Vec<_>>())?;
        }
        return reload(steps);
    }
    eprintln!("warning: firewalld blocks pod traffic from other nodes; repeat this with --open-firewall, which runs:");
    let quote = |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    for arguments in &commands {
        eprintln!("  {PROGRAM} {}", arguments.iter().map(quote).collect::<Vec<_>>().join(" "));
    }
    eprintln!("  {PROGRAM} --reload");
    eprintln!(
        "The agent's own rules keep all but the nodes from the pods and the tunnel, so a new node needs no rule."
    );
    Ok(())
}

/// Returns the arguments of the commands that give a policy these `rules`, each written as after `--add-`.
fn missing_commands(active: &str, name: &str, egress_zone: &str, rules: &[String]) -> Vec<Vec<String>> {
    let policy = format!("--policy={name}");
    let change = |option: String| vec!["--permanent".to_owned(), policy.clone(), option];
    let mut commands = Vec::new();
    if !active.split_whitespace().any(|known| known == name) {
        commands.push(vec!["--permanent".to_owned(), format!("--new-policy={name}")]);
        commands.push(change("--add-ingress-zone=ANY".to_owned()));
        commands.push(change(format!("--add-egress-zone={egress_zone}")));
    }
    let missing = rules.iter().filter(|rule| query(&[&policy, &format!("--query-{rule}")]).is_none());
    commands.extend(missing.map(|rule| change(format!("--add-{rule}"))));
    commands
}

/// Returns the pod network's policies that exist.
pub(super) fn installed_policies() -> Vec<&'static str> {
    let listed = query(&["--permanent", "--get-policies"]).unwrap_or_default();
    [PODS_POLICY, TUNNEL_POLICY].into_iter().filter(|name| listed.split_whitespace().any(|it| it == *name)).collect()
}

pub(super) fn remove(policies: &[&str], steps: Steps) -> anyhow::Result<()> {
    for name in policies {
        run(steps, PROGRAM, &["--permanent", &format!("--delete-policy={name}")])?;
    }
    if policies.is_empty() { Ok(()) } else { reload(steps) }
}

/// Only a reload makes firewalld use or forget a policy. It also discards the rules of podman's running containers,
/// which podman does not notice. Docker restores its own.
fn reload(steps: Steps) -> anyhow::Result<()> {
    run(steps, PROGRAM, &["--reload"])?;
    if Engine::Podman.is_installed() && Engine::Podman.has_running_containers() {
        run(steps, Engine::Podman.program(), &["network", "reload", "--all"])?;
    }
    Ok(())
}
