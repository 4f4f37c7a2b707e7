//! Puts the comparison of a host's resolver into words, for `dns install`, `dns refresh` and `check`. Pure.

use fairlead_proto::v1::{HiddenName, NameLookup, OutsideDnsAnswer, RenamedHost};

const REFRESH_COMMAND: &str = "sudo fairlead dns refresh";
/// Maximum number of names in one message. A wildcard record makes every Service's name clash.
const MAX_LISTED: usize = 5;

/// How much a difference matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// It is probably intended.
    Note,
    /// Some programs or names are affected.
    Warning,
    /// Look-ups fail, or give wrong answers.
    Failure,
}

/// A way in which the host resolves names differently than it should.
#[derive(Debug)]
pub struct Difference {
    pub severity: Severity,
    pub text: String,
    /// The cause, if the text does not have it.
    pub cause: Option<String>,
    /// What the user can do. Empty for a note.
    pub remedy: String,
}

impl Difference {
    fn new(severity: Severity, text: String, remedy: &str) -> Self {
        Self { severity, text, cause: None, remedy: remedy.to_owned() }
    }

    fn because(self, cause: &str) -> Self {
        Self { cause: Some(cause.to_owned()), ..self }
    }
}

impl std::fmt::Display for Difference {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.text)?;
        self.cause.iter().try_for_each(|cause| write!(formatter, ": {cause}"))?;
        if self.remedy.is_empty() { Ok(()) } else { write!(formatter, "; {}", self.remedy) }
    }
}

/// Returns the differences that a comparison has found.
pub fn describe(answer: &OutsideDnsAnswer) -> Vec<Difference> {
    let mut differences = name_servers(answer);
    differences.extend(answer.renamed_host.as_ref().map(renamed_host));
    differences.extend(answer.failed_lookup.as_ref().map(failed_lookup));
    differences.extend(short_names(answer));
    differences
}

fn name_servers(answer: &OutsideDnsAnswer) -> Vec<Difference> {
    let mut differences = Vec::new();
    if !answer.bypassed_name_servers.is_empty() {
        let servers = answer.bypassed_name_servers.join(", ");
        let text = format!("outside names go to other upstreams than the host's own name servers ({servers})");
        differences.push(Difference::new(Severity::Note, text, ""));
    }
    for server in &answer.other_sites {
        let address = &server.address;
        let text = format!("the host's resolver lists the server {address}, which resolves outside names differently");
        differences.push(Difference::new(Severity::Failure, text, REFRESH_COMMAND).because(&server.reason));
    }
    if !answer.foreign_name_servers.is_empty() {
        let servers = answer.foreign_name_servers.join(", ");
        let text = format!("/etc/resolv.conf also lists {servers}, whose answers can deny a Service's name");
        let remedy = "move that to /etc/fairlead/resolv.conf.before, and run `sudo fairlead dns install`";
        differences.push(Difference::new(Severity::Warning, text, remedy));
    }
    differences
}

fn renamed_host(host: &RenamedHost) -> Difference {
    let name = &host.name;
    let add_to_hosts = "give the host its full name in /etc/hosts, as in `127.0.1.1 HOST.DOMAIN HOST`";
    if host.is_service {
        let text = format!("`hostname -f` and other programs take this host for {name}");
        let remedy = format!("rename the Service, or {add_to_hosts}");
        return Difference::new(Severity::Warning, text, &remedy).because("a Service has the host's name");
    }
    let text = format!("programs such as facter and Puppet take this host for {name}");
    if host.own_domain.is_empty() {
        return Difference::new(Severity::Warning, text, add_to_hosts).because("it has no domain of its own");
    }
    let cause = format!("/etc/resolv.conf lacks the line `domain {}`", host.own_domain);
    Difference::new(Severity::Warning, text, REFRESH_COMMAND).because(&cause)
}

fn failed_lookup(lookup: &NameLookup) -> Difference {
    let text = format!("the host's programs do not resolve the cluster name {}", lookup.name);
    let remedy = "check the hosts line of /etc/nsswitch.conf; if it has `resolve`, link /etc/resolv.conf to \
                  /run/systemd/resolve/stub-resolv.conf and run `sudo fairlead dns install`";
    Difference::new(Severity::Failure, text, remedy).because(&lookup.message)
}

/// Returns the differences that concern the names which both a Service and another machine have.
pub fn short_names(answer: &OutsideDnsAnswer) -> Vec<Difference> {
    let mut differences = Vec::new();
    for hidden in &answer.hidden_names {
        let text = format!("a Service hides the host's own name {}", with_addresses(hidden));
        let remedy = "use the full name, rename the Service, or run `fairlead dns install --namespace OTHER`";
        differences.push(Difference::new(Severity::Warning, text, remedy));
    }
    if !answer.contested_names.is_empty() {
        let mut names: Vec<String> = answer.contested_names.iter().take(MAX_LISTED).map(with_addresses).collect();
        let omitted = answer.contested_names.len() - names.len();
        names.extend((omitted > 0).then(|| format!("and {omitted} more")));
        let text = format!("a Service's short name can lead to another machine: {}", names.join(", "));
        let cause = "the name is in /etc/hosts, or nss-resolve finds it first in a link's search domain";
        let remedy = "use the Service's full name, or rename it; with nss-resolve, put `dns` before `resolve` in /etc/nsswitch.conf";
        differences.push(Difference::new(Severity::Warning, text, remedy).because(cause));
    }
    if answer.names_left_out > 0 {
        let text = format!("{} Service names were not compared with the host's own", answer.names_left_out);
        differences.push(Difference::new(Severity::Note, text, ""));
    }
    differences
}

fn with_addresses(hidden: &HiddenName) -> String {
    format!("{} ({})", hidden.name, hidden.addresses.join(", "))
}
