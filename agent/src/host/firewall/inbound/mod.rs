//! Applies the host's own firewall to the connections that strangers open to Services.
//!
//! The host's rules cannot do that where they are. They would see the endpoint's address and port, and the input chains
//! never see a connection that goes to another node. So the agent keeps a copy of them ahead of the translation, where a
//! packet is still as it was dialled. docs/design/hosts.md describes what the copy decides.
//!
//! `read` lists the host's tables, `copy` and `plan` derive the rules, and [`Inbound`] keeps them in the kernel. Each
//! copy is made in the backend of its original, so that every kind of condition keeps working.

mod copy;
mod from_iptables;
mod from_nftables;
pub(crate) mod frontends;
mod host_rules;
mod nft_rule;
mod nft_text;
mod plan;
mod read;
mod syntax;
#[cfg(test)]
mod tests;

pub(crate) use plan::Surface;

use crate::host::Options;
use crate::host::conditions::{self, FIREWALL_APPLIES, Reporter};
use crate::kernel::KernelError;
use crate::kernel::catalog::{HOST_RULES_CHAIN, HOST_RULES_CHAINS, HOST_RULES_TABLE};
use crate::kernel::keeper::{self, Chain, ChainKeeper, Jump, Position, Set, TableChain, TableFamily, TableKeeper};
use crate::kernel::linux::{Nftables, in_namespace};
use crate::packet_path::stages;
use crate::runtime::disk_worker::DiskWorker;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use plan::Plan;
use read::HostTables;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a new frontend waits for its protection. A firewall program that hangs must not stop the Services.
const GUARD_WAIT: Duration = Duration::from_secs(2);

/// Keeps the copies of the host's rules. Clones share them.
#[derive(Clone)]
pub(crate) struct Inbound {
    options: Options,
    state: Arc<Mutex<State>>,
    worker: DiskWorker,
}

struct State {
    options: Options,
    reporter: Reporter,
    /// `None` until the Services are known. Until then, the rules of an earlier run stay as they are.
    surface: Option<Surface>,
    bridges: BTreeSet<String>,
    /// The host's rules as they were last read whole.
    tables: Option<HostTables>,
    read_error: Option<String>,
    /// By the name of the iptables program. `None` until the chains of an earlier run have been dealt with.
    chain_keepers: Option<BTreeMap<String, ChainKeeper>>,
    table_keeper: TableKeeper,
}

impl Inbound {
    pub(super) fn new(options: &Options, reporter: Reporter) -> Self {
        let state = State {
            options: options.clone(),
            reporter,
            surface: None,
            bridges: BTreeSet::new(),
            tables: None,
            read_error: None,
            chain_keepers: None,
            table_keeper: TableKeeper::new(&options.inventory, TableFamily::Inet, HOST_RULES_TABLE),
        };
        let worker = DiskWorker::new("applying the host's firewall to Services".into(), GUARD_WAIT);
        Self { options: options.clone(), state: Arc::new(Mutex::new(state)), worker }
    }

    /// Reads the host's rules again and updates the copies. Returns whether they stay current until the kernel announces a
    /// change. Blocks, and must be called in the rules' network namespace.
    pub(super) fn follow_host(&self, bridges: BTreeSet<String>) -> bool {
        let is_wanted = self.options.applies_firewall;
        let read = if is_wanted { read::read(&self.options.chain_prefix) } else { Ok(Some(HostTables::default())) };
        let mut state = self.state.locked();
        state.bridges = bridges;
        state.read_error = read.as_ref().err().map(ToString::to_string);
        if let Ok(Some(tables)) = read {
            state.tables = Some(tables);
        }
        let changes_unannounced = state.tables.as_ref().is_some_and(|tables| tables.has_sets_filled_by_rules);
        state.sync() && !changes_unannounced
    }

    /// Protects this surface instead of the former one. Blocks for at most [`GUARD_WAIT`].
    pub(crate) fn protect(&self, surface: Surface) {
        let state = self.state.clone();
        let namespace = self.options.namespace.clone();
        self.worker.run(move || {
            let mut state = state.locked();
            state.surface = Some(surface);
            let state = &mut *state;
            if let Err(error) = in_namespace(namespace.as_deref(), || state.sync()) {
                tracing::warn!(%error, "cannot apply the host's firewall to Services");
            }
        });
    }
}

impl State {
    /// Installs the copies and reports the result. Returns whether the host's rules were read and written.
    fn sync(&mut self) -> bool {
        let mut unsupported = Vec::new();
        let write_error = self.install(&mut unsupported).err().map(|error| error.to_string());
        let error = self.read_error.clone().or(write_error);
        self.reporter.set_or_remove(FIREWALL_APPLIES, condition(error.as_deref(), &unsupported));
        error.is_none()
    }

    /// Returns the first error. One failure does not keep the other copies from being updated.
    fn install(&mut self, unsupported: &mut Vec<String>) -> Result<(), KernelError> {
        let (Some(tables), Some(surface)) = (&self.tables, &self.surface) else { return Ok(()) };
        let mut wanted = BTreeMap::new();
        for (place, table) in &tables.iptables {
            let syntax = syntax::Iptables(place.family);
            let mut plan = plan::plan(std::slice::from_ref(table), surface, &self.bridges, &syntax);
            unsupported.append(&mut plan.unsupported);
            if !plan.entry.is_empty() {
                wanted.insert(place.program(), iptables_chains(plan, table));
            }
        }
        let mut plan = plan::plan(&tables.nftables, surface, &self.bridges, &syntax::Nftables);
        unsupported.append(&mut plan.unsupported);
        let table = (!plan.entry.is_empty()).then(|| nftables_table(plan, &tables.sets));

        let has_nftables = table.is_some() || Nftables::new(None).is_supported();
        let result = if has_nftables { self.table_keeper.sync(table.as_ref()) } else { Ok(()) };
        result.and(self.install_chains(&wanted))
    }

    fn install_chains(&mut self, wanted: &BTreeMap<String, Vec<Chain>>) -> Result<(), KernelError> {
        if !self.chain_keepers.as_ref().is_some_and(|keepers| keepers.keys().eq(wanted.keys())) {
            keeper::remove_chains_except(&HOST_RULES_CHAINS, |table| wanted.contains_key(&table.program()))?;
        }
        let keepers = self.chain_keepers.get_or_insert_default();
        keepers.retain(|program, _| wanted.contains_key(program));
        let mut result = Ok(());
        for (program, chains) in wanted {
            let new = || ChainKeeper::new(&self.options.inventory, &HOST_RULES_CHAINS, program);
            let synced = keepers.entry(program.clone()).or_insert_with(new).sync(chains);
            result = result.and(synced.map(drop));
        }
        result
    }
}

/// Returns the chains for the `mangle` table. iptables does not let a rule drop in `nat`, which would be cheaper.
fn iptables_chains(plan: Plan, copied: &host_rules::Table) -> Vec<Chain> {
    let matches = if plan.sees_established {
        "-m conntrack --ctstate NEW,ESTABLISHED --ctdir ORIGINAL"
    } else {
        "-m conntrack --ctstate NEW"
    };
    // The copy comes first, so that no accept skips it, unless it needs the marks that the host's `mangle` rules set.
    let position = if copied.chains.values().flatten().any(host_rules::Rule::denies_by_mark) {
        Position::Before(None)
    } else {
        Position::BeforeForeignRules { chain_prefix: None }
    };
    let jump = Jump { from: "PREROUTING", matches: matches.to_owned(), position };
    let entry = Chain { name: HOST_RULES_CHAIN.into(), rules: plan.entry, jumps: vec![jump] };
    let copies = plan.chains.into_iter().map(|(name, rules)| Chain { name: name.into(), rules, jumps: Vec::new() });
    std::iter::once(entry).chain(copies).collect()
}

fn nftables_table(plan: Plan, host_sets: &BTreeMap<String, Set>) -> keeper::Table {
    let words = plan.chains.values().flatten().flat_map(|rule| rule.split(' '));
    let used_sets: BTreeSet<&str> = words.filter_map(|word| word.strip_prefix('@')).collect();
    let mut sets = plan.sets;
    sets.extend(used_sets.into_iter().filter_map(|name| host_sets.get(name)).cloned());

    let entry = if plan.sees_established {
        let first_rules = ["ct direction reply return", "ct state != { new, established } return"].map(str::to_owned);
        let rules = first_rules.into_iter().chain(plan.entry).collect();
        TableChain::base("every-packet", stages::HOST_RULES_FOR_EVERY_PACKET, "prerouting", rules)
    } else {
        TableChain::base("first-packet", stages::HOST_RULES, "prerouting", plan.entry)
    };
    let copies = plan.chains.into_iter().map(|(name, rules)| TableChain::regular(&name, rules));
    keeper::Table { sets, chains: std::iter::once(entry).chain(copies).collect() }
}

/// Returns the condition, unless all of the host's rules apply.
fn condition(error: Option<&str>, unsupported: &[String]) -> Option<HostCondition> {
    // A failure would mark the Services as broken on this node, although they work.
    let warning = |reason: &str, message: &str, fix: &str| HostCondition {
        state: HostConditionState::Warning.into(),
        ..conditions::failing(FIREWALL_APPLIES, reason, message, fix)
    };
    if let Some(error) = error {
        let message = format!("strangers may reach Services that the host's firewall denies them: {error}");
        let fix = "correct the error; until then, restrict Services with loadBalancerSourceRanges";
        return Some(warning("NotApplied", &message, fix));
    }
    let first = unsupported.first()?;
    let message = format!("{first} has a rule that cannot be applied to Services, so their clients skip it");
    let fix = "write the rule without named objects, quotas, maps, iptables extensions and marks from the same table";
    Some(warning("UnsupportedRule", &message, fix))
}
