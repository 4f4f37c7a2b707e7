//! How the host used its name servers before the set-up: its options, search list and transports. Pure.

use super::links::Link;
use super::resolv_conf::ResolvConf;
use super::resolved_conf::{Level, ResolvedConf};
use super::scopes::{self, Route};
use super::{DROP_IN, HostFiles};
use hickory_proto::rr::Name;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The set-up puts this many search domains first. The last of them is the cluster domain.
const CLUSTER_DOMAINS: usize = 3;
/// The number of search domains that are used.
const MAX_SEARCH_DOMAINS: usize = 16;

/// How queries travel to an upstream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Transport {
    /// UDP, and TCP for large answers.
    #[default]
    Udp,
    Tcp,
    /// Unless it is strict, the certificate is not verified, and UDP is used if the handshake fails.
    Tls {
        name: Option<String>,
        is_strict: bool,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Policy {
    /// The cluster domain, if the host has been set up.
    pub cluster_domain: Option<Name>,
    pub is_installed: bool,
    /// Whether resolv.conf names no server, which stands for one on the local host.
    pub has_no_name_server: bool,
    pub timeout: Option<Duration>,
    pub attempts: Option<u32>,
    pub rotates: bool,
    /// The host's own search domains.
    pub search: Vec<Name>,
    /// The domains that systemd-resolved sends only to certain name servers.
    pub routes: Vec<Route>,
    /// Its global settings without the set-up, and then its links.
    scopes: Vec<Link>,
    /// A name with fewer dots is tried with the search domains first.
    ndots: Option<u32>,
    default_transport: Transport,
    transports: BTreeMap<IpAddr, Transport>,
    /// Name servers whose answers only systemd-resolved may use, because it validates them.
    pub validated: Vec<(IpAddr, String)>,
    /// Whether a link is known to use TLS, but not which.
    pub(super) lacks_links: bool,
}

impl Policy {
    /// Derives the policy. `links` is `None` if systemd-resolved could not be asked, and otherwise begins with its global
    /// settings.
    pub fn new(files: &HostFiles, hostname: &str, links: Option<&[Link]>) -> Self {
        let conf = ResolvConf::parse_effective(files.original_resolv_conf().unwrap_or_default());
        let number = |key: &str| conf.options.iter().rev().find_map(|word| word.strip_prefix(key)?.parse::<u32>().ok());
        let has = |option: &str| conf.options.iter().any(|word| word == option);
        let cluster_domains = cluster_domains(files);
        let search = conf.search_list(hostname).into_iter().filter(|domain| !cluster_domains.contains(domain));
        let mut policy = Self {
            cluster_domain: cluster_domains.last().and_then(|domain| parse_domain(domain)),
            is_installed: files.is_installed(),
            has_no_name_server: files.has_no_name_server(),
            // The bounds are those of glibc.
            timeout: number("timeout:").map(|seconds| Duration::from_secs(seconds.clamp(1, 30).into())),
            attempts: number("attempts:").map(|attempts| attempts.clamp(1, 5)),
            ndots: number("ndots:"),
            search: search.filter_map(|domain| parse_domain(&domain)).take(MAX_SEARCH_DOMAINS).collect(),
            ..Self::default()
        };
        if files.uses_resolved() {
            policy.add_resolved(files, links);
        } else {
            policy.rotates = has("rotate");
            policy.default_transport = if has("use-vc") { Transport::Tcp } else { Transport::Udp };
        }
        policy
    }

    fn add_resolved(&mut self, files: &HostFiles, links: Option<&[Link]>) {
        let original = files.original_resolved_conf();
        self.lacks_links = links.is_none() && files.records_tls();
        let tls = if original.requires_tls { Level::Required } else { Level::Off };
        let unknown = [Link { tls, ..Link::default() }];
        let Some((global, links)) = links.unwrap_or(&unknown).split_first() else { return };
        self.default_transport = transport(global.tls, None);
        // An address that several links have gets the strictest of their settings.
        let mut default_routes: Vec<&Link> = links.iter().filter(|link| link.is_default_route).collect();
        default_routes.sort_by_key(|link| link.tls);
        for link in default_routes {
            for (server, name) in &link.servers {
                self.transports.insert(server.ip, transport(link.tls, name.clone()));
                self.validated.extend((link.dnssec > global.dnssec).then(|| (server.ip, link.name.clone())));
            }
        }
        let servers = original.servers.into_iter().map(|server| (server, None)).collect();
        let global = Link { servers, domains: original.domains, is_default_route: true, ..global.clone() };
        self.scopes = std::iter::once(global).chain(links.iter().cloned()).collect();
        self.set_routes(scopes::for_listener(&self.scopes));
    }

    /// Also routes the names that systemd-resolved would send to its links itself.
    pub fn route_all_names(&mut self) {
        self.set_routes(scopes::for_all_names(&self.scopes));
    }

    fn set_routes(&mut self, routes: Vec<Route>) {
        for link in routes.iter().filter_map(|route| self.scopes.get(route.scope)) {
            for (server, name) in &link.servers {
                self.transports.entry(server.ip).or_insert_with(|| transport(link.tls, name.clone()));
            }
        }
        self.routes = routes;
    }

    pub fn uses_resolved(&self) -> bool {
        !self.scopes.is_empty()
    }

    pub fn transport(&self, address: SocketAddr) -> Transport {
        self.transports.get(&address.ip()).unwrap_or(&self.default_transport).clone()
    }

    /// Returns false if forwarding to this name server of the host could weaken what systemd-resolved does.
    pub fn permits(&self, address: SocketAddr) -> bool {
        !self.is_installed || !(self.lacks_links || self.validated.iter().any(|(ip, _)| *ip == address.ip()))
    }

    /// Returns the names that the C library tries for `name`, in order.
    pub fn candidates(&self, name: &Name) -> Vec<Name> {
        let mut absolute = name.clone();
        absolute.set_fqdn(true);
        let search = self.search.iter().filter(|_| !name.is_fqdn());
        let mut candidates: Vec<Name> = search.filter_map(|domain| name.clone().append_domain(domain).ok()).collect();
        let is_qualified = u32::from(name.num_labels()) > self.ndots.unwrap_or(1);
        candidates.insert(if is_qualified { 0 } else { candidates.len() }, absolute);
        candidates
    }
}

fn transport(level: Level, name: Option<String>) -> Transport {
    match level {
        Level::Off => Transport::Udp,
        _ => Transport::Tls { name, is_strict: level == Level::Required },
    }
}

/// Returns the search domains that the set-up has added.
pub(super) fn cluster_domains(files: &HostFiles) -> Vec<String> {
    let mut domains = match files.resolved_config(DROP_IN) {
        Some(drop_in) => ResolvedConf::parse([drop_in]).domains,
        None => ResolvConf::parse(files.installed_copy.as_deref().unwrap_or_default()).search.unwrap_or_default(),
    };
    domains.truncate(CLUSTER_DOMAINS);
    domains
}

/// Returns `None` for the root, and for text that is not a domain name.
fn parse_domain(text: &str) -> Option<Name> {
    let mut name = Name::from_ascii(text).ok()?.to_lowercase();
    name.set_fqdn(true);
    Some(name).filter(|name| !name.is_root())
}
