//! Reads the host's firewall with iptables and nft, in the calling thread's network namespace.

use crate::host::ruleset::Ruleset;
use crate::kernel::KernelError;
use crate::kernel::keeper::iptables_tables;
use crate::kernel::linux::{Nftables, run};
use crate::plan::Family;

/// The host's rules.
pub struct Rules {
    /// All rules.
    pub all: Ruleset,
    /// Only the nftables rules that iptables does not manage.
    pub native: Ruleset,
}

/// Reads the host's rules. NAT tables are read only on request: in iptables mode they hold every Service.
///
/// # Errors
/// A program failed. One that is not installed is skipped, since the host then manages no rules with it.
pub fn read_rules(with_nat: bool, chain_prefix: &str) -> Result<Rules, String> {
    let optional = |result: Result<String, KernelError>| match result {
        Err(KernelError::Missing { .. }) => Ok(String::new()),
        result => result.map_err(|error| error.to_string()),
    };
    let mut rules = Rules { all: Ruleset::default(), native: Ruleset::default() };
    rules.all.skip_prefix(chain_prefix);
    for name in ["filter"].into_iter().chain(with_nat.then_some("nat")) {
        for table in iptables_tables(name).map_err(|error| error.to_string())? {
            let dump = optional(run(None, &format!("{}-save", table.program()), &["-t", name], ""))?;
            let program = table.program();
            let is_ipv6 = table.family == Family::V6;
            rules.all.add_iptables(&program, is_ipv6, &dump);
            // An accept-all stand-in, so that this table is not read again from nft's listing.
            if dump.contains("\n*filter\n") {
                rules.native.add_iptables(&program, is_ipv6, "*filter\n:INPUT ACCEPT [0:0]\nCOMMIT\n");
            }
        }
    }
    if Nftables::new(None).is_supported() {
        let json = optional(run(None, "nft", &["--json", "--terse", "list", "ruleset"], ""))?;
        if !json.is_empty() {
            rules.all.add_nftables(&json)?;
            rules.native.add_nftables(&json)?;
        }
    }
    Ok(rules)
}
