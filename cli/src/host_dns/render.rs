//! Renders `/etc/resolv.conf` and the drop-in for systemd-resolved.

use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::resolv_conf::{MAX_NAME_SERVERS, ResolvConf, Server, decode};
use fairlead_server_dns::host_resolvers::resolved_conf::ResolvedConf;
use fairlead_server_dns::host_resolvers::{
    BACKUP, DHCP_COMMENT, DROP_IN, FALLBACK_COMMENT, HostFiles, MARKER, TLS_COMMENT,
};
use std::net::IpAddr;

/// Starts the comment that lists the original's name servers. A program such as a VPN client may save the installed
/// `/etc/resolv.conf` and put it back later, and by then [`BACKUP`] holds that program's file.
const ORIGINAL_COMMENT: &str = "# The original listed:";
/// Starts the comment by which vpnc and OpenConnect recognize their file. Without it, they restore nothing.
const VPN_TAG: &str = "#@";

/// What the host's resolver should use.
pub struct Settings {
    /// One to [`MAX_NAME_SERVERS`] addresses, in order.
    pub name_servers: Vec<IpAddr>,
    /// The cluster domain.
    pub domain: String,
    /// The namespace in which short names resolve.
    pub namespace: String,
    /// Replaces the host's `ndots` option.
    pub ndots: Option<u8>,
}

impl Settings {
    /// Reads the settings of an earlier `dns install` back from the files that it wrote.
    pub fn installed(files: &HostFiles) -> Option<Self> {
        let (servers, search, ndots) = match &files.installed_copy {
            Some(bytes) => {
                let ours = ResolvConf::parse(bytes);
                let original = ResolvConf::parse_effective(files.backup.as_deref().unwrap_or_default());
                let chosen = ndots(&ours).filter(|chosen| Some(*chosen) != ndots(&original));
                (ours.servers, ours.search?, chosen)
            }
            None => {
                let ours = ResolvedConf::parse(files.resolved_config(DROP_IN));
                (ours.servers, ours.domains, None)
            }
        };
        let [first, services, domain, ..] = search.as_slice() else { return None };
        let namespace = first.strip_suffix(&format!(".{services}"))?.to_owned();
        // Those with an interface are the padding.
        let name_servers = servers.iter().filter(|server| server.zone.is_none()).map(|server| server.ip).collect();
        Some(Self { name_servers, domain: domain.clone(), namespace, ndots })
    }

    /// Returns whether the agent's address is one of the name servers.
    pub fn has_node_local(&self) -> bool {
        self.name_servers.contains(&NODE_LOCAL_ADDRESS.into())
    }

    /// Returns the cluster's search domains and then the host's, without duplicates.
    pub fn search_list(&self, host_domains: &[String]) -> Vec<String> {
        let Self { domain, namespace, .. } = self;
        let mut list = vec![format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.clone()];
        for host_domain in host_domains {
            // In resolved.conf, `~ZONE` after `ZONE` would turn the search domain into a routing-only domain.
            let name = host_domain.trim_start_matches('~').trim_end_matches('.');
            if host_domain != "." && !list.iter().any(|listed| listed.eq_ignore_ascii_case(name)) {
                list.push(host_domain.clone());
            }
        }
        list
    }
}

fn ndots(file: &ResolvConf) -> Option<u8> {
    file.options.iter().rev().find_map(|option| option.strip_prefix("ndots:")?.parse().ok())
}

/// Joins `items` with spaces.
pub fn join<T: ToString>(items: &[T]) -> String {
    items.iter().map(T::to_string).collect::<Vec<_>>().join(" ")
}

/// Renders `/etc/resolv.conf`, keeping what it can of the `original`. DHCP has supplied the name servers in `leased`.
pub fn resolv_conf(settings: &Settings, original: &[u8], hostname: &str, leased: Option<&[Server]>) -> String {
    let (text, original) = (decode(original), ResolvConf::parse_effective(original));
    let search = settings.search_list(&original.search_list(hostname));
    // `rotate` would send most queries past the agent. The forwarder rotates its upstreams instead.
    let is_replaced = |option: &str| option == "rotate" || (option.starts_with("ndots:") && settings.ndots.is_some());
    let mut options: Vec<String> = original.options.iter().filter(|option| !is_replaced(option)).cloned().collect();
    options.extend(settings.ndots.map(|ndots| format!("ndots:{ndots}")));
    let mut lines = vec![
        format!("{MARKER} Do not edit. `fairlead dns uninstall` restores the original,"),
        format!("# /{BACKUP}, whose name servers receive the names outside the cluster."),
    ];
    lines.push(format!("{ORIGINAL_COMMENT} {}", join(&original.servers)).trim_end().to_owned());
    lines.extend(text.lines().filter(|line| line.starts_with(VPN_TAG)).map(str::to_owned));
    lines.extend(leased.map(|servers| format!("{DHCP_COMMENT} {}", join(servers))));
    lines.extend(settings.name_servers.iter().map(|address| format!("nameserver {address}")));
    lines.push(format!("search {}", search.join(" ")));
    lines.extend_from_slice(&original.other_lines);
    lines.extend((!options.is_empty()).then(|| format!("options {}", last_values(&options).join(" "))));
    lines.join("\n") + "\n"
}

/// Returns the original name servers that an installed resolv.conf records. One from version 0.3.0 has no record.
pub fn recorded_original(installed: &[u8]) -> Option<Vec<Server>> {
    let text = decode(installed);
    let listed = text.lines().find_map(|line| line.strip_prefix(ORIGINAL_COMMENT))?;
    let lines: String = listed.split_whitespace().map(|server| format!("nameserver {server}\n")).collect();
    Some(ResolvConf::parse(lines.as_bytes()).servers)
}

/// Returns a resolv.conf that lists Fairlead, without the set-up's comments and search domains.
pub fn without_set_up(bytes: &[u8]) -> String {
    let restore = |line: &str| match *line.split_whitespace().collect::<Vec<_>>() {
        ["search", namespace, services, zone, ref own @ ..]
            if services.strip_prefix("svc.") == Some(zone) && namespace.ends_with(services) =>
        {
            (!own.is_empty()).then(|| format!("search {}\n", own.join(" ")))
        }
        _ => (!line.starts_with('#')).then(|| format!("{line}\n")),
    };
    decode(bytes).lines().filter_map(restore).collect()
}

/// Keeps only the last value of each option. That is the one which glibc uses, while musl takes the first on a line.
fn last_values(options: &[String]) -> Vec<&str> {
    let name = |option: &'_ str| option.split(':').next().unwrap_or_default().to_owned();
    let is_last =
        |(index, option): &(usize, &String)| !options[index + 1..].iter().any(|later| name(later) == name(option));
    options.iter().enumerate().filter(is_last).map(|(_, option)| option.as_str()).collect()
}

/// Returns the `original` resolv.conf with other name servers.
pub fn with_name_servers(original: &[u8], servers: &[Server]) -> String {
    let text = decode(original);
    let others = text.lines().filter(|line| line.split_whitespace().next() != Some("nameserver")).map(str::to_owned);
    others.chain(servers.iter().map(|server| format!("nameserver {server}"))).map(|line| line + "\n").collect()
}

/// Ends the drop-in, unless the host has a `Cache=` of its own.
pub const NO_NEGATIVE_CACHE: &str = "\
# systemd-resolved would keep a SERVFAIL for 10 s or more. Fairlead caches failures and denials itself.
Cache=no-negative
";

/// Renders the drop-in, which replaces the global name servers and puts the cluster's search domains first.
pub fn drop_in(settings: &Settings, host_domains: &[String], fallback: &[Server], uses_tls: bool) -> String {
    let mut lines = vec![
        format!("{MARKER} Do not edit. `fairlead dns uninstall` removes this file."),
        "# Fairlead forwards names outside the cluster to the DNS= servers of the other files, and to the links'."
            .into(),
        format!("{FALLBACK_COMMENT} {}", join(fallback)).trim_end().into(),
        "[Resolve]".into(),
        "DNS=".into(),
        format!("DNS={}", join(&settings.name_servers)),
    ];
    lines.splice(3..3, uses_tls.then(|| TLS_COMMENT.to_owned()));
    let padding = padding(&settings.name_servers);
    if !padding.is_empty() {
        lines.push("# Fills the three entries that containers use, so that none is a link's name server.".into());
        lines.push(format!("DNS={}", padding.join(" ")));
    }
    lines.push("Domains=".into());
    lines.push(format!("Domains={}\n", settings.search_list(host_domains).join(" ")));
    lines.join("\n")
}

/// Returns the entries that make the list three long for containers.
///
/// Containers get the global name servers followed by the links'. musl asks the first three at once, and an upstream's
/// NXDOMAIN could win. systemd-resolved drops a repeated address unless it has a different interface index, which it
/// leaves out of its resolv.conf. No interface has these indexes, so systemd-resolved itself skips the entries.
fn padding(name_servers: &[IpAddr]) -> Vec<String> {
    // Container engines remove loopback addresses, and IPv6 addresses unless the container has IPv6.
    let reachable: Vec<&IpAddr> = name_servers.iter().filter(|address| !address.is_loopback()).collect();
    let ipv4: Vec<&IpAddr> = reachable.iter().copied().filter(|address| address.is_ipv4()).collect();
    let kept = if ipv4.is_empty() { reachable } else { ipv4 };
    let Some(address) = kept.first() else { return Vec::new() };
    (kept.len()..MAX_NAME_SERVERS).map(|position| format!("{address}%{}", 2_000_000_000 + position)).collect()
}
