//! The workloads that files bind to containers by name. Does no I/O.
//!
//! The scanner of the files hands them to those of the engines, which treat them as they treat a container's labels. Their
//! pods therefore have the engine as their source and the container as their origin.
//!
//! Invariant: while a file's contents are unknown, no running container loses its pod, because that file may declare it.

use super::container::short_id;
use super::spec::ShortForm;
use std::collections::BTreeMap;

/// A workload that a file declares for a container.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct BoundWorkload {
    pub file: String,
    pub form: ShortForm,
}

impl BoundWorkload {
    /// Words a problem with the container's ports for a reader who wrote a file, and no label.
    pub fn explain(&self, problem: &str) -> String {
        let problem = problem.replace("the label fairlead.io/port", "`ports`");
        format!("file {}: {}", self.file, problem.replace("label fairlead.io/port", "ports"))
    }
}

/// How much is known about the files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// Nobody reads files.
    #[default]
    NoFiles,
    /// The first scan has not finished.
    Pending,
    /// A file or the directory has never been read successfully.
    Partial,
    Complete,
}

/// All workloads that files bind to containers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct BoundWorkloads {
    pub by_container: BTreeMap<String, Vec<BoundWorkload>>,
    pub coverage: Coverage,
}

impl BoundWorkloads {
    pub fn of(&self, container: &str) -> &[BoundWorkload] {
        self.by_container.get(container).map(Vec::as_slice).unwrap_or_default()
    }
}

/// Returns the entry that stands for a container among a snapshot's origins, given its ID or a run ID. Unlike the name, it
/// tells the container of a pod from its successor. No container's name has a slash.
pub(super) fn id_origin(id_or_run: &str) -> String {
    let id = id_or_run.split('@').next().unwrap_or_default();
    format!("/{}", short_id(id))
}

/// Fails unless Docker and Podman allow this name.
pub(super) fn validate_name(name: &str) -> Result<(), String> {
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|character| character.is_ascii_alphanumeric() || "_.-".contains(character));
    if is_valid { Ok(()) } else { Err(format!("container: {name:?} is not a container's name")) }
}
