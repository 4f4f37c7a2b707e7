//! `dns install`: examines the host, changes it, and undoes the change if it has cost the host a name.

use super::apply::Outdated;
use super::cluster::{self, Cluster};
use super::plan::{self, Host, Mode, Plan, Step};
use super::probe::{self, Verdicts};
use super::render::{self, Settings};
use super::verify::Baseline;
use super::{
    InstallArgs, Report, differences, inspect_host, live, lock, other_programs, repeat_if_outdated, run_steps,
    summarize, upstreams, warn,
};
use crate::options::GlobalOptions;
use fairlead_proto::convert::is_dns1123_label;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_server_dns::host_resolvers::resolv_conf::MAX_NAME_SERVERS;
use fairlead_server_dns::host_resolvers::{ForwardingVpn, Protection, RESOLV_CONF, leased_servers, own_search_domains};
use fairlead_server_dns::inspect::Request;
use fairlead_server_dns::internal::Needs;
use std::net::SocketAddr;
use std::path::Path;

/// The VPN whose `/etc/resolv.conf` never has an `options` line.
const VPN_WITHOUT_OPTIONS: &str = "Tailscale";

pub(super) async fn install(global: &GlobalOptions, args: InstallArgs) -> anyhow::Result<()> {
    let named = global.namespace.clone().filter(|name| !name.is_empty());
    if let Some(name) = &named {
        anyhow::ensure!(is_dns1123_label(name), "--namespace: {name:?} is not a valid namespace name");
    }
    let _lock = lock().await?;
    repeat_if_outdated(|| try_install(global, &args, named.clone())).await
}

/// `named` is the namespace that the user has chosen.
async fn try_install(global: &GlobalOptions, args: &InstallArgs, named: Option<String>) -> anyhow::Result<()> {
    let report = if args.is_part_of_set_up { Report::Nothing } else { Report::EveryStep };
    let mut host = inspect_host()?;
    let earlier = Settings::installed(&host.files);
    if let Some(earlier) = &earlier {
        warn_about_dropped_flags(&host, earlier, args);
    }
    let earlier_namespace = earlier.map(|settings| settings.namespace);
    let namespace = named.or(earlier_namespace).unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    let mode = plan::select_mode(&host, args.mode)?;
    host.uses_tls = uses_tls(&host, mode).await?;
    host.leased = leased_servers(Path::new("/"));
    host.is_original_working = upstreams::is_undecided_original_working(&host).await;
    let cluster = cluster::discover(global, args.state_dir.clone(), args.cluster_domain.clone()).await?;
    let own = upstreams::own(&host.files).await;
    let needs = Needs { upstreams: &own, uses_tls: host.uses_tls, allows_other_upstreams: args.allow_other_upstreams };
    let Verdicts { passed, differing, .. } = find_name_servers(&cluster, &needs).await?;
    let has_chosen_servers = !args.is_part_of_set_up && global.server.iter().any(|server| !server.is_empty());
    let settings = Settings {
        name_servers: passed.into_iter().take(MAX_NAME_SERVERS).collect(),
        left_out: differing,
        follows_members: cluster.is_node && !has_chosen_servers,
        allows_other_upstreams: args.allow_other_upstreams,
        domain: cluster.domain,
        namespace,
        ndots: args.ndots,
    };
    // Look-ups fail while systemd-resolved restarts, so only servers that the user has named take effect at once.
    host.avoids_restart = args.is_part_of_set_up || settings.follows_members;
    let plan = plan::install(&host, mode, &settings)?;
    report.line(&format!("name servers: {}", render::join(&settings.name_servers)));
    report.line(&format!("search domains: {}", settings.search_list(&[]).join(" ")));
    plan.warnings.iter().for_each(|warning| warn(warning));
    let vpn = ForwardingVpn::find(Path::new("/"));
    if settings.ndots.is_some() && vpn.is_some_and(|vpn| vpn.name == VPN_WITHOUT_OPTIONS) {
        warn(&format!(
            "--ndots has no effect while {VPN_WITHOUT_OPTIONS} manages /etc/resolv.conf, because it drops options"
        ));
    }

    let all_names = Request::Hidden(settings.namespace.clone());
    if args.dry_run {
        let comparison = live::compare(&settings, all_names).await;
        differences::short_names(&comparison).iter().for_each(|difference| warn(&difference.to_string()));
        run_steps(&plan.steps, &host.files, true, report)?;
    } else {
        if !plan.steps.is_empty() {
            let names = [cluster.server_names, args.verify.clone()].concat();
            let baseline = record_baseline(&host, &settings, names).await;
            apply_or_undo(&host, &plan, &baseline, &own, report).await?;
        }
        live::report_differences(&settings, all_names).await;
    }
    summarize(&plan.steps, "configured", args.dry_run, report);
    Ok(())
}

/// Tests the candidates, and warns of those that are left out.
///
/// # Errors
/// Fails if none passes. The error gives the reason and the remedy for each.
async fn find_name_servers(cluster: &Cluster, needs: &Needs<'_>) -> anyhow::Result<Verdicts> {
    let verdicts = probe::test_name_servers(cluster, needs).await;
    if verdicts.passed.is_empty() {
        anyhow::ensure!(
            !verdicts.failures.is_empty(),
            "found no agent and no server address on this host; start the agent, or set --server IP[,IP...]"
        );
        anyhow::bail!("no usable name server, so nothing was changed\n  {}", verdicts.failures.join("\n  "));
    }
    verdicts.failures.iter().for_each(|failure| warn(&format!("leaving out {failure}")));
    Ok(verdicts)
}

/// Looks up `names` and the host's own. Those that a Service is going to take over are left out, and only warned of.
async fn record_baseline(host: &Host, settings: &Settings, mut names: Vec<String>) -> Baseline {
    let comparison = live::compare(settings, Request::Hidden(settings.namespace.clone())).await;
    let clashing = [comparison.hidden_names, comparison.contested_names].concat();
    names.push(host.hostname.clone());
    names.retain(|name| !clashing.iter().any(|clash| clash.name == *name));
    Baseline::record(names, &own_search_domains(&host.files, &host.hostname)).await
}

/// Carries out the plan, and undoes it if that fails or does harm. `own` has the host's own name servers.
async fn apply_or_undo(
    host: &Host,
    plan: &Plan,
    baseline: &Baseline,
    own: &[SocketAddr],
    report: Report,
) -> anyhow::Result<()> {
    let led_back = upstreams::leading_to_fairlead(own, false).await;
    let (result, has_run_all) = match run_steps(&plan.steps, &host.files, false, report) {
        Ok(()) => (find_harm(baseline, own, &led_back).await, true),
        Err(error) => (Err(error), false),
    };
    let Err(error) = result else { return Ok(()) };
    let changed = inspect_host()?;
    let mut undo = plan::undo(host, &changed);
    // A file that another program has written meanwhile, such as a new lease, is newer than the one from before.
    if error.is::<Outdated>() || (has_run_all && other_programs::replacement(&changed.files).is_some()) {
        undo.retain(|step| !matches!(step, Step::Write(RESOLV_CONF, _) | Step::Remove(RESOLV_CONF)));
    }
    match run_steps(&undo, &changed.files, false, report) {
        Ok(()) => Err(error.context("the host's resolver is as it was")),
        Err(undo) => Err(error.context(format!("{undo:#}; run `fairlead dns uninstall`"))),
    }
}

/// Names the flags of the `earlier` command that this one lacks. They are not kept, because leaving one out is the only
/// way to withdraw it.
fn warn_about_dropped_flags(host: &Host, earlier: &Settings, args: &InstallArgs) {
    let warn_about = |flag: &str| warn(&format!("the earlier {flag} no longer applies; pass it again to keep it"));
    if let (Some(ndots), None) = (earlier.ndots, args.ndots) {
        warn_about(&format!("--ndots {ndots}"));
    }
    if earlier.allows_other_upstreams && !args.allow_other_upstreams {
        warn_about("--allow-other-upstreams");
    }
    let selects_resolved = args.mode == Mode::Auto && host.files.uses_resolved();
    if selects_resolved && host.files.is_resolv_conf_installed() {
        warn_about("--mode resolv-conf");
    }
}

/// Returns whether systemd-resolved encrypts names that it would also send to Fairlead.
///
/// # Errors
/// Fails if the set-up would weaken its validation or encryption.
pub(super) async fn uses_tls(host: &Host, mode: Mode) -> anyhow::Result<bool> {
    if !host.files.uses_resolved() {
        return Ok(false);
    }
    let protection = match Protection::read().await {
        Ok(protection) => protection,
        Err(error) if host.resolved.is_some_and(|unit| unit.is_active) && Path::new("/run/dbus").exists() => {
            anyhow::bail!(
                "failed to read the link settings of systemd-resolved ({error}), so DNSOverTLS= and DNSSEC= could be \
             bypassed; check `resolvectl status`"
            )
        }
        Err(_) => Protection::default(),
    };
    if let Some(link) = protection.validating_link {
        anyhow::bail!(
            "systemd-resolved validates DNSSEC on {link}, but would accept Fairlead's answers for the same names \
             without validation, so nothing was changed; route the link's domains to it alone (DNSDefaultRoute=no), \
             or use DNSSEC=allow-downgrade both globally and on the link"
        );
    }
    let bypasses_resolved = mode == Mode::ResolvConf && host.files.original_resolved_conf().requires_dnssec;
    anyhow::ensure!(!bypasses_resolved, "--mode resolv-conf would bypass the DNSSEC validation of systemd-resolved");
    Ok(protection.uses_tls)
}

/// Fails if a look-up has got worse, or if more of the host's `own` name servers lead to Fairlead than `led_back` before.
async fn find_harm(baseline: &Baseline, own: &[SocketAddr], led_back: &[SocketAddr]) -> anyhow::Result<()> {
    let looping = upstreams::leading_to_fairlead(own, true).await;
    if let Some(server) = looping.iter().find(|server| !led_back.contains(server)) {
        anyhow::bail!(
            "the name server on {} takes its upstreams from /etc/resolv.conf, so it and Fairlead would forward to each \
             other; give it upstreams of its own (for dnsmasq, no-resolv and server=IP), and run this again",
            server.ip()
        );
    }
    let worse = baseline.compare().await;
    anyhow::ensure!(
        worse.is_empty(),
        "the set-up made look-ups worse; check the --dns-upstream of the agent and the servers\n  {}",
        worse.join("\n  ")
    );
    Ok(())
}
