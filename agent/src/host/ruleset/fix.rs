//! Names the rule that stops a packet and writes the command that lets the packet, and little else, through.

use std::fmt::Write;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};

use super::model::{Base, Family, Origin, Stage, TRANSLATED_MARK, Table};
use super::walk::Outcome;
use super::{Packet, PortOpening};
use crate::host::firewall::inbound::frontends::is_public;

/// Maximum number of characters of a foreign name in a description.
const MAX_SHOWN: usize = 64;
/// Keywords of nft that a program that uses netlink or JSON might choose as the name of a table or chain.
const NFT_KEYWORDS: &str = "accept bridge chain counter ct drop fwd inet ip ip6 limit log map mark masquerade meta \
                            policy queue redirect reject rule ruleset set table tcp udp";

/// Stands in a command for an address that only the user knows. No firewall accepts the command until it is replaced.
const PLACEHOLDER: &str = "ADDRESS";

/// What a fix admits.
pub enum Scope {
    /// The packet: from its source if that is known, and otherwise on its interface and to its address.
    Packet,
    /// The packet's port, from these networks.
    From(Vec<IpNet>),
    /// The packet's port, from a host whose address the user has to fill in.
    FromUnknown,
    /// Everything to this network.
    To(IpNet),
}

/// A base chain that certainly drops a packet.
pub struct Blocked<'a> {
    pub table: &'a Table,
    pub chain: &'a str,
    pub base: Base,
    pub outcome: &'a Outcome<'a>,
    pub packet: &'a Packet,
    pub scope: &'a Scope,
}

/// A way to let a packet through one base chain.
pub struct Fix {
    /// A shell command line.
    pub command: String,
    /// Set if all that `command` does is open the packet's port.
    pub opening: Option<PortOpening>,
}

impl Fix {
    /// A fix that does something other than open a port.
    fn other(command: String) -> Self {
        Self { command, opening: None }
    }
}

/// One match of an accept rule, in each syntax.
struct Selector {
    iptables: String,
    nft: String,
    nft_json: Value,
}

impl Blocked<'_> {
    /// Prefers the command of a firewall manager, which would remove a rule that was added behind its back.
    pub fn fix(&self) -> Fix {
        if let Some(fix) = self.ufw().or_else(|| self.firewalld()) {
            return fix;
        }
        Fix::other(match &self.table.origin {
            Origin::Iptables { program, .. } => self.iptables(program),
            Origin::Nftables => self.nftables(),
        })
    }

    /// Names the rule or policy that drops the packet.
    pub fn description(&self) -> String {
        let table = self.table_name();
        match self.outcome.last_drop {
            Some(rule) => {
                format!("rule {} of chain {} in {table} ({})", rule.number, display_name(rule.chain), rule.verdict)
            }
            None => {
                let drop = if matches!(self.table.origin, Origin::Nftables) { "drop" } else { "DROP" };
                format!("the {drop} policy of chain {} in {table}", display_name(self.chain))
            }
        }
    }

    /// Names the rule on which it depends whether the packet is dropped.
    pub fn doubt(&self) -> String {
        match self.outcome.first_doubt {
            Some((chain, number)) => format!("rule {number} of chain {} in {}", display_name(chain), self.table_name()),
            None => format!("chain {} in {}", display_name(self.chain), self.table_name()),
        }
    }

    fn table_name(&self) -> String {
        let name = display_name(&self.table.name);
        match &self.table.origin {
            Origin::Iptables { program, .. } => format!("{} table {name}", display_name(program)),
            Origin::Nftables => format!("nftables table {} {name}", self.table.family.name()),
        }
    }

    /// The chain that holds the dropping rule or policy.
    fn culprit_chain(&self) -> &str {
        self.outcome.last_drop.map_or(self.chain, |rule| rule.chain)
    }

    /// A ufw command, if the packet reaches ufw's user rules.
    fn ufw(&self) -> Option<Fix> {
        let is_user_chain = |chain: &str| chain.starts_with("ufw-user-") || chain.starts_with("ufw6-user-");
        let is_supported = matches!(self.packet.protocol, "tcp" | "udp");
        if !self.outcome.visited.iter().any(|chain| is_user_chain(chain)) || !is_supported {
            return None;
        }
        let is_denied = is_user_chain(self.culprit_chain());
        let ufw = if self.base.stage == Stage::Forward { "ufw route" } else { "ufw" };
        let mut commands = Vec::new();
        for rule in self.ufw_rules() {
            // `prepend` does nothing if a deny rule has exactly the same matches. The plain form replaces such a rule.
            commands.extend(is_denied.then(|| format!("{ufw} prepend {rule}")));
            commands.push(format!("{ufw} {rule}"));
        }
        let is_opening = self.base.stage == Stage::Input && !is_denied;
        Some(Fix { command: commands.join(" && "), opening: is_opening.then_some(PortOpening::Ufw) })
    }

    fn ufw_rules(&self) -> Vec<String> {
        let packet = self.packet;
        let mut sources = self.sources();
        // ufw cannot tell a translated connection from one to the endpoint itself, which the Internet could then open.
        let would_be_public =
            packet.translated && self.base.stage == Stage::Input && is_public(packet.destination.ip());
        if sources.is_empty() && would_be_public {
            sources.push(PLACEHOLDER.to_owned());
        }
        let address = self.destination(!sources.is_empty()).unwrap_or_else(|| "any".to_owned());
        let to = match self.scope {
            Scope::To(_) => format!("to {address}"),
            _ => format!("to {address} port {} proto {}", self.port(), packet.protocol),
        };
        if !sources.is_empty() {
            return sources.iter().map(|source| format!("allow from {source} {to}")).collect();
        }
        vec![match (self.base.stage, self.in_interface()) {
            (Stage::Output, _) => format!("allow out {to}"),
            (_, Some(interface)) => format!("allow in on {interface} {to}"),
            (_, None) => format!("allow {to}"),
        }]
    }

    /// A firewalld command, if the packet reaches firewalld's zones or policies.
    fn firewalld(&self) -> Option<Fix> {
        if self.table.name == "firewalld_policy_drop" {
            // This table exists in panic mode, with the raw chains, and during a reload.
            let option = if self.chain.starts_with("raw_") { "--panic-off" } else { "--reload" };
            return Some(Fix::other(format!("firewall-cmd {option}")));
        }
        let has_direct_chain = self.table.chains.contains_key(&format!("{}_direct", self.chain));
        if has_direct_chain && self.table.name != "filter" && self.outcome.last_drop.is_none() {
            // The iptables backend sets a DROP policy outside the filter table only in panic mode.
            return Some(Fix::other("firewall-cmd --panic-off".to_owned()));
        }
        let managed = match self.table.origin {
            Origin::Nftables => self.table.name == "firewalld" && self.chain.starts_with("filter_"),
            Origin::Iptables { .. } => self.table.name == "filter" && has_direct_chain,
        };
        let dispatched = |chain: &&str| chain.contains("_ZONES") || chain.contains("_POLICIES");
        if !managed || !self.outcome.visited.iter().any(dispatched) {
            return None;
        }
        let culprit = self.culprit_chain();
        let explicit = ["_pre", "_deny"].iter().any(|suffix| culprit.ends_with(suffix))
            || (self.base.stage == Stage::Input && culprit.contains("_policy_"));
        let Some(zone) = self.firewalld_zone().filter(|_| self.base.stage == Stage::Input && !explicit) else {
            // firewalld loads a new policy only at a reload.
            return Some(Fix::other(format!("{} && firewall-cmd --reload", self.firewalld_policy())));
        };
        // A reload would lift the bans that exist only at run time, such as those of fail2ban.
        let options = format!("--zone={zone} {}", self.rich_rule_options());
        Some(Fix {
            command: format!("firewall-cmd {options} && firewall-cmd --permanent {options}"),
            opening: Some(PortOpening::Firewalld { zone: zone.to_owned() }),
        })
    }

    /// The zone of an incoming packet.
    fn firewalld_zone(&self) -> Option<&str> {
        let mut visited = self.outcome.visited.iter();
        let zone = match self.table.origin {
            Origin::Nftables => {
                visited.filter_map(|chain| chain.strip_prefix("filter_IN_")).find(|name| !name.starts_with("policy_"))
            }
            Origin::Iptables { .. } => {
                visited.find(|chain| **chain == "INPUT_ZONES")?;
                visited.next()?.strip_prefix("IN_")
            }
        };
        zone.filter(|zone| is_identifier(zone))
    }

    /// Commands for a firewalld policy that accepts the packet before any zone sees it.
    fn firewalld_policy(&self) -> String {
        let (name, ingress, egress) = match self.base.stage {
            Stage::Forward => ("fairlead-fwd", "ANY", "ANY"),
            Stage::Output => ("fairlead-out", "HOST", "ANY"),
            Stage::Input | Stage::Prerouting => ("fairlead-in", "ANY", "HOST"),
        };
        let rules = self.rich_rule_options();
        let policy = format!("firewall-cmd --permanent --policy={name}");
        // Creating the policy fails if an earlier fix did so, and the other commands must still run.
        format!(
            "firewall-cmd --permanent --new-policy={name}; {policy} --set-priority=-32768 && \
             {policy} --add-ingress-zone={ingress} && {policy} --add-egress-zone={egress} && \
             {policy} {rules}"
        )
    }

    /// The options of firewall-cmd that add one rule for each source.
    fn rich_rule_options(&self) -> String {
        let family = if self.packet.destination.is_ipv6() { "ipv6" } else { "ipv4" };
        let sources = self.sources();
        let destination = self.destination(!sources.is_empty());
        let mut target = destination.map(|address| format!(" destination address={address}")).unwrap_or_default();
        if !matches!(self.scope, Scope::To(_)) {
            target += &format!(" port port={} protocol={}", self.port(), self.packet.protocol);
        }
        let option = |source: &str| format!("--add-rich-rule='rule family={family}{source}{target} accept'");
        let options: Vec<_> = sources.iter().map(|source| option(&format!(" source address={source}"))).collect();
        if options.is_empty() { option("") } else { options.join(" ") }
    }

    fn iptables(&self, program: &str) -> String {
        // Only chains with a standard name in a standard table are base chains, so neither name needs quotes.
        let table = if self.table.name == "filter" { String::new() } else { format!(" -t {}", self.table.name) };
        let matches: Vec<String> = self.selectors().into_iter().map(|selector| selector.iptables).collect();
        format!("{}{table} -I {} {} -j ACCEPT", quoted(program), self.chain, matches.join(" "))
    }

    fn nftables(&self) -> String {
        let (family, table, chain) = (self.table.family.name(), &self.table.name, self.chain);
        let selectors = self.selectors().into_iter();
        let is_plain = |name: &str| is_identifier(name) && !NFT_KEYWORDS.split(' ').any(|keyword| keyword == name);
        if is_plain(table) && is_plain(chain) {
            let matches: Vec<String> = selectors.map(|selector| selector.nft).collect();
            return format!("nft insert rule {family} {table} {chain} {} accept", matches.join(" "));
        }
        // nft parses its arguments again after the shell has removed the quotes. Only JSON keeps any name intact.
        let mut statements: Vec<Value> = selectors.map(|selector| selector.nft_json).collect();
        statements.push(json!({"accept": null}));
        let rule = json!({"family": family, "table": table, "chain": chain, "expr": statements});
        let command = json!({"nftables": [{"insert": {"rule": rule}}]});
        format!("nft --json '{}'", ascii_json(&command))
    }

    /// The narrowest matches that recognize the packet in this base chain.
    fn selectors(&self) -> Vec<Selector> {
        let packet = self.packet;
        if packet.translated && !self.base.may_precede_dnat() {
            return vec![Selector::translated()];
        }
        if packet.established && !self.base.may_precede_conntrack() {
            return vec![Selector::established()];
        }
        let family = Family::of(packet.destination.ip());
        let mut sources = self.sources();
        // The original destination is unknown here, so only the source can keep the rule from opening every port.
        if packet.translated && sources.is_empty() && self.base.stage != Stage::Output {
            sources.push(PLACEHOLDER.to_owned());
        }
        let mut selectors = Vec::new();
        if sources.is_empty() {
            selectors.extend(self.in_interface().map(Selector::in_interface));
        } else {
            selectors.push(Selector::addresses("-s", "saddr", family, &sources));
        }
        let is_to_network = matches!(self.scope, Scope::To(_));
        if packet.translated && !is_to_network {
            selectors.push(Selector::protocol(packet.protocol));
            return selectors;
        }
        let destination = self.destination(!sources.is_empty());
        selectors.extend(destination.map(|address| Selector::addresses("-d", "daddr", family, &[address])));
        selectors.extend((!is_to_network).then(|| Selector::port(packet.protocol, self.port())));
        selectors
    }

    /// The sources that the fix admits. None means any.
    fn sources(&self) -> Vec<String> {
        match self.scope {
            Scope::From(networks) => networks.iter().copied().map(display_network).collect(),
            Scope::FromUnknown => vec![PLACEHOLDER.to_owned()],
            Scope::Packet if self.base.stage != Stage::Output => {
                self.packet.source.iter().map(IpAddr::to_string).collect()
            }
            Scope::Packet | Scope::To(_) => Vec::new(),
        }
    }

    /// The destination that the fix admits. A rule that names its sources leaves out this host's address, which may change.
    fn destination(&self, has_sources: bool) -> Option<String> {
        match self.scope {
            Scope::To(network) => Some(network.to_string()),
            _ if has_sources && self.packet.destination_is_local => None,
            _ => Some(self.packet.destination.ip().to_string()),
        }
    }

    /// The packet's interface, if a command can name it.
    fn in_interface(&self) -> Option<&str> {
        self.packet.in_interface.as_deref().filter(|name| is_identifier(name) && self.base.stage != Stage::Output)
    }

    fn port(&self) -> u16 {
        self.packet.destination.port()
    }
}

impl Selector {
    fn new(iptables: String, nft: String, left: &Value, right: &Value) -> Self {
        Self { iptables, nft, nft_json: json!({"match": {"op": "==", "left": left, "right": right}}) }
    }

    fn translated() -> Self {
        let mark = format!("{TRANSLATED_MARK:#x}");
        let left = json!({"&": [{"ct": {"key": "mark"}}, mark]});
        let nft = format!("ct mark and {mark} == {mark}");
        Self::new(format!("-m connmark --mark {mark}/{mark}"), nft, &left, &json!(mark))
    }

    fn established() -> Self {
        let (iptables, nft) = ("-m conntrack --ctstate ESTABLISHED,RELATED", "ct state established,related");
        let states = json!({"set": ["established", "related"]});
        Self::new(iptables.to_owned(), nft.to_owned(), &json!({"ct": {"key": "state"}}), &states)
    }

    fn addresses(option: &str, field: &str, family: Family, addresses: &[String]) -> Self {
        let header = family.name();
        let left = json!({"payload": {"protocol": header, "field": field}});
        let element = |text: &String| match text.parse::<IpNet>() {
            Ok(network) => json!({"prefix": {"addr": network.addr().to_string(), "len": network.prefix_len()}}),
            Err(_) => json!(text),
        };
        let right = json!({"set": Vec::from_iter(addresses.iter().map(element))});
        let listed = if let [only] = addresses { only.clone() } else { format!("'{{ {} }}'", addresses.join(", ")) };
        Self::new(format!("{option} {}", addresses.join(",")), format!("{header} {field} {listed}"), &left, &right)
    }

    fn in_interface(name: &str) -> Self {
        // Without its own quotes, nft would take some names for keywords.
        let left = json!({"meta": {"key": "iifname"}});
        Self::new(format!("-i {name}"), format!("iifname '\"{name}\"'"), &left, &json!(name))
    }

    fn protocol(protocol: &str) -> Self {
        let left = json!({"meta": {"key": "l4proto"}});
        Self::new(format!("-p {protocol}"), format!("meta l4proto {protocol}"), &left, &json!(protocol))
    }

    fn port(protocol: &str, port: u16) -> Self {
        let left = json!({"payload": {"protocol": protocol, "field": "dport"}});
        Self::new(format!("-p {protocol} --dport {port}"), format!("{protocol} dport {port}"), &left, &json!(port))
    }
}

/// Returns a network as firewalls take it, which for a single host is its address.
#[must_use]
pub fn display_network(network: IpNet) -> String {
    if network.prefix_len() == network.max_prefix_len() { network.addr().to_string() } else { network.to_string() }
}

/// Whether `name` needs no quotes in a shell or in nft.
fn is_identifier(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name.chars().all(|next| next.is_ascii_alphanumeric() || "_-./".contains(next))
}

/// A foreign name as one short line of printable ASCII.
fn display_name(name: &str) -> String {
    if is_identifier(name) && name.len() <= MAX_SHOWN {
        return name.to_owned();
    }
    let mut escaped = name.escape_default();
    let start: String = escaped.by_ref().take(MAX_SHOWN).collect();
    format!("\"{start}{}\"", if escaped.next().is_some() { "..." } else { "" })
}

fn quoted(word: &str) -> String {
    shlex::try_quote(word).map_or_else(|_| "iptables".to_owned(), String::from)
}

/// JSON that is safe between single quotes and on a terminal.
fn ascii_json(value: &Value) -> String {
    let mut text = String::new();
    for unit in value.to_string().encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') if byte != b'\'' => text.push(byte.into()),
            // Writing to a String cannot fail.
            _ => _ = write!(text, "\\u{unit:04x}"),
        }
    }
    text
}
