//! Joins the declarations of workloads with the state of their units and containers. Does no I/O.

use super::ledger::Observation;
use crate::pods::workload::bound::BoundWorkloads;
use crate::pods::workload::containers::link::{ContainerOutcome, Inventories};
use crate::pods::workload::desired::{AbsenceReason, DesiredPod, DesiredPods, WorkloadState};
use crate::pods::workload::outcome::{Outcome, Phase};
use crate::pods::workload::unit_files::UnitFiles;
use crate::pods::workload::units::UnitOutcomes;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::{InactiveWorkload, ObjectMeta};
use std::collections::BTreeSet;

/// What the sources of a node's workloads say.
pub(super) struct Sources<'a> {
    pub node: &'a str,
    pub desired: &'a DesiredPods,
    pub unit_files: &'a UnitFiles,
    pub units: &'a UnitOutcomes,
    pub engines: &'a Inventories,
    pub bound: &'a BoundWorkloads,
}

impl Sources<'_> {
    /// Returns every workload that a unit or container runs, or should run.
    pub fn observe(&self) -> Vec<Observation> {
        let pods = self.unit_files.complete(self.desired);
        let of_units = pods.iter().filter_map(|pod| self.observe_unit(pod));
        of_units.chain(self.containers().flat_map(observe_container)).chain(self.observe_missing_containers()).collect()
    }

    /// Returns whether a workload that [`Self::observe`] lacks may still be declared, and not run.
    pub fn is_unreadable(&self, workload: &InactiveWorkload) -> bool {
        let Some(source) = Source::from_name(&workload.source) else { return false };
        let is_running_unit = self.units.get(&workload.program).is_some_and(|unit| unit.phase == Phase::Running);
        !is_running_unit && self.desired.absence_reason(source, &workload.origin) == AbsenceReason::Unknown
    }

    fn containers(&self) -> impl Iterator<Item = &ContainerOutcome> {
        self.engines.values().flat_map(|inventory| &inventory.outcomes)
    }

    /// Returns the workloads whose files name a container that no engine has.
    fn observe_missing_containers(&self) -> Vec<Observation> {
        let is_any_readable = self.engines.values().any(|inventory| inventory.error.is_none());
        if !is_any_readable || self.engines.values().any(|inventory| inventory.is_denied) {
            return Vec::new();
        }
        let existing: BTreeSet<&String> =
            self.containers().filter(|known| !known.is_removed).map(|known| &known.name).collect();
        let mut observations = Vec::new();
        for (container, declarations) in self.bound.by_container.iter().filter(|(name, _)| !existing.contains(name)) {
            for declared in declarations {
                let Some(metadata) = declared.form.clone().identity() else { continue };
                let workload = InactiveWorkload {
                    // The file does not say which engine it means.
                    manager: Source::File.name().to_owned(),
                    program: container.clone(),
                    removed: true,
                    ..identify(&metadata, &metadata.name, Source::File, &declared.file)
                };
                observations.push(Observation { workload, outcome: Some(Outcome::default()), created_ms: 0 });
            }
        }
        observations
    }

    fn observe_unit(&self, pod: &DesiredPod) -> Option<Observation> {
        let unit = pod.unit.as_ref()?;
        let outcome = match self.units.get(unit) {
            // Without systemd's word, the unit files make every unit look stopped.
            _ if self.desired.unreadable.contains_key(&Source::Systemd) => None,
            Some(known) => Some(known.clone()),
            None if pod.state == WorkloadState::Stopped => Some(Outcome::default()),
            None => Some(Outcome { phase: Phase::Running, ..Outcome::default() }),
        };
        let workload = InactiveWorkload {
            manager: Source::Systemd.name().to_owned(),
            program: unit.clone(),
            ..self.declared_by(pod)?
        };
        Some(Observation { workload, outcome, created_ms: 0 })
    }

    fn declared_by(&self, pod: &DesiredPod) -> Option<InactiveWorkload> {
        let metadata = pod.pod.metadata.as_ref()?;
        let name = metadata.name.strip_suffix(self.node)?.strip_suffix('-')?;
        Some(identify(metadata, name, pod.source, &pod.origin))
    }
}

fn observe_container(known: &ContainerOutcome) -> impl Iterator<Item = Observation> {
    known.workloads.iter().map(|metadata| {
        let workload = InactiveWorkload {
            manager: known.source.name().to_owned(),
            program: known.origin.clone(),
            removed: known.is_removed,
            ..identify(metadata, &metadata.name, known.source, &known.origin)
        };
        Observation { workload, outcome: known.outcome.clone(), created_ms: known.created_ms }
    })
}

fn identify(metadata: &ObjectMeta, name: &str, source: Source, origin: &str) -> InactiveWorkload {
    let namespace = if metadata.namespace.is_empty() { DEFAULT_NAMESPACE } else { &metadata.namespace };
    InactiveWorkload {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        labels: metadata.labels.clone(),
        source: source.name().to_owned(),
        origin: origin.to_owned(),
        ..InactiveWorkload::default()
    }
}
