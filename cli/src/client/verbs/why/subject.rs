//! Finds the Service or the host that the arguments of `why` mean.
//!
//! It reads one server's own state, so that `why` gets as far as naming a lost quorum. The diagnosis reads everything again.

use super::query::{self, Query};
use super::{none_if_not_found, unfiltered, wait_for_missing_quorum};
use crate::client::Session;
use crate::client::diagnosis::findings::Finding;
use crate::client::diagnosis::why::{Diagnosis, ServiceFacts};
use crate::client::failure::Failure;
use crate::client::kinds::{NODES, SERVICES};
use crate::client::local::{LocalNode, objects};
use crate::options::GlobalOptions;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, Object, Service, ServicePort};
use std::net::IpAddr;

/// What `why` diagnoses.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Subject {
    /// A Service, which may not exist, and the port that its client uses.
    Service {
        namespace: String,
        name: String,
        port: Option<u16>,
    },
    Host(String),
}

/// Returns what the `arguments` mean.
///
/// # Errors
/// Fails if they are invalid or mean nothing in the cluster, or if no server responds.
pub(super) async fn find(global: &GlobalOptions, arguments: &[String]) -> Result<Subject, Failure> {
    let (query, directory) = if let Some(node) = LocalNode::open(global) {
        (query::parse(arguments, &node.namespace)?, Directory::of_node(&node))
    } else {
        let mut session = global.session()?;
        session.servers = session.servers.with_stale_reads();
        let query = query::parse(arguments, &session.namespace)?;
        let directory = tokio::select! {
            directory = Directory::fetch(&session, &query) => directory?,
            // The diagnosis of the likeliest Service then reports the quorum.
            _ = wait_for_missing_quorum(&session), if !query.services.is_empty() => Directory::default(),
        };
        (query, directory)
    };
    let subject = directory.resolve(&query)?;
    if let (Subject::Service { .. }, Some(host), None) = (&subject, directory.host(&query), query.port) {
        eprintln!("A host matches too; for that, run `fairlead why host {host}`.");
    }
    Ok(subject)
}

/// Fails the diagnosis if the client uses a port that the Service lacks. Its other ports may work perfectly.
pub(super) fn check_port(facts: &ServiceFacts, port: Option<u16>, diagnosis: &mut Diagnosis) {
    let (Some(port), Some(service)) = (port, &facts.service) else { return };
    // The clients of these connect to the endpoints themselves, on any port.
    let is_direct = service.spec.as_ref().is_some_and(|spec| spec.is_headless() || spec.is_external_name());
    if is_direct || has_port(service, port) {
        return;
    }
    let own: Vec<String> = ports(service).map(|own| format!("{}/{}", own.port, own.protocol)).collect();
    let next = format!("fairlead describe service {} -n {}", facts.name, facts.namespace);
    let text = format!("the Service has no port {port}; it has {}", own.join(", "));
    diagnosis.findings.insert(0, Finding::wrong(text, next.clone()));
    diagnosis.next_command = next;
}

/// The Services and hosts that a query may mean. It can have others too.
#[derive(Default)]
struct Directory {
    services: Vec<Service>,
    /// Each name with the host's addresses.
    hosts: Vec<(String, Vec<String>)>,
}

impl Directory {
    fn of_node(node: &LocalNode) -> Self {
        let view = &node.saved.view;
        let mut hosts: Vec<_> = view.nodes.values().map(|node| (node.name.clone(), node.addresses.clone())).collect();
        hosts.push((node.name.clone(), Vec::new()));
        Self { services: view.services.values().map(|service| objects::service(&service.item())).collect(), hosts }
    }

    /// Reads as little as the query needs. What the user may not read counts as absent.
    async fn fetch(session: &Session, query: &Query) -> Result<Self, Failure> {
        let mut directory = Self::default();
        if query.services.len() == 1 && query.host.is_none() {
            return Ok(directory);
        }
        let services = query.services.iter().map(|(namespace, name)| Key::new(Kind::Service, namespace, name));
        for key in services.chain(query.host.iter().map(|name| Key::new(Kind::Node, "", name))) {
            directory.add(or_nothing(none_if_not_found(session.get_object(&key).await))?);
        }
        if query.address.is_some() {
            directory.add(or_nothing(session.list_stored(&NODES, &unfiltered("")).await)?);
        }
        let may_be_node_port = query.port.is_some() && directory.services.is_empty() && !directory.hosts.is_empty();
        if query.address.is_some() || may_be_node_port {
            directory.add(match session.list_stored(&SERVICES, &unfiltered("")).await {
                Err(failure) if failure.is_forbidden() => {
                    session.list_stored(&SERVICES, &unfiltered(&session.namespace)).await?
                }
                result => result?,
            });
        }
        // A server need not be a node.
        if directory.services.is_empty() && directory.hosts.is_empty() {
            let members = or_nothing(session.servers.status().await)?.members;
            directory.hosts.extend(members.into_iter().map(|member| (member.name, Vec::new())));
        }
        Ok(directory)
    }

    fn add(&mut self, objects: impl IntoIterator<Item = Object>) {
        for object in objects {
            self.services.extend(object.as_service().cloned());
            if let Some(node) = object.as_node() {
                let addresses = node.status.iter().flat_map(|status| &status.addresses);
                let addresses = addresses.map(|entry| entry.address.clone()).collect();
                self.hosts.push((object.metadata().name.clone(), addresses));
            }
        }
    }

    fn resolve(&self, query: &Query) -> Result<Subject, Failure> {
        let service = |(namespace, name), port| Subject::Service { namespace, name, port };
        let exists = |path: &&(String, String)| self.services.iter().any(|service| path_of(service) == **path);
        if let Some(path) = query.services.iter().find(exists) {
            return Ok(service(path.clone(), query.port));
        }
        let mut at_address: Vec<&Service> =
            self.services.iter().filter(|service| query.address.is_some_and(|ip| has_address(service, ip))).collect();
        // Services can share an address, and a host's own address can be an external IP.
        let has_wanted_port = |service: &&Service| query.port.is_some_and(|port| has_port(service, port));
        if at_address.iter().any(has_wanted_port) || self.host(query).is_some() {
            at_address.retain(has_wanted_port);
        }
        match at_address.as_slice() {
            [] => {}
            [only] => return Ok(service(path_of(only), query.port)),
            several => return Err(ambiguity(several)),
        }
        if let Some(host) = self.host(query) {
            let Some(port) = query.port else { return Ok(Subject::Host(host.to_owned())) };
            let has_node_port = |service: &&Service| ports(service).any(|own| own.node_port == i32::from(port));
            let found = self.services.iter().find(has_node_port).map(|found| service(path_of(found), None));
            return found.ok_or_else(|| {
                Failure::local(format!(
                    "{host} is a host, and no Service has the NodePort {port}; for the host, run `fairlead why {host}`"
                ))
            });
        }
        // The diagnosis of a missing Service suggests similar names.
        let missing = query.services.first().map(|path| service(path.clone(), query.port));
        missing.ok_or_else(|| {
            Failure::local(match (query.address, &query.host) {
                (Some(address), _) => format!(
                    "no Service or host has the address {address}; `fairlead get services,pods -A -o wide` lists the \
                     addresses"
                ),
                (None, Some(name)) => format!(
                    "found no host {name:?}; `fairlead get hosts` lists them. For a Service's name in your own DNS, give \
                     its address instead"
                ),
                (None, None) => "that is not the name of a Service; `fairlead get services -A` lists them".to_owned(),
            })
        })
    }

    /// Returns the host that has the query's name or address.
    fn host(&self, query: &Query) -> Option<&str> {
        let is_meant = |(name, addresses): &&(String, Vec<String>)| {
            query.host.as_ref() == Some(name) || query.address.is_some_and(|ip| contains(addresses, ip))
        };
        self.hosts.iter().find(is_meant).map(|(name, _)| name.as_str())
    }
}

/// Treats a refused read as an empty one. The diagnosis reports the refusal if it matters.
fn or_nothing<T: Default>(result: Result<T, Failure>) -> Result<T, Failure> {
    match result {
        Err(Failure::Server(_)) => Ok(T::default()),
        result => result,
    }
}

fn ambiguity(services: &[&Service]) -> Failure {
    let paths = services.iter().map(|service| path_of(service)).map(|(namespace, name)| format!("{namespace}/{name}"));
    Failure::local(format!("several Services share that address; name one: {}", Vec::from_iter(paths).join(", ")))
}

fn path_of(service: &Service) -> (String, String) {
    service.metadata.as_ref().map(|metadata| (metadata.namespace.clone(), metadata.name.clone())).unwrap_or_default()
}

fn ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    service.spec.iter().flat_map(|spec| &spec.ports)
}

fn has_port(service: &Service, port: u16) -> bool {
    ports(service).any(|own| own.port == i32::from(port))
}

fn has_address(service: &Service, address: IpAddr) -> bool {
    let own = service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().chain(&spec.external_ips));
    let ingress = service.status.iter().flat_map(|status| &status.load_balancer).flat_map(|status| &status.ingress);
    contains(own.chain(ingress.map(|entry| &entry.ip)), address)
}

fn contains<'a>(addresses: impl IntoIterator<Item = &'a String>, address: IpAddr) -> bool {
    addresses.into_iter().any(|text| text.parse() == Ok(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::ServiceItem;

    fn service(name: &str, cluster_ip: &str, balancer_ip: &str, port: i32) -> Service {
        objects::service(&ServiceItem {
            namespace: "default".into(),
            name: name.into(),
            cluster_ips: vec![cluster_ip.into()],
            load_balancer_ips: vec![balancer_ip.into()],
            ports: vec![ServicePort { port, node_port: 30_000 + port, protocol: "TCP".into(), ..Default::default() }],
            ..ServiceItem::default()
        })
    }

    fn resolve(line: &str) -> String {
        let directory = Directory {
            services: vec![
                service("shop", "10.96.0.1", "10.0.0.200", 80),
                service("tls", "fd00::2", "10.0.0.200", 443),
                service("db", "10.96.0.3", "10.0.0.12", 543),
            ],
            hosts: vec![("h1.example.com".into(), vec!["10.0.0.11".into()]), ("db".into(), vec!["10.0.0.12".into()])],
        };
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        match directory.resolve(&query::parse(&words, "default").unwrap()) {
            Ok(Subject::Host(name)) => format!("host {name}"),
            Ok(Subject::Service { namespace, name, port }) => format!("{namespace}/{name} {port:?}"),
            Err(failure) => failure.text(),
        }
    }

    #[test]
    fn finds_the_service_or_host() {
        for (line, expected) in [
            ("db", "default/db None"),
            ("host db", "host db"),
            ("node/db", "host db"),
            ("h1.example.com", "host h1.example.com"),
            ("first.shop", "default/shop None"),
            ("missing", "default/missing None"),
            ("10.96.0.1:81", "default/shop Some(81)"),
            ("fd00:0::2", "default/tls None"),
            ("https://10.0.0.200", "default/tls Some(443)"),
            ("10.0.0.12", "host db"),
            ("10.0.0.12:543", "default/db Some(543)"),
            ("10.0.0.12:30080", "default/shop None"),
            ("h1.example.com:30443", "default/tls None"),
        ] {
            assert_eq!(resolve(line), expected, "{line}");
        }
        for (line, expected) in [
            ("10.0.0.200", "name one: default/shop, default/tls"),
            ("10.0.0.11:22", "no Service has the NodePort 22"),
            ("10.9.9.9", "no Service or host has the address 10.9.9.9"),
            ("host shop", "found no host \"shop\""),
        ] {
            assert!(resolve(line).contains(expected), "{line}: {}", resolve(line));
        }
    }

    #[test]
    fn a_port_that_the_service_lacks_is_the_first_failure() {
        let findings = |cluster_ip, port| {
            let facts = ServiceFacts { service: Some(service("shop", cluster_ip, "", 80)), ..ServiceFacts::default() };
            let mut diagnosis = Diagnosis { findings: Vec::new(), next_command: String::new() };
            check_port(&facts, Some(port), &mut diagnosis);
            Vec::from_iter(diagnosis.findings.into_iter().map(|finding| finding.text))
        };
        assert_eq!(findings("10.96.0.1", 8080), ["the Service has no port 8080; it has 80/TCP"]);
        assert!(findings("10.96.0.1", 80).is_empty());
        assert!(findings("None", 8080).is_empty());
    }
}
