//! Reads the host's [`Policy`], again and again.

use super::links::{self, Link};
use super::{HostFiles, Policy};
use std::path::Path;
use std::time::Duration;
use zbus::Connection;

/// Time limit for asking systemd-resolved.
const BUS_TIMEOUT: Duration = Duration::from_secs(2);
const SAVED_LINKS: [&str; 2] = ["/run/systemd/resolve/netif", "/run/systemd/netif/links"];

#[derive(Default)]
pub(crate) struct PolicyReader {
    bus: Option<Connection>,
    /// The last settings that systemd-resolved gave. They stay in use while it restarts.
    links: Option<Vec<Link>>,
    has_link_zones: bool,
}

impl PolicyReader {
    /// Returns a reader whose policy routes each link's own domains. A listener does not need that, because
    /// systemd-resolved does not send it those names, and containers never had them.
    pub fn with_link_zones() -> Self {
        Self { has_link_zones: true, ..Self::default() }
    }

    /// Returns the policy, or `None` if the runtime is shutting down.
    pub async fn read(&mut self) -> Option<Policy> {
        let files = tokio::task::spawn_blocking(|| HostFiles::read_behind_vpn(Path::new("/"))).await.ok()?;
        if files.uses_resolved()
            && let Err(error) = self.read_links().await
        {
            tracing::debug!(error, "cannot read the link settings of systemd-resolved");
        }
        let mut policy = Policy::new(&files, &hostname(), self.links.as_deref());
        if self.links.is_none() && policy.uses_resolved() {
            policy.lacks_links |= tokio::task::spawn_blocking(has_saved_tls_link).await.ok()?;
        }
        if self.has_link_zones {
            policy.route_all_names();
        }
        Some(policy)
    }

    /// Asks systemd-resolved for its links. The first has the global settings.
    pub async fn read_links(&mut self) -> Result<&[Link], String> {
        let known = self.bus.take();
        let read = async {
            let bus = if let Some(bus) = known { bus } else { Connection::system().await? };
            zbus::Result::Ok((links::read(&bus).await?, bus))
        };
        let result = tokio::time::timeout(BUS_TIMEOUT, Box::pin(read)).await.map_err(|error| error.to_string())?;
        let (links, bus) = result.map_err(|error| error.to_string())?;
        self.bus = Some(bus);
        Ok(self.links.insert(links))
    }
}

/// Returns whether the link settings that systemd-resolved or systemd-networkd has saved demand TLS.
fn has_saved_tls_link() -> bool {
    let entries = SAVED_LINKS.iter().flat_map(|directory| std::fs::read_dir(directory).into_iter().flatten().flatten());
    let mut texts = entries.filter_map(|entry| std::fs::read_to_string(entry.path()).ok());
    texts.any(|text| text.lines().any(|line| matches!(line, "DNSOVERTLS=yes" | "DNS_OVER_TLS=yes")))
}

fn hostname() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}
