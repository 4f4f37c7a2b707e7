//! `describe` output for v1 Endpoints and EndpointSlices.

use super::{add_metadata, join_or_none, or_none};
use crate::client::output::{array_at, i64_at, str_at};
use crate::client::table::Description;
use serde_json::Value;

/// Adds the fields of a v1 Endpoints object to `description`.
pub fn describe_endpoints(value: &Value, description: &mut Description) {
    add_metadata(value, description);
    description.line("Subsets:");
    for subset in array_at(value, "/subsets") {
        let join_addresses = |pointer: &str| {
            let addresses: Vec<&str> = array_at(subset, pointer).iter().map(|address| str_at(address, "/ip")).collect();
            or_none(&addresses.join(",")).to_owned()
        };
        description.line(format!("  Addresses:\t{}", join_addresses("/addresses")));
        description.line(format!("  NotReadyAddresses:\t{}", join_addresses("/notReadyAddresses")));
        if !array_at(subset, "/ports").is_empty() {
            description.line("  Ports:");
            description.line("    Name\tPort\tProtocol");
            description.line("    ----\t----\t--------");
            for port in array_at(subset, "/ports") {
                let name = if str_at(port, "/name").is_empty() { "<unset>" } else { str_at(port, "/name") };
                description.line(format!("    {name}\t{}\t{}", i64_at(port, "/port"), str_at(port, "/protocol")));
            }
        }
        description.line("");
    }
}

/// Adds the fields of an EndpointSlice to `description`.
pub fn describe_slice(value: &Value, description: &mut Description) {
    let or_unset = |text: &str| if text.is_empty() { "<unset>".to_owned() } else { text.to_owned() };
    add_metadata(value, description);
    description.field("AddressType", str_at(value, "/addressType"));
    if array_at(value, "/ports").is_empty() {
        description.field("Ports", "<unset>");
    } else {
        description.line("Ports:");
        description.line("  Name\tPort\tProtocol");
        description.line("  ----\t----\t--------");
        for port in array_at(value, "/ports") {
            description.line(format!(
                "  {}\t{}\t{}",
                or_unset(str_at(port, "/name")),
                i64_at(port, "/port"),
                str_at(port, "/protocol")
            ));
        }
    }
    if array_at(value, "/endpoints").is_empty() {
        description.field("Endpoints", "<none>");
        return;
    }
    description.line("Endpoints:");
    for endpoint in array_at(value, "/endpoints") {
        description.line(format!("  - Addresses:\t{}", join_or_none(array_at(endpoint, "/addresses"))));
        description.line("    Conditions:");
        description
            .line(format!("      Ready:\t{}", endpoint.pointer("/conditions/ready") != Some(&Value::Bool(false))));
        description.line(format!("    Hostname:\t{}", or_unset(str_at(endpoint, "/hostname"))));
        if let Some(target) = endpoint.get("targetRef") {
            description.line(format!("    TargetRef:\t{}/{}", str_at(target, "/kind"), str_at(target, "/name")));
        }
        description.line(format!("    NodeName:\t{}", or_unset(str_at(endpoint, "/nodeName"))));
        description.line(format!("    Zone:\t{}", or_unset(str_at(endpoint, "/zone"))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn describes_endpoints_and_slices_like_kubectl() {
        let value = json!({"metadata": {"name": "web", "namespace": "default", "labels": {"m": "x"}}, "subsets": [{
            "addresses": [{"ip": "10.244.0.1"}, {"ip": "10.244.0.2"}], "notReadyAddresses": [{"ip": "10.244.0.3"}],
            "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}]}]});
        let mut description = Description::default();
        describe_endpoints(&value, &mut description);
        assert_eq!(
            description.render(),
            "Name:         web
Namespace:    default
Labels:       m=x
Annotations:  <none>
Subsets:
  Addresses:          10.244.0.1,10.244.0.2
  NotReadyAddresses:  10.244.0.3
  Ports:
    Name     Port  Protocol
    ----     ----  --------
    http     8080  TCP
    <unset>  53    UDP

"
        );
        let value = json!({"metadata": {"name": "web-abc", "namespace": "default"}, "addressType": "IPv4", "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
            "endpoints": [{"addresses": ["10.244.0.1"], "conditions": {"ready": true}, "nodeName": "n1", "targetRef": {"kind": "Pod", "name": "p1"}}]});
        let mut description = Description::default();
        describe_slice(&value, &mut description);
        assert_eq!(
            description.render(),
            "Name:         web-abc
Namespace:    default
Labels:       <none>
Annotations:  <none>
AddressType:  IPv4
Ports:
  Name  Port  Protocol
  ----  ----  --------
  http  8080  TCP
Endpoints:
  - Addresses:  10.244.0.1
    Conditions:
      Ready:    true
    Hostname:   <unset>
    TargetRef:  Pod/p1
    NodeName:   n1
    Zone:       <unset>
"
        );
    }
}
