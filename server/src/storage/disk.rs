//! Free space on the file system of the data directory.

/// Returns the bytes available to this process on the file system that contains `path`.
///
/// # Errors
/// Fails if `statvfs` fails.
pub fn free(path: &Path) -> std::io::Result<u64> {
    let stat = nix::sys::statvfs::statvfs(path)?;
    Ok(stat.blocks_available().saturating_mul(stat.fragment_size()))
}
