//! Lets Service traffic pass between podman's isolated networks.
//!
//! netavark isolates them in an nftables table of its own, and no other table can override a drop there. The agent
//! therefore inserts one rule into it, as netavark 2.1 does itself for published ports. With its iptables driver,
//! the accept chain is enough.

use crate::kernel::KernelError;
use crate::kernel::keeper::{self, TableFamily, TableId, match_bits};
use crate::kernel::linux::run;
use crate::plan::host::ADMITTED_FLOW_MARK;

const TABLE: TableId = TableId { family: TableFamily::Inet, name: "netavark" };
const CHAIN: &str = "NETAVARK-ISOLATION-1";
const COMMENT: &str = "comment \"fairlead\"";

/// Inserts the rule where it is needed, or removes it. Blocks, and acts in the calling thread's network namespace.
pub(crate) fn sync(is_wanted: bool) -> Result<(), KernelError> {
    if !keeper::table_exists(TABLE).unwrap_or(false) {
        return Ok(());
    }
    let arguments = ["--handle", "list", "chain", "inet", TABLE.name, CHAIN];
    // Without the chain, nothing is isolated.
    let Ok(listing) = run(None, "nft", &arguments, "") else { return Ok(()) };
    let script = plan(&listing, is_wanted);
    if script.is_empty() { Ok(()) } else { run(None, "nft", &["--file", "-"], &script).map(drop) }
}

/// Returns the `nft` script for a chain that is listed with its handles. netavark appends its rules, so the agent's
/// stays first.
fn plan(listing: &str, is_wanted: bool) -> String {
    let own: Vec<&str> = listing.lines().filter(|line| line.contains(COMMENT)).collect();
    if !is_wanted {
        let handles = own.iter().filter_map(|line| line.rsplit_once("# handle ")?.1.trim().parse::<u64>().ok());
        let deletions: Vec<String> = handles.map(|it| format!("delete rule {TABLE} {CHAIN} handle {it}\n")).collect();
        return deletions.concat();
    }
    let isolates_a_network = listing.contains("jump NETAVARK-ISOLATION-");
    if own.is_empty() && isolates_a_network {
        return format!("insert rule {TABLE} {CHAIN} {} accept {COMMENT}\n", match_bits(ADMITTED_FLOW_MARK));
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ISOLATION: &str = "iifname \"podman1\" oifname != \"podman1\" jump NETAVARK-ISOLATION-2 # handle 17\n";
    const OWN: &str = "ct mark & 0x08001000 == 0x08001000 accept comment \"fairlead\" # handle 21\n";

    #[test]
    fn rule_is_inserted_once_and_only_beside_an_isolated_network() {
        assert_eq!(plan("chain NETAVARK-ISOLATION-1 { # handle 8\n}\n", true), "");
        assert!(plan(ISOLATION, true).starts_with("insert rule inet netavark NETAVARK-ISOLATION-1 ct mark"));
        let both = format!("{OWN}{ISOLATION}");
        assert_eq!(plan(&both, true), "");
        assert_eq!(plan(&both, false), "delete rule inet netavark NETAVARK-ISOLATION-1 handle 21\n");
    }
}
