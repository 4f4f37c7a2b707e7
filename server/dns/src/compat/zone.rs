//! The released form of a parsed name, and the methods of [`Zone`] that use it or build names.

use crate::name::{self, ClusterName};
use crate::zone::Zone;
use fairlead_proto::model::Key;
use fairlead_proto::v1::Kind;
use hickory_proto::rr::Name;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ZoneName {
    Apex,
    Version,
    NameServers,
    NameServer,
    Services,
    Pods,
    Namespace(String),
    Service(Key),
    Endpoint(Key, String),
    Protocol(Key, &'static str),
    Port(Key, &'static str, String),
    Nowhere,
}

#[doc(hidden)]
impl Zone {
    pub fn place(&self, name: &Name) -> Option<ZoneName> {
        let key = |service: &str| {
            let (name, namespace) = service.split_once('.').unwrap_or_default();
            Key::new(Kind::Service, namespace, name)
        };
        Some(match name::parse(&name::relative_name(&self.apex, name)?) {
            ClusterName::Apex => ZoneName::Apex,
            ClusterName::Version => ZoneName::Version,
            ClusterName::NameServer => ZoneName::NameServer,
            ClusterName::Branch("dns") => ZoneName::NameServers,
            ClusterName::Branch("svc") => ZoneName::Services,
            ClusterName::Branch(_) => ZoneName::Pods,
            ClusterName::Namespace(namespace) => ZoneName::Namespace(namespace.to_owned()),
            ClusterName::Service(service) => ZoneName::Service(key(service)),
            ClusterName::Endpoint { service, label } => ZoneName::Endpoint(key(service), label.to_owned()),
            ClusterName::Port { service, protocol, port: None } => ZoneName::Protocol(key(service), protocol),
            ClusterName::Port { service, protocol, port: Some(port) } => {
                ZoneName::Port(key(service), protocol, port.to_owned())
            }
            ClusterName::PodNamespace(_) | ClusterName::Pod { .. } | ClusterName::Invalid => ZoneName::Nowhere,
        })
    }

    pub fn mailbox(&self) -> Name {
        self.subdomain(&["hostmaster"])
    }

    pub fn service(&self, service: &Key) -> Name {
        self.subdomain(&[&service.name, &service.namespace, "svc"])
    }

    pub fn endpoint(&self, service: &Key, endpoint: &str) -> Name {
        self.subdomain(&[endpoint, &service.name, &service.namespace, "svc"])
    }
}
