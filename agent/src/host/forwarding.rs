//! Enables packet forwarding for Service traffic on a host that does not forward.
//!
//! The host must not become a router, so the data plane's [`TransitGuard`] is installed first. The guard must be
//! removed as soon as the administrator or a container engine enables forwarding. To detect that, the agent leaves the
//! sysctl that they use untouched:
//!
//! - IPv4 is enabled per interface, and `net.ipv4.ip_forward` stays 0.
//! - IPv6 needs `conf.all.forwarding`. The per-interface values, `default` included, are then put back, which also keeps
//!   the host listening to router advertisements. The next write to `all` sets `default` again.

use crate::kernel::linux::sysctl;
use crate::kernel::network::Network;
use crate::plan::Family;
use crate::plan::host::TransitGuard;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;

/// The forwarding sysctls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forwarding {
    ipv4_all: bool,
    /// Interfaces with an IPv4 address that do not forward.
    ipv4_disabled: BTreeSet<String>,
    ipv6_all: bool,
    ipv6_default: bool,
}

/// The interfaces and families for which the agent enabled forwarding.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EnabledForwarding {
    /// IPv4 interfaces.
    pub ipv4: BTreeSet<String>,
    /// IPv6, which applies to all interfaces.
    pub ipv6: bool,
}

impl Forwarding {
    /// Reads the sysctls of this thread's network namespace.
    #[must_use]
    pub fn read(network: &Network) -> Self {
        let addresses = network.addresses.iter().filter(|address| address.net.addr().is_ipv4());
        let names = addresses.filter_map(|address| network.name(address.interface)).filter(|name| *name != "lo");
        let names = names.filter(|name| !is_closed_by_engine(name));
        Self {
            ipv4_all: sysctl::is_on("ipv4/ip_forward"),
            ipv4_disabled: names.filter(|name| sysctl::read(&ipv4_path(name)) == Some(0)).map(str::to_owned).collect(),
            ipv6_all: sysctl::is_on("ipv6/conf/all/forwarding"),
            ipv6_default: sysctl::is_on("ipv6/conf/default/forwarding"),
        }
    }

    /// True if the kernel forwards packets of a family.
    #[must_use]
    pub fn is_enabled(&self, family: Family) -> bool {
        match family {
            Family::V4 => self.ipv4_all || self.ipv4_disabled.is_empty(),
            Family::V6 => self.ipv6_all,
        }
    }

    /// Removes from `enabled` what the host has since enabled for itself, and interfaces that are gone.
    pub fn release(&self, enabled: &mut EnabledForwarding, network: &Network) {
        let exists = |name: &String| network.interfaces.values().any(|interface| interface.name == *name);
        enabled.ipv4.retain(|name| !self.ipv4_all && exists(name));
        enabled.ipv6 &= !(self.ipv6_all && self.ipv6_default);
    }

    /// Returns the guard required while the agent keeps forwarding enabled; `None` if the host has forwarding enabled
    /// anyway.
    #[must_use]
    pub fn guard(&self, family: Family, enabled: &EnabledForwarding, network: &Network) -> Option<TransitGuard> {
        let interfaces = match family {
            Family::V4 if self.ipv4_all => return None,
            Family::V4 => {
                let names = self.ipv4_disabled.union(&enabled.ipv4).filter(|name| is_rule_safe_name(name));
                Some(Some(names.cloned().collect::<Vec<_>>()).filter(|names| !names.is_empty())?)
            }
            Family::V6 if self.ipv6_all && !enabled.ipv6 => return None,
            Family::V6 if network.addresses.iter().all(|address| address.net.addr().is_ipv4()) => return None,
            Family::V6 => None,
        };
        let bridges =
            network.interfaces.values().filter(|interface| interface.is_bridge && is_rule_safe_name(&interface.name));
        Some(TransitGuard { family, interfaces, bridges: bridges.map(|bridge| bridge.name.clone()).collect() })
    }
}

impl EnabledForwarding {
    /// Returns the forwarding that is safe to enable while `guards` are installed.
    #[must_use]
    pub fn from_guards<'a>(guards: impl Iterator<Item = &'a TransitGuard>) -> Self {
        let mut enabled = Self::default();
        for guard in guards {
            enabled.ipv4.extend(guard.interfaces.iter().flatten().cloned());
            enabled.ipv6 |= guard.family == Family::V6;
        }
        enabled
    }

    /// Enables the forwarding listed in `self`, and disables what only `before` lists.
    ///
    /// # Errors
    /// The first sysctl that cannot be written.
    pub fn apply(&self, before: &Self, network: &Network) -> io::Result<()> {
        for name in self.ipv4.union(&before.ipv4) {
            let (path, wanted) = (ipv4_path(name), i64::from(self.ipv4.contains(name)));
            if sysctl::read(&path).is_some_and(|value| value != wanted) {
                sysctl::write(&path, wanted)?;
            }
        }
        if (self.ipv6 || before.ipv6) && sysctl::is_on("ipv6/conf/all/forwarding") != self.ipv6 {
            set_ipv6(self.ipv6, network)?;
        }
        Ok(())
    }
}

/// Returns whether an interface is the bridge of an internal network of podman's, which must go on not forwarding.
pub(super) fn is_closed_by_engine(interface: &str) -> bool {
    interface.starts_with("podman") && sysctl::read(&ipv4_path(interface)) == Some(0)
}

fn ipv4_path(interface: &str) -> String {
    format!("ipv4/conf/{interface}/forwarding")
}

/// Writes `conf.all.forwarding` and restores the per-interface values that the kernel overwrites with it.
fn set_ipv6(enabled: bool, network: &Network) -> io::Result<()> {
    let names = || network.interfaces.values().map(|interface| interface.name.as_str()).chain(["default"]);
    let current = |setting: &str| -> Vec<(String, i64)> {
        let paths = names().map(|name| format!("ipv6/conf/{name}/{setting}"));
        paths.filter_map(|path| sysctl::read(&path).map(|value| (path, value))).collect()
    };
    let (forwarding, mut accept_ra) = (current("forwarding"), current("accept_ra"));
    // Enabling forwarding deletes the default routes learned from routers, except where accept_ra is 2.
    accept_ra.retain(|(_, value)| *value == 1);
    let written = accept_ra.iter().try_for_each(|(path, _)| sysctl::write(path, 2));
    let written = written.and_then(|()| sysctl::write("ipv6/conf/all/forwarding", i64::from(enabled)));
    let restored = forwarding.iter().chain(&accept_ra).map(|(path, value)| sysctl::write(path, *value));
    restored.fold(written, Result::and)
}

/// Returns whether an interface name can appear in a rule unquoted and contains no wildcard.
pub(super) fn is_rule_safe_name(name: &str) -> bool {
    !name.starts_with('-') && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::tests::host;

    fn network() -> Network {
        host(&[("eth0", "10.0.0.11/24"), ("br0", "fd00::11/64")])
    }

    fn guards(forwarding: &Forwarding, enabled: &mut EnabledForwarding) -> Vec<TransitGuard> {
        forwarding.release(enabled, &network());
        Family::ALL.into_iter().filter_map(|family| forwarding.guard(family, enabled, &network())).collect()
    }

    #[test]
    fn keeps_guard_while_only_agent_enabled_forwarding() {
        let off = Forwarding { ipv4_disabled: ["eth0".into(), "a\"b".into()].into(), ..Forwarding::default() };
        let planned = guards(&off, &mut EnabledForwarding::default());
        let mut enabled = EnabledForwarding::from_guards(planned.iter());
        assert_eq!(enabled, EnabledForwarding { ipv4: ["eth0".into()].into(), ipv6: true });
        assert_eq!(planned[0].bridges, ["br0"]);
        assert_eq!(guards(&Forwarding { ipv6_all: true, ..Forwarding::default() }, &mut enabled), planned);
    }

    #[test]
    fn removes_guard_when_host_enables_forwarding() {
        let mut enabled = EnabledForwarding { ipv4: ["eth0".into()].into(), ipv6: true };
        let on = Forwarding { ipv4_all: true, ipv6_all: true, ipv6_default: true, ..Forwarding::default() };
        assert_eq!(guards(&on, &mut enabled), []);
        assert_eq!(enabled, EnabledForwarding::default());
    }
}
