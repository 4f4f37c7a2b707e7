//! The `operator repair` command: repairs a single server's damaged write-ahead log, and says what is lost.

use crate::client::failure::Failure;
use crate::client::output::print;
use fairlead_server::storage::repair::{RepairReport, repair};
use std::path::Path;

/// Maximum number of lost objects that are listed.
const MAX_LISTED_OBJECTS: usize = 200;

/// Runs `operator repair`. Without `confirmed`, it changes nothing.
///
/// # Errors
/// Fails if the directory is in use, is not damaged, is beyond repair, or belongs to one of several voters.
pub fn run(data_dir: &Path, confirmed: bool) -> Result<(), Failure> {
    let report = repair(data_dir, !confirmed).map_err(|error| Failure::local(error.to_string()))?;
    print(&render(&report))
}

fn render(report: &RepairReport) -> String {
    let RepairReport { name, revision, new_revision, lost_entries, lost_objects, .. } = report;
    let time = report.last_write_time.as_ref().map(|time| format!(", written at {time}")).unwrap_or_default();
    let mut lines = vec![
        format!("kept: everything up to revision {revision}{time}"),
        "lost: every later write, even if it was acknowledged".to_owned(),
    ];
    if *lost_entries == 0 {
        lines.push("  no later log entry is readable, so the lost writes cannot be named".to_owned());
    } else {
        lines.push(format!("  at least {lost_entries} log entries; those that are readable write these objects:"));
    }
    for key in lost_objects.iter().take(MAX_LISTED_OBJECTS) {
        let namespace =
            if key.namespace.is_empty() { String::new() } else { format!(" in namespace {}", key.namespace) };
        lines.push(format!("    {key}{namespace}"));
    }
    if lost_objects.len() > MAX_LISTED_OBJECTS {
        lines.push(format!("    and {} more", lost_objects.len() - MAX_LISTED_OBJECTS));
    }
    lines.push("  the addresses and node ports of lost Services are free again".to_owned());
    lines.push("  later deletions and revocations of tokens, roles and certificates are undone".to_owned());
    lines.push(match &report.damaged_files {
        None => "nothing was changed: rerun with --yes to repair, or restore a newer backup if you have one".to_owned(),
        Some(damaged_files) => format!(
            "{name} was repaired and continues above revision {new_revision} as the only member; start it as \
             before\nthe damaged files are in {}; they contain the cluster's private keys",
            damaged_files.display()
        ),
    });
    lines.join("\n") + "\n"
}
