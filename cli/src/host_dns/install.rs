//! `dns install`: examines the host, changes it, and undoes the change if it has cost the host a name.

use super::plan::{self, Host, Mode};
use super::render::{self, Settings};
use super::verify::{self, Baseline};
use super::{InstallArgs, Report, cluster, inspect_host, lock, probe, run_steps, summarize, upstreams, warn};
use crate::options::GlobalOptions;
use fairlead_proto::convert::is_dns1123_label;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_server_dns::host_resolvers::resolv_conf::DNS_PORT;
use fairlead_server_dns::host_resolvers::{Protection, leased_servers, own_search_domains};
use fairlead_server_dns::inspect::{self, Request, WORK_TIME};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

pub(super) async fn install(global: &GlobalOptions, args: InstallArgs) -> anyhow::Result<()> {
    let report = if args.is_part_of_set_up { Report::Nothing } else { Report::EveryStep };
    let named = global.namespace.clone().filter(|name| !name.is_empty());
    if let Some(name) = &named {
        anyhow::ensure!(is_dns1123_label(name), "--namespace: {name:?} is not a valid namespace name");
    }
    let _lock = lock().await?;
    let mut host = inspect_host()?;
    let earlier = Settings::installed(&host.files);
    if let Some(earlier) = &earlier {
        warn_about_dropped_flags(&host, earlier, &args);
    }
    let earlier_namespace = earlier.map(|settings| settings.namespace);
    let namespace = named.or(earlier_namespace).unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    let mode = plan::select_mode(&host, args.mode)?;
    host.uses_tls = uses_tls(&host, mode).await?;
    host.leased = leased_servers(Path::new("/"));
    let cluster = cluster::discover(global, args.state_dir, args.cluster_domain).await?;
    let own = upstreams::own(&host.files).await;
    let needs =
        probe::Needs { upstreams: &own, uses_tls: host.uses_tls, allows_other_upstreams: args.allow_other_upstreams };
    let name_servers = probe::select_name_servers(&cluster, &needs).await?;
    let has_chosen_servers = !args.is_part_of_set_up && global.server.iter().any(|server| !server.is_empty());
    let settings = Settings {
        name_servers,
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
    let hidden = find_hidden_names(&settings).await;
    if args.dry_run || plan.steps.is_empty() {
        hidden.iter().for_each(|(name, addresses)| warn_hidden(name, &render::join(addresses)));
        run_steps(&plan.steps, args.dry_run, report)?;
        summarize(&plan.steps, "configured", args.dry_run, report);
        return Ok(());
    }
    let names = hidden.iter().map(|(name, _)| name.clone()).chain(cluster.server_names).chain(args.verify);
    let domains = own_search_domains(&host.files, &host.hostname);
    let mut baseline = Baseline::record(names.chain([host.hostname.clone()]).collect(), &domains).await;
    for (name, outside) in &hidden {
        // On a host that is set up already, the look-up has found the Service.
        let addresses = baseline.take(name).filter(|_| !host.files.is_installed()).map(Vec::from_iter);
        let addresses = addresses.or_else(|| host.files.is_installed().then(|| outside.clone()));
        addresses.into_iter().for_each(|addresses| warn_hidden(name, &render::join(&addresses)));
    }
    let led_back = upstreams::leading_to_fairlead(&own, false).await;
    let result = match run_steps(&plan.steps, false, report) {
        Ok(()) => find_harm(&baseline, &own, &led_back).await,
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        return match run_steps(&plan::undo(&host, &inspect_host()?), false, report) {
            Ok(()) => Err(error.context("the host's resolver is as it was")),
            Err(undo) => Err(error.context(format!("{undo:#}; run `fairlead dns uninstall`"))),
        };
    }
    if (host.has_systemd || mode == Mode::ResolvConf)
        && !verify::resolves(&format!("ns.dns.{}.", settings.domain)).await
    {
        warn("this host's programs do not resolve cluster names; check the hosts line of /etc/nsswitch.conf");
    }
    summarize(&plan.steps, "configured", false, report);
    Ok(())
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

/// Asks the first name server which Services have a short name that resolves outside the cluster too.
async fn find_hidden_names(settings: &Settings) -> Vec<(String, Vec<std::net::IpAddr>)> {
    let Some(first) = settings.name_servers.first() else { return Vec::new() };
    let request = Request::Hidden(settings.namespace.clone());
    let report = inspect::ask((*first, DNS_PORT).into(), &request, WORK_TIME + Duration::from_secs(1)).await;
    let report = report.ok().flatten().unwrap_or_default();
    if report.left_out > 0 {
        warn(&format!("{} Service names were not compared with this host's own short names", report.left_out));
    }
    report.hidden
}

fn warn_hidden(name: &str, addresses: &str) {
    warn(&format!(
        "a Service hides this host's own name {name} ({addresses}); use the full name for that, rename the Service, or \
         choose another --namespace"
    ));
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
