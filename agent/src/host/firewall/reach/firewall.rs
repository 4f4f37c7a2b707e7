//! The host's rules and the agent's copies of them, and what they do to a client's packet as it was sent.

use crate::host::firewall::programs::{Rules, read_rules};
use crate::host::ruleset::{Copies, Hook, Obstacles, Packet, Passage};
use crate::kernel::KernelError;
use crate::kernel::catalog::{HOST_RULES_CHAINS, HOST_RULES_TABLE};
use crate::kernel::keeper::{self, TableFamily, TableId};
use crate::kernel::linux::run;
use crate::plan::Family;
use std::net::{IpAddr, SocketAddr};

/// Stands in for a rule that cannot be found.
const SOME_RULE: &str = "a rule of the host's firewall";
/// A port that no rule is likely to name.
const UNNAMED_PORT: u16 = 4;

pub(super) struct Firewall {
    pub host: Rules,
    /// Empty with `--host-firewall bypass` or `off`.
    pub copies: Copies,
}

impl Firewall {
    /// Reads the rules in the calling thread's network namespace. Blocks.
    ///
    /// # Errors
    /// A program failed.
    pub fn read(chain_prefix: &str) -> Result<Self, String> {
        let includes_nat = false;
        Ok(Self { host: read_rules(includes_nat, chain_prefix)?, copies: read_copies()? })
    }

    /// Returns what the copies do to `sent`. They decide, but the answer names the host's own rule, which the operator
    /// knows. `stranger` is a client that no rule names.
    pub fn admit(&self, sent: &Packet, stranger: IpAddr, is_requested: bool) -> Passage {
        let is_admitted = self.copies.admit(sent);
        if is_admitted == Some(true) {
            return Passage::Passes;
        }
        let Obstacles { certain, doubtful } = self.obstacles(sent);
        if is_admitted.is_none() {
            return Passage::Uncertain(doubtful.first().map_or(SOME_RULE, String::as_str).to_owned());
        }
        // What also stops a stranger at any other port is the firewall's default, which a requested frontend overrides.
        let destination = SocketAddr::new(sent.destination.ip(), UNNAMED_PORT);
        let defaults = self.obstacles(&Packet { source: Some(stranger), destination, ..sent.clone() }).certain;
        let denial = certain.iter().find(|rule| !defaults.contains(rule));
        let default = certain.first().filter(|_| !is_requested);
        // A set of the host's is listed without its elements, so the client may be in it. A stranger is not.
        let suspect = doubtful.first().filter(|_| default.is_none() || sent.source != Some(stranger));
        Passage::Stopped(match (denial, default, suspect) {
            (None, Some(default), Some(suspect)) => format!("{suspect}, or else by {default}"),
            _ => denial.or(default).or(suspect).map_or(SOME_RULE, String::as_str).to_owned(),
        })
    }

    /// Returns what the host's input and forward chains would hold against `sent`.
    fn obstacles(&self, sent: &Packet) -> Obstacles {
        // The copies take every address of a Service for one of the host.
        let packet = Packet { destination_is_local: true, ..sent.clone() };
        let mut obstacles = self.host.all.obstacles(Hook::Input, &packet);
        let forwarded = self.host.all.obstacles(Hook::Forward, &packet);
        obstacles.certain.extend(forwarded.certain);
        obstacles.doubtful.extend(forwarded.doubtful);
        obstacles
    }
}

fn read_copies() -> Result<Copies, String> {
    let mut copies = Copies::default();
    for table in keeper::iptables_tables(HOST_RULES_CHAINS.table).map_err(|error| error.to_string())? {
        let program = table.program();
        match run(None, &format!("{program}-save"), &["-t", HOST_RULES_CHAINS.table], "") {
            Ok(dump) => copies.add_iptables(&program, table.family == Family::V6, &dump),
            Err(KernelError::Missing { .. }) => {}
            Err(error) => return Err(error.to_string()),
        }
    }
    // A kernel that cannot be asked has no nftables.
    if keeper::table_exists(TableId { family: TableFamily::Inet, name: HOST_RULES_TABLE }).unwrap_or(false) {
        let listing = run(None, "nft", &["--json", "list", "table", "inet", HOST_RULES_TABLE], "");
        copies.add_nftables(&listing.map_err(|error| error.to_string())?)?;
    }
    Ok(copies)
}
