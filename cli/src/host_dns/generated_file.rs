//! Keeps the host's domain in the `/etc/resolv.conf` that systemd-resolved generates.
//!
//! It lists the cluster's search domains first, and has no setting for a `domain` line. Replacing the link instead would
//! make NetworkManager and VPN clients stop using it. The line is lost whenever it writes the file, and `dns refresh` then
//! adds it again.

use fairlead_agent::internal::takes_domain_from_resolv_conf;
use fairlead_server_dns::host_resolvers::{DROP_IN, HostFiles, MAX_FILE_BYTES, RESOLV_CONF};
use fairlead_server_dns::internal::{domain_in, own_domain};
use std::fs::OpenOptions;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Adds the `domain` line if the host, whose configuration is `files`, needs it.
///
/// # Errors
/// Fails if the file cannot be changed.
pub fn keep_own_domain(files: &HostFiles) -> io::Result<()> {
    if with_own_domain(files).is_none() || !takes_domain_from_resolv_conf() {
        return Ok(());
    }
    // systemd-resolved may replace the file at any time. A change through this handle cannot overwrite the new one.
    let file = OpenOptions::new().read(true).write(true).open(Path::new("/").join(RESOLV_CONF))?;
    let mut current = Vec::new();
    (&file).take(MAX_FILE_BYTES as u64).read_to_end(&mut current)?;
    let is_unchanged = files.resolv_conf.as_ref() == Some(&current);
    match with_own_domain(files) {
        Some(text) if is_unchanged => file.write_all_at(text.as_bytes(), 0),
        _ => Ok(()),
    }
}

/// Returns the generated file with the line, or `None` if it needs none.
fn with_own_domain(files: &HostFiles) -> Option<String> {
    if !files.links_to_resolved() || files.resolved_config(DROP_IN).is_none() {
        return None;
    }
    let current = files.resolv_conf.as_deref()?;
    let domain = own_domain(files).filter(|own| domain_in(current).as_ref() != Some(own))?;
    let text = str::from_utf8(current).ok().filter(|text| !text.contains("\ndomain "))?;
    let (before, search) = text.split_once("\nsearch ")?;
    Some(format!("{before}\ndomain {domain}\nsearch {search}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generated(text: &str) -> HostFiles {
        let drop_in = "[Resolve]\nDomains=default.svc.test svc.test test\n";
        HostFiles {
            resolv_conf: Some(text.into()),
            resolv_conf_link: Some("/run/systemd/resolve/stub-resolv.conf".into()),
            resolved_configs: vec![(DROP_IN.into(), drop_in.into())],
            ..HostFiles::default()
        }
    }

    #[test]
    fn names_the_first_of_the_hosts_domains_once() {
        let search = "search default.svc.test svc.test test";
        let text = with_own_domain(&generated(&format!("# c\n{search} corp.example lab.example\n"))).unwrap();
        assert_eq!(text, format!("# c\ndomain corp.example\n{search} corp.example lab.example\n"));
        assert_eq!(with_own_domain(&generated(&text)), None);
        assert_eq!(with_own_domain(&generated(&format!("# c\n{search}\n"))), None, "the host has no domain");
        assert_eq!(with_own_domain(&generated("# c\nsearch corp.example\n")), None, "the drop-in is not loaded");
    }
}
