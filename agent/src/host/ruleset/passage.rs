//! Says whether a packet gets through the host's firewall. Unlike a `Blocker`, the answer tells "yes" from "not certain".

use super::facts::Facts;
use super::fix::{Blocked, Scope};
use super::model::{Action, Condition, Stage, Step};
use super::{Entry, Hook, MAX_STEPS, Packet, Ruleset};
use ipnet::IpNet;
use std::collections::BTreeSet;

/// What becomes of a packet. The order is from the worst chances to the best.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Passage {
    /// It is dropped by what this names.
    Stopped(String),
    /// That depends on what this names.
    Uncertain(String),
    Passes,
}

/// The names of what may keep a packet from passing a hook.
#[derive(Debug, Default)]
pub(crate) struct Obstacles {
    /// The rule or policy of each base chain that certainly drops it.
    pub certain: Vec<String>,
    /// The first rule of each base chain that cannot be judged.
    pub doubtful: Vec<String>,
}

impl Ruleset {
    /// Returns what the filter chains of `hook` do to `packet`.
    pub(crate) fn passage(&self, hook: Hook, packet: &Packet) -> Passage {
        let Obstacles { certain, doubtful } = self.obstacles(hook, packet);
        let stopped = certain.into_iter().map(Passage::Stopped);
        stopped.chain(doubtful.into_iter().map(Passage::Uncertain)).next().unwrap_or(Passage::Passes)
    }

    pub(crate) fn obstacles(&self, hook: Hook, packet: &Packet) -> Obstacles {
        let mut budget = MAX_STEPS;
        let mut obstacles = Obstacles::default();
        let filters = self.base_chains(hook.stages(), packet).into_iter().filter(|entry| !entry.base.nat);
        // The pod network's own table admits the connections of Services, by sets that this evaluation does not know.
        let filters = filters.filter(|entry| entry.table.name != crate::kernel::catalog::PODS_TABLE);
        for entry @ Entry { table, chain, base } in filters {
            let facts = Facts { packet, base, maybe_untracked: false, is_untracked: false, from_host: false };
            let outcome = self.walk(entry, facts, &mut budget);
            let blocked = Blocked { table, chain, base, outcome: &outcome, packet, scope: &Scope::Packet };
            if outcome.is_blocked() {
                obstacles.certain.push(blocked.description());
            }
            // nft does not tell what iptables' own targets do. Those of this table change packets, like TCPMSS.
            let may_drop = outcome.may_drop || (outcome.is_incomplete && table.name != "mangle");
            let is_in_doubt = may_drop && (outcome.first_doubt.is_some() || !outcome.is_blocked());
            // Rules before routing mostly guard against forged sources, in ways that cannot be evaluated.
            if is_in_doubt && base.stage != Stage::Prerouting {
                obstacles.doubtful.push(blocked.doubt());
            }
        }
        obstacles
    }

    /// Returns the source networks that a rule may treat better than other clients: all but those of plain bans.
    pub(crate) fn favoured_networks(&self) -> BTreeSet<IpNet> {
        self.source_networks_of(|rule, step| {
            let drops = matches!(rule.last(), Some(Step::Act(Action::Drop(_))));
            !drops || matches!(step, Step::Require(Condition::Not(_)))
        })
    }
}
