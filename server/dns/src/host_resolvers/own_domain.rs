//! Finds the domain that programs such as Puppet's facter append to a short hostname. Pure.
//!
//! They take it from the first `domain` line of `/etc/resolv.conf`, or else from the first search domain. The C libraries
//! use only the last of these lines, so a `domain` line before the `search` line changes no look-up.

use super::HostFiles;
use super::policy::cluster_domains;
use super::resolv_conf::{ResolvConf, decode};

/// Returns the domain that such a program finds in a resolv.conf.
#[must_use]
pub fn domain_in(resolv_conf: &[u8]) -> Option<String> {
    let text = decode(resolv_conf);
    let first_value = |keyword: &str| {
        text.lines().find_map(|line| {
            let values = line.strip_prefix(keyword)?.strip_prefix([' ', '\t'])?;
            values.split_whitespace().next()
        })
    };
    let domain = first_value("domain").or_else(|| first_value("search"))?;
    let is_name = domain != "." && !domain.starts_with(['#', ';']);
    is_name.then(|| domain.to_owned())
}

/// Returns the domain that such a program would find without the set-up.
#[must_use]
pub fn own_domain(files: &HostFiles) -> Option<String> {
    let original = files.original_resolv_conf()?;
    if !files.links_to_resolved() {
        return domain_in(original);
    }
    // systemd-resolved generates the file, and lists the cluster's domains before the host's.
    let added = cluster_domains(files);
    let mut search = ResolvConf::parse(original).search?.into_iter();
    search.find(|domain| domain != "." && !added.contains(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_line_comes_before_the_first_search_domain() {
        for (text, expected) in [
            ("search a.test b.test\nsearch c.test\n", Some("a.test")),
            ("search a.test\ndomain\tb.test\r\n", Some("b.test")),
            ("# domain a.test\n domain b.test\ndomains c.test\ndomain\n", None),
            ("search .\n", None),
        ] {
            assert_eq!(domain_in(text.as_bytes()).as_deref(), expected, "{text}");
        }
    }
}
