//! Parses the arguments of `why` into the Services and the host that they may mean. Pure.

use crate::client::failure::Failure;
use crate::client::kinds::Resource;
use fairlead_proto::v1::Kind;
use std::net::{IpAddr, SocketAddr};

/// What the user may have meant. A Service that exists takes precedence over a host.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Query {
    /// Namespaces and names of Services, the likeliest first.
    pub services: Vec<(String, String)>,
    pub host: Option<String>,
    pub address: Option<IpAddr>,
    /// The port that was given, or that a URL implies.
    pub port: Option<u16>,
}

/// Parses `[KIND] NAME`. `namespace` is that of a Service whose name has none.
///
/// # Errors
/// Fails for another kind than Service or host, an empty name and an invalid port. No error repeats a URL, because that
/// may have a password.
pub(super) fn parse(arguments: &[String], namespace: &str) -> Result<Query, Failure> {
    let [kind, text] = arguments else {
        return parse_word(arguments.first().map_or("", String::as_str), namespace);
    };
    let query = parse_word(text, namespace)?;
    match Resource::parse(kind).map(|resource| resource.kind) {
        Ok(Kind::Service) => Ok(Query { host: None, ..query }),
        Ok(Kind::Node) => Ok(Query { services: Vec::new(), port: None, ..query }),
        Ok(other) => Err(Failure::local(format!(
            "`why` diagnoses Services and hosts; try `fairlead describe {} NAME`",
            other.info().singular
        ))),
        Err(_) => Err(Failure::local("`why` diagnoses one Service or host at a time; `fairlead check` examines all")),
    }
}

fn parse_word(text: &str, namespace: &str) -> Result<Query, Failure> {
    let text = text.trim();
    if let Some((scheme, rest)) = text.split_once("://") {
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let without_user = authority.rsplit('@').next().unwrap_or_default();
        let query = parse_authority(without_user, namespace)?;
        return Ok(Query { port: query.port.or(default_port(scheme)), ..query });
    }
    let Some((first, rest)) = text.split_once('/') else { return parse_authority(text, namespace) };
    // No namespace has these characters, so this is a URL without its scheme.
    if first.contains(['.', ':']) || rest.is_empty() {
        return parse_authority(first, namespace);
    }
    if ["service", "services", "svc"].contains(&first) {
        return Ok(Query { host: None, ..parse_word(rest, namespace)? });
    }
    let (name, port) = split_port(rest.split('/').next().unwrap_or_default())?;
    require_name(first)?;
    // A namespace may be called `host`, too.
    let is_host = Resource::parse(first).is_ok_and(|resource| resource.kind == Kind::Node);
    let host = is_host.then(|| name.clone());
    Ok(Query { services: vec![(first.to_owned(), name)], host, address: None, port })
}

/// Parses a name or an address, with or without a port.
fn parse_authority(text: &str, namespace: &str) -> Result<Query, Failure> {
    if let Ok(address) = text.trim_start_matches('[').trim_end_matches(']').parse() {
        return Ok(Query { address: Some(address), ..Query::default() });
    }
    if let Ok(socket) = text.parse::<SocketAddr>() {
        return Ok(Query { address: Some(socket.ip()), port: Some(socket.port()), ..Query::default() });
    }
    let (name, port) = split_port(text)?;
    Ok(Query { services: services_for_dns_name(&name, namespace), host: Some(name), address: None, port })
}

/// Returns the name in the form in which it is stored, and the port.
fn split_port(text: &str) -> Result<(String, Option<u16>), Failure> {
    let (name, port) = text.split_once(':').map_or((text, None), |(name, port)| (name, Some(port)));
    let invalid = |_| Failure::local("the port must be a number up to 65535, as in `fairlead why shop:80`");
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    require_name(&name)?;
    Ok((name, port.map(str::parse).transpose().map_err(invalid)?))
}

fn require_name(name: &str) -> Result<(), Failure> {
    if name.is_empty() { Err(Failure::local("the name is empty; name a Service or a host")) } else { Ok(()) }
}

/// Returns the Services that a DNS name may belong to.
fn services_for_dns_name(name: &str, namespace: &str) -> Vec<(String, String)> {
    let labels: Vec<&str> = name.split('.').collect();
    let full_name = labels.windows(3).find(|labels| labels[2] == "svc");
    let candidates = match (full_name, labels.as_slice()) {
        (Some(labels), _) => vec![(labels[1], labels[0])],
        (None, &[service]) => vec![(namespace, service)],
        // SERVICE.NAMESPACE, or HOSTNAME.SERVICE for one of its endpoints.
        (None, &[first, second]) => vec![(second, first), (namespace, second)],
        (None, &[_hostname, service, namespace]) => vec![(namespace, service)],
        _ => Vec::new(),
    };
    candidates.into_iter().map(|(namespace, name)| (namespace.to_owned(), name.to_owned())).collect()
}

/// Other schemes leave the port open, because their clients differ or can be configured.
fn default_port(scheme: &str) -> Option<u16> {
    match scheme.to_ascii_lowercase().as_str() {
        "http" | "ws" => Some(80),
        "https" | "wss" => Some(443),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize(line: &str) -> String {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let query = match parse(&words, "default") {
            Ok(query) => query,
            Err(failure) => return failure.text(),
        };
        let mut parts: Vec<String> = query.services.iter().map(|(space, name)| format!("{space}/{name}")).collect();
        parts.extend(query.host.map(|host| format!("@{host}")));
        parts.extend(query.address.map(|address| address.to_string()));
        parts.extend(query.port.map(|port| format!(":{port}")));
        parts.join(" ")
    }

    #[test]
    fn accepts_what_people_type() {
        for (line, expected) in [
            ("shop", "default/shop @shop"),
            ("Shop:8080", "default/shop @shop :8080"),
            ("service shop", "default/shop"),
            ("svc prod/shop", "prod/shop"),
            ("svc/shop", "default/shop"),
            ("service/prod/shop", "prod/shop"),
            ("prod/shop:53/udp", "prod/shop :53"),
            ("host h1", "@h1"),
            ("node/h1", "node/h1 @h1"),
            ("http://shop/", "default/shop @shop :80"),
            ("HTTPS://shop?a=b/c", "default/shop @shop :443"),
            ("shop:80/cart", "default/shop @shop :80"),
            ("jdbc:postgresql://app:p@ss@db:5432/shop", "default/db @db :5432"),
            ("redis://cache", "default/cache @cache"),
            ("shop.prod", "prod/shop default/prod @shop.prod"),
            ("service h1.db.prod", "prod/db"),
            ("service shop.prod.svc", "prod/shop"),
            ("service _http._tcp.shop.prod.svc.cluster.local.", "prod/shop"),
            ("a.b.example.com", "@a.b.example.com"),
            ("10.96.0.7", "10.96.0.7"),
            ("10.96.0.7:53/udp", "10.96.0.7 :53"),
            ("fd00::7", "fd00::7"),
            ("http://[fd00::7]/", "fd00::7 :80"),
            ("[fd00::7]:8080", "fd00::7 :8080"),
        ] {
            assert_eq!(summarize(line), expected, "{line}");
        }
    }

    #[test]
    fn refuses_the_rest_without_repeating_it() {
        for (line, expected) in [
            ("", "the name is empty"),
            ("/shop", "the name is empty"),
            ("http:///cart", "the name is empty"),
            ("shop:99999", "must be a number"),
            ("postgres://app:hunter2/x@db", "must be a number"),
            ("pod web-1", "`fairlead describe pod NAME`"),
            ("shop db", "one Service or host at a time"),
        ] {
            let text = summarize(line);
            assert!(text.contains(expected) && !text.contains("hunter2"), "{line}: {text}");
        }
    }
}
