//! The fence marker: a file that stops a member with diverged state from restarting on the same data directory.

use fairlead_proto::tls::write_private;
use std::io;
use std::path::Path;

const MARKER_FILE: &str = "fenced";

/// Writes the fence marker, recording `reason`.
///
/// # Errors
/// Fails if the file cannot be written.
pub(super) fn write_marker(data_dir: &Path, reason: &str) -> io::Result<()> {
    write_private(&data_dir.join(MARKER_FILE), reason)
}

/// Returns why this data directory was fenced, or `None` if it has no readable marker.
pub(super) fn read_marker(data_dir: &Path) -> Option<String> {
    std::fs::read_to_string(data_dir.join(MARKER_FILE)).ok()
}
