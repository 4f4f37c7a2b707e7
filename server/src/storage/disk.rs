//! Free space on the file system of the data directory.

use std::path::Path;

/// Returns the bytes available to this process on the file system that contains `path`.
///
/// # Errors
/// Fails if `statvfs` fails.
pub fn free_disk_bytes(path: &Path) -> std::io::Result<u64> {
    let stat = nix::sys::statvfs::statvfs(path)?;
    Ok(stat.blocks_available().saturating_mul(stat.fragment_size()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_free_space_of_existing_paths_only() {
        assert!(free_disk_bytes(Path::new("/")).unwrap() > 0);
        assert!(free_disk_bytes(Path::new("/nowhere/at/all")).is_err());
    }
}
