//! Parses the DNS flags that servers and agents have in common.

use crate::options::settings;
use anyhow::Context as _;
use fairlead_server_dns::forward::ForwardConfig;
use fairlead_server_dns::{Config, Consistency, Options, StalePolicy, host_resolvers};
use ipnet::IpNet;
use std::net::IpAddr;
use std::time::Duration;

/// The largest `--dns-ttl`, as in CoreDNS.
const MAX_TTL_SECONDS: u32 = 3600;

/// Returns the options for `--dns-upstream`, `--dns-allow-recursion` and `--dns-consistency`.
pub fn options(
    upstreams: Option<&[String]>,
    allow_recursion: Option<&[String]>,
    consistency: Option<&str>,
) -> anyhow::Result<Options> {
    let forward =
        ForwardConfig::parse(upstreams.unwrap_or_default(), host_resolvers::read).context("invalid --dns-upstream")?;
    let consistency = match consistency {
        None | Some("linearizable") => Consistency::Linearizable,
        Some("local") => Consistency::Local,
        Some(other) => anyhow::bail!("invalid --dns-consistency {other:?}: must be linearizable or local"),
    };
    let networks = allow_recursion.unwrap_or_default().iter().map(|text| text.trim()).filter(|text| !text.is_empty());
    let parse = |text: &str| {
        let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        network.ok().with_context(|| {
            format!("invalid --dns-allow-recursion {text:?}: must be an address or a range such as 192.0.2.0/24")
        })
    };
    let allow_recursion = networks.map(parse).collect::<anyhow::Result<_>>()?;
    Ok(Options { consistency, forward, allow_recursion, ..Options::default() })
}

/// Parses `--dns-stale`.
pub fn stale_policy(text: Option<&str>) -> anyhow::Result<StalePolicy> {
    match text {
        None | Some("serve-stale") => Ok(StalePolicy::ServeStale),
        Some("strict") => Ok(StalePolicy::Strict),
        Some(other) => anyhow::bail!("invalid --dns-stale {other:?}: must be serve-stale or strict"),
    }
}

/// Parses `--dns-max-stale`.
pub fn max_stale(text: Option<&str>) -> anyhow::Result<Duration> {
    text.map_or(Ok(Config::default().max_stale), |text| {
        settings::parse_duration_setting(text).context("--dns-max-stale")
    })
}

/// Validates `--dns-ttl`.
pub fn ttl(seconds: Option<u32>) -> anyhow::Result<Option<u32>> {
    anyhow::ensure!(seconds <= Some(MAX_TTL_SECONDS), "--dns-ttl must be between 0 and {MAX_TTL_SECONDS} seconds");
    Ok(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_addresses_and_ranges_for_recursion() {
        let parsed = options(None, Some(&["192.0.2.0/24".into(), " fd00::1".into()]), Some("local")).unwrap();
        assert_eq!(parsed.allow_recursion, ["192.0.2.0/24", "fd00::1/128"].map(|text| text.parse::<IpNet>().unwrap()));
        assert_eq!(parsed.consistency, Consistency::Local);
    }

    #[test]
    fn errors_name_the_flag() {
        let errors = [
            (options(Some(&["dns.example".into()]), None, None).err(), "--dns-upstream"),
            (options(None, Some(&["lan".into()]), None).err(), "--dns-allow-recursion"),
            (options(None, None, Some("eventual")).err(), "--dns-consistency"),
            (stale_policy(Some("never")).err(), "--dns-stale"),
            (max_stale(Some("soon")).err(), "--dns-max-stale"),
            (ttl(Some(3601)).err(), "--dns-ttl"),
        ];
        for (error, flag) in errors {
            assert!(error.is_some_and(|error| error.to_string().contains(flag)), "{flag}");
        }
        assert_eq!(ttl(Some(0)).unwrap(), Some(0));
    }
}
