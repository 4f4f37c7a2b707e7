//! Predicates for the fields of a Service that Kubernetes defines as strings.

use crate::v1::{ServiceItem, ServiceSpec};

/// The `clusterIP` of a headless Service.
pub const CLUSTER_IP_NONE: &str = "None";
const LOCAL_POLICY: &str = "Local";

/// A Service's `spec.type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServiceType {
    /// Reachable from within the cluster.
    ClusterIp,
    /// Also reachable at a port of every node.
    NodePort,
    /// Also reachable at an address of its own.
    LoadBalancer,
    /// Only a DNS alias.
    ExternalName,
}

impl ServiceType {
    /// Parses the value of `spec.type`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        [Self::ClusterIp, Self::NodePort, Self::LoadBalancer, Self::ExternalName]
            .into_iter()
            .find(|candidate| candidate.as_str() == text)
    }

    /// Returns the value of `spec.type`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::ClusterIp => "ClusterIP",
            Self::NodePort => "NodePort",
            Self::LoadBalancer => "LoadBalancer",
            Self::ExternalName => "ExternalName",
        }
    }

    pub(crate) fn has_node_ports(self) -> bool {
        matches!(self, Self::NodePort | Self::LoadBalancer)
    }
}

impl ServiceSpec {
    /// Returns the type, or `None` if it is invalid or has not been defaulted yet.
    #[must_use]
    pub fn service_type(&self) -> Option<ServiceType> {
        ServiceType::parse(&self.r#type)
    }

    /// Returns whether the type is LoadBalancer.
    #[must_use]
    pub fn is_load_balancer(&self) -> bool {
        self.service_type() == Some(ServiceType::LoadBalancer)
    }

    /// Returns whether the type is ExternalName.
    #[must_use]
    pub fn is_external_name(&self) -> bool {
        self.service_type() == Some(ServiceType::ExternalName)
    }

    /// Returns whether the Service has no ClusterIP, so that clients find its pods through DNS.
    #[must_use]
    pub fn is_headless(&self) -> bool {
        self.cluster_ip == CLUSTER_IP_NONE || self.cluster_ips.first().is_some_and(|first| first == CLUSTER_IP_NONE)
    }

    /// Returns whether `internalTrafficPolicy` is Local.
    #[must_use]
    pub fn is_internal_traffic_local(&self) -> bool {
        self.internal_traffic_policy.as_deref() == Some(LOCAL_POLICY)
    }

    /// Returns whether `externalTrafficPolicy` is Local.
    #[must_use]
    pub fn is_external_traffic_local(&self) -> bool {
        self.external_traffic_policy == LOCAL_POLICY
    }

    /// Returns whether `sessionAffinity` is ClientIP.
    #[must_use]
    pub fn has_client_ip_affinity(&self) -> bool {
        self.session_affinity == "ClientIP"
    }
}

impl ServiceItem {
    /// Returns whether the Service's type uses NodePorts.
    #[must_use]
    pub fn has_node_ports(&self) -> bool {
        ServiceType::parse(&self.r#type).is_some_and(ServiceType::has_node_ports)
    }
}
