//! Chooses a sequence of operator procedures from a seed. Pure.
//!
//! Invariant: each step is one that the documentation allows on the cluster that the steps before it leave, and keeps
//! at least one member's address. An agent that is offline for one step can therefore always find the cluster again.

use crate::hosts::Host;
use crate::random::Random;

/// Each of the two CAs has at most six trusted generations, and they take turns.
const MAX_ROTATIONS: usize = 10;
/// The fewest members that keep a quorum when one is lost.
const FAULT_TOLERANT: usize = 3;

/// A kind of [`Procedure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProcedureKind {
    Add,
    Remove,
    ChangeAddress,
    ReplaceDisk,
    BackUp,
    Restore,
    Recover,
    Repair,
    RotateCa,
    Upgrade,
}

impl ProcedureKind {
    /// The kinds in every round. A cluster is upgraded only once.
    const ROUND: [Self; 9] = [
        Self::Add,
        Self::Remove,
        Self::ChangeAddress,
        Self::ReplaceDisk,
        Self::BackUp,
        Self::Restore,
        Self::Recover,
        Self::Repair,
        Self::RotateCa,
    ];

    /// Returns the label under which a report counts this kind.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Add => "members added",
            Self::Remove => "members removed",
            Self::ChangeAddress => "address changes",
            Self::ReplaceDisk => "disks replaced",
            Self::BackUp => "backups",
            Self::Restore => "restores",
            Self::Recover => "recoveries",
            Self::Repair => "repairs",
            Self::RotateCa => "CA rotations",
            Self::Upgrade => "upgrades",
        }
    }

    /// Returns whether the procedure starts a new history, which may lack acknowledged writes.
    pub(crate) fn forks_history(self) -> bool {
        matches!(self, Self::Restore | Self::Recover | Self::Repair)
    }
}

/// A procedure of the manual's pages that the parent module names, with its choices. Backups are numbered from 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Procedure {
    Add(Host),
    Remove(Host),
    ChangeAddress(Host),
    /// With `keeps_pki`, the member restarts with only its certificates. Otherwise it is removed and added again.
    ReplaceDisk {
        member: Host,
        keeps_pki: bool,
    },
    BackUp(usize),
    Restore {
        backup: usize,
    },
    Recover {
        survivor: Host,
    },
    Repair(Host),
    RotateCa(&'static str),
    Upgrade,
}

/// One procedure in a [`Sequence`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) kind: ProcedureKind,
    pub(crate) procedure: Procedure,
    /// The members afterwards, sorted. All of them vote.
    pub(crate) members: Vec<Host>,
    /// The agents that are stopped during the procedure. Never the first one.
    pub(crate) offline: Vec<Host>,
}

/// The life of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sequence {
    /// The first members: the first server, or the first three.
    pub(crate) founders: Vec<Host>,
    pub(crate) steps: Vec<Step>,
}

/// The size of a [`Sequence`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parameters {
    /// Number of hosts for servers, at least three.
    pub(crate) servers: u8,
    pub(crate) agents: u8,
    /// Each round has every kind of procedure at least once.
    pub(crate) rounds: u64,
    /// Whether the cluster starts with an earlier binary.
    pub(crate) upgrades: bool,
}

/// Returns the sequence for `seed`.
pub(crate) fn generate(parameters: Parameters, seed: u64) -> Sequence {
    let mut random = Random::new(seed);
    let founders: Vec<Host> = (1..=if random.chance(50) { 1 } else { 3 }).map(Host::Server).collect();
    let cas = if random.chance(50) { ["client", "peer"] } else { ["peer", "client"] };
    let mut model = Model {
        parameters,
        random,
        members: founders.clone(),
        is_as_founded: true,
        backups: 0,
        rotations: 0,
        cas,
        steps: Vec::new(),
    };
    // An earlier release lacks most procedures, so only a backup may precede the upgrade.
    if parameters.upgrades {
        if model.random.chance(50) {
            model.push(ProcedureKind::BackUp);
        }
        model.push(ProcedureKind::Upgrade);
    }
    for _ in 0..parameters.rounds {
        model.push_round();
    }
    Sequence { founders, steps: model.steps }
}

/// The cluster after the steps so far.
struct Model {
    parameters: Parameters,
    random: Random,
    members: Vec<Host>,
    /// Whether the members and their addresses are still those in `--initial-cluster`.
    is_as_founded: bool,
    backups: usize,
    rotations: usize,
    /// The CAs, the last rotated one first.
    cas: [&'static str; 2],
    steps: Vec<Step>,
}

impl Model {
    fn push_round(&mut self) {
        let mut remaining = ProcedureKind::ROUND.to_vec();
        remaining.retain(|kind| *kind != ProcedureKind::RotateCa || self.rotations < MAX_ROTATIONS);
        while let Some(&wanted) = remaining.first() {
            let possible: Vec<_> =
                remaining.iter().copied().filter(|kind| self.prerequisite(*kind).is_none()).collect();
            let kind = self.random.choose(&possible).or_else(|| self.prerequisite(wanted)).unwrap_or(wanted);
            remaining.retain(|other| *other != kind);
            self.push(kind);
        }
    }

    /// Returns a procedure that is possible now and must come before `kind`, or `None` if `kind` is possible.
    fn prerequisite(&self, kind: ProcedureKind) -> Option<ProcedureKind> {
        use ProcedureKind::{Add, BackUp, Recover, Remove, Repair, ReplaceDisk, Restore};
        let members = self.members.len();
        match kind {
            Add if members == usize::from(self.parameters.servers) => Some(Remove),
            Remove if members == 1 => Some(Add),
            // The others must be able to write without the member that loses its disk, or that lags and survives.
            ReplaceDisk | Recover if members < FAULT_TOLERANT => Some(Add),
            Restore if self.backups == 0 => Some(BackUp),
            Repair if members >= FAULT_TOLERANT => Some(Recover),
            Repair if members > 1 => Some(Remove),
            _ => None,
        }
    }

    fn push(&mut self, kind: ProcedureKind) {
        let procedure = self.apply(kind);
        self.members.sort_unstable();
        let offline = (2..=self.parameters.agents).filter(|_| self.random.chance(50)).map(Host::Agent).collect();
        self.steps.push(Step { kind, procedure, members: self.members.clone(), offline });
    }

    /// Makes the choices for a procedure, and updates the model.
    fn apply(&mut self, kind: ProcedureKind) -> Procedure {
        let member = self.random.choose(&self.members).unwrap_or(Host::Server(1));
        match kind {
            ProcedureKind::Add => {
                self.is_as_founded = false;
                Procedure::Add(self.add_member())
            }
            ProcedureKind::Remove => {
                self.is_as_founded = false;
                self.members.retain(|other| *other != member);
                Procedure::Remove(member)
            }
            ProcedureKind::ChangeAddress => {
                self.is_as_founded = false;
                Procedure::ChangeAddress(member)
            }
            ProcedureKind::ReplaceDisk => Procedure::ReplaceDisk { member, keeps_pki: self.is_as_founded },
            ProcedureKind::BackUp => {
                self.backups += 1;
                Procedure::BackUp(self.backups - 1)
            }
            ProcedureKind::Restore => {
                (self.members, self.is_as_founded) = (vec![member], true);
                if self.random.chance(50) {
                    self.add_member();
                    self.add_member();
                }
                Procedure::Restore { backup: self.random.index(self.backups) }
            }
            ProcedureKind::Recover => {
                (self.members, self.is_as_founded) = (vec![member], false);
                Procedure::Recover { survivor: member }
            }
            ProcedureKind::Repair => Procedure::Repair(member),
            ProcedureKind::RotateCa => {
                self.rotations += 1;
                self.cas.reverse();
                Procedure::RotateCa(self.cas[0])
            }
            ProcedureKind::Upgrade => Procedure::Upgrade,
        }
    }

    /// Adds a random host that is not a member, and returns it.
    fn add_member(&mut self) -> Host {
        let hosts = (1..=self.parameters.servers).map(Host::Server);
        let spare: Vec<Host> = hosts.filter(|host| !self.members.contains(host)).collect();
        let host = self.random.choose(&spare).unwrap_or(Host::Server(1));
        self.members.push(host);
        host
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn sequences(rounds: u64, upgrades: bool) -> impl Iterator<Item = Sequence> {
        (0..300).map(move |seed| generate(Parameters { servers: 4, agents: 3, rounds, upgrades }, seed))
    }

    #[test]
    fn seed_determines_the_sequence() {
        assert!(sequences(2, true).eq(sequences(2, true)));
        let distinct: BTreeSet<String> = sequences(1, false).map(|sequence| format!("{sequence:?}")).collect();
        assert_eq!(distinct.len(), 300);
    }

    #[test]
    fn one_round_is_short_and_has_every_kind() {
        for upgrades in [false, true] {
            for Sequence { steps, .. } in sequences(1, upgrades) {
                let kinds: BTreeSet<ProcedureKind> = steps.iter().map(|step| step.kind).collect();
                let expected = ProcedureKind::ROUND.into_iter().chain(upgrades.then_some(ProcedureKind::Upgrade));
                assert_eq!(kinds, expected.collect::<BTreeSet<_>>());
                assert!(steps.len() <= 18, "{steps:?}");
            }
        }
    }

    #[test]
    fn only_a_backup_precedes_the_upgrade() {
        for Sequence { steps, .. } in sequences(2, true) {
            let mut others = steps.iter().map(|step| step.kind).filter(|kind| *kind != ProcedureKind::BackUp);
            assert_eq!(others.next(), Some(ProcedureKind::Upgrade));
            assert!(others.all(|kind| kind != ProcedureKind::Upgrade));
        }
    }

    #[test]
    fn every_step_is_allowed_after_the_steps_before_it() {
        for Sequence { founders, steps } in sequences(12, false) {
            let (mut before, mut backups, mut rotated, mut has_changed) = (founders, 0, Vec::new(), false);
            for Step { kind, procedure, members, offline } in steps {
                let is_member = |host: &Host| before.contains(host);
                let is_allowed = match &procedure {
                    Procedure::Add(host) => !is_member(host) && members.len() == before.len() + 1,
                    Procedure::Remove(host) => !members.contains(host) && members.len() + 1 == before.len(),
                    Procedure::ChangeAddress(host) => is_member(host) && members == before,
                    Procedure::ReplaceDisk { member, keeps_pki } => {
                        is_member(member) && before.len() >= 3 && *keeps_pki != has_changed && members == before
                    }
                    Procedure::BackUp(number) => *number == backups,
                    Procedure::Restore { backup } => *backup < backups && [1, 3].contains(&members.len()),
                    Procedure::Recover { survivor } => before.len() >= 3 && members == [*survivor],
                    Procedure::Repair(host) => before == [*host] && members == before,
                    Procedure::RotateCa(ca) => rotated.iter().filter(|other| *other == ca).count() < 5,
                    Procedure::Upgrade => false,
                };
                assert!(is_allowed, "{procedure:?} from {before:?} to {members:?}");
                assert!(members.iter().any(is_member) && members.is_sorted_by(|a, b| a < b), "{members:?}");
                assert!(!offline.contains(&Host::Agent(1)));
                match procedure {
                    Procedure::BackUp(_) => backups += 1,
                    Procedure::RotateCa(ca) => rotated.push(ca),
                    Procedure::Restore { .. } => has_changed = false,
                    _ => has_changed |= members != before || kind == ProcedureKind::ChangeAddress,
                }
                before = members;
            }
        }
    }

    #[test]
    fn forks_follow_each_other_with_agents_offline() {
        let mut pairs = BTreeSet::new();
        for Sequence { steps, .. } in sequences(3, false) {
            let forks: Vec<&Step> = steps.iter().filter(|step| step.kind.forks_history()).collect();
            let with_offline = forks.windows(2).filter(|pair| !pair[1].offline.is_empty());
            pairs.extend(with_offline.map(|pair| (pair[0].kind, pair[1].kind)));
        }
        assert_eq!(pairs.len(), 9, "{pairs:?}");
    }
}
