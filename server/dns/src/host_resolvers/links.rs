//! Asks systemd-resolved for the settings of each network link. No file has them all, so this uses D-Bus.

use super::resolv_conf::{DNS_PORT, Server};
use super::resolved_conf::Level;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use zbus::Connection;
use zbus::proxy::{Builder, CacheProperties, MethodFlags, Proxy};
use zbus::zvariant::{OwnedObjectPath, OwnedValue};

const BUS_NAME: &str = "org.freedesktop.resolve1";
const MANAGER_PATH: &str = "/org/freedesktop/resolve1";
const MANAGER: &str = "org.freedesktop.resolve1.Manager";
const LINK: &str = "org.freedesktop.resolve1.Link";
const PROPERTIES: &str = "org.freedesktop.DBus.Properties";
/// The number of links with name servers that are read.
const MAX_LINKS: usize = 64;

/// The settings of a link, or the global ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub name: String,
    /// Each with the name for its certificate.
    pub servers: Vec<(Server, Option<String>)>,
    pub domains: Vec<String>,
    /// Whether it gets the names that are in no link's domain.
    pub is_default_route: bool,
    pub tls: Level,
    pub dnssec: Level,
}

/// Returns the global settings, followed by those of each link that has a name server.
pub(super) async fn read(bus: &Connection) -> zbus::Result<Vec<Link>> {
    let manager =
        async |property: &str| call::<OwnedValue>(bus, MANAGER_PATH, PROPERTIES, "Get", &(MANAGER, property)).await;
    let level = |value: OwnedValue| String::try_from(value).map(|text| Level::parse(&text));
    // Releases before 239 have no DNS over TLS.
    let tls = manager("DNSOverTLS").await.ok().map(level).transpose()?.unwrap_or_default();
    let mut links = vec![Link { tls, dnssec: level(manager("DNSSEC").await?)?, ..Link::default() }];
    let servers = Vec::<(i32, i32, Vec<u8>)>::try_from(manager("DNS").await?)?;
    let indexes: BTreeSet<i32> = servers.into_iter().map(|(index, ..)| index).collect();
    for index in indexes.into_iter().take(MAX_LINKS) {
        // The global name servers have an index that no interface has.
        let Ok(name) = nix::net::if_::if_indextoname(index.unsigned_abs()) else { continue };
        if name.is_empty() || name.as_bytes() == b"lo" {
            continue;
        }
        let path: OwnedObjectPath = call(bus, MANAGER_PATH, MANAGER, "GetLink", &(index,)).await?;
        let properties = call(bus, path.as_str(), PROPERTIES, "GetAll", &(LINK,)).await?;
        links.push(decode(name.to_string_lossy().into_owned(), properties)?);
    }
    Ok(links)
}

async fn call<T: for<'a> zbus::zvariant::DynamicDeserialize<'a>>(
    bus: &Connection,
    path: &str,
    interface: &'static str,
    method: &'static str,
    arguments: &(impl zbus::export::serde::Serialize + zbus::zvariant::DynamicType),
) -> zbus::Result<T> {
    let builder = Builder::<Proxy<'_>>::new(bus).destination(BUS_NAME)?.path(path)?.interface(interface)?;
    let proxy = builder.cache_properties(CacheProperties::No).build().await?;
    // An administrator who has stopped systemd-resolved must not see it come back.
    proxy.call_with_flags(method, MethodFlags::NoAutoStart.into(), arguments).await?.ok_or(zbus::Error::InvalidReply)
}

fn decode(name: String, mut properties: HashMap<String, OwnedValue>) -> zbus::Result<Link> {
    let mut take = |key: &str| properties.remove(key);
    let servers: Vec<(i32, Vec<u8>, u16, String)> = match (take("DNSEx"), take("DNS")) {
        (Some(servers), _) => servers.try_into()?,
        // Releases before 246 have neither ports nor names.
        (None, servers) => {
            let servers: Vec<(i32, Vec<u8>)> = servers.ok_or(zbus::Error::InvalidReply)?.try_into()?;
            servers.into_iter().map(|(family, address)| (family, address, 0, String::new())).collect()
        }
    };
    let to_server = |(_, address, port, certificate_name): (i32, Vec<u8>, u16, String)| {
        let ip: IpAddr = crate::service::decode_address(&address)?;
        let server = Server { ip, port: if port == 0 { DNS_PORT } else { port }, zone: Some(name.clone()) };
        Some((server, Some(certificate_name).filter(|name| !name.is_empty())))
    };
    let domains: Vec<(String, bool)> = take("Domains").map(TryInto::try_into).transpose()?.unwrap_or_default();
    let is_default_route = take("DefaultRoute").map(bool::try_from).transpose()?.unwrap_or(true);
    let mut level =
        |key: &str| take(key).map(String::try_from).transpose().map(|text| Level::parse(&text.unwrap_or_default()));
    Ok(Link {
        servers: servers.into_iter().filter_map(to_server).collect(),
        domains: domains.into_iter().map(|(domain, _)| domain).collect(),
        is_default_route,
        tls: level("DNSOverTLS")?,
        dnssec: level("DNSSEC")?,
        name,
    })
}
