//! Remembers a cluster's members between commands, in one file for each set of configured servers and CA.
//!
//! The cache only adds servers to try, so a command ignores every failure to read or write it.

use crate::client::config::parse_address;
use crate::options::read_small_file;
use fairlead_proto::fs::AtomicFile;
use fairlead_server::api::member_headers::{CLUSTER_ID_HEADER, MEMBERS_HEADER};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use tonic::metadata::MetadataMap;

/// The variable that names the cache's directory, or is `off`.
const VARIABLE: &str = "FAIRLEAD_MEMBER_CACHE";
const FILE_SUFFIX: &str = ".fairlead-members";
/// Maximum number of files. The oldest ones are removed.
const MAX_FILES: usize = 64;
/// Maximum number of members that are learned.
const MAX_MEMBERS: usize = 32;

/// A cluster and the gRPC addresses of its members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Membership {
    pub cluster_id: String,
    pub members: Vec<String>,
}

impl Membership {
    /// Reads a response's headers. An older server sends none.
    pub fn from_headers(headers: &MetadataMap) -> Option<Self> {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        Some(Self::new(text(CLUSTER_ID_HEADER)?, text(MEMBERS_HEADER)?.split(',')))
    }

    fn new<'a>(cluster_id: &str, addresses: impl Iterator<Item = &'a str>) -> Self {
        let members = addresses.filter_map(|address| parse_address(address).ok()).take(MAX_MEMBERS).collect();
        Self { cluster_id: cluster_id.to_owned(), members }
    }
}

/// The file for one set of configured servers.
pub(super) struct MemberCache {
    directory: PathBuf,
    path: PathBuf,
}

impl MemberCache {
    /// Returns the cache that the environment selects, or `None` if it is off. `ca` is empty for plaintext.
    pub fn from_env(configured: &[String], ca: &str) -> Option<Self> {
        Some(Self::new(&Self::directory()?, configured, ca))
    }

    fn directory() -> Option<PathBuf> {
        let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        match variable(VARIABLE) {
            Some(directory) => (directory != Path::new("off")).then_some(directory),
            None => {
                Some(variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")))?.join("fairlead"))
            }
        }
    }

    /// Forgets the members of every cluster, and removes the cache's directories if they are then empty.
    pub fn clear() {
        let Some(directory) = Self::directory() else { return };
        for path in crate::system::files::entries(&directory) {
            if path.to_string_lossy().ends_with(FILE_SUFFIX) {
                let _ = std::fs::remove_file(path);
            }
        }
        let own = directory.ancestors().take_while(|path| path.ends_with("fairlead") || path.ends_with(".cache"));
        let _ = own.take(2).try_for_each(std::fs::remove_dir);
    }

    pub fn new(directory: &Path, configured: &[String], ca: &str) -> Self {
        let servers: BTreeSet<&str> = configured.iter().map(String::as_str).collect();
        let key = servers.into_iter().chain([ca]).flat_map(|part| part.bytes().chain([0]));
        // FNV-1a, because the standard library's hash may change between releases.
        let hash =
            key.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
        Self { directory: directory.to_owned(), path: directory.join(format!("{hash:016x}{FILE_SUFFIX}")) }
    }

    pub fn read(&self) -> Option<Membership> {
        let saved: Membership = serde_json::from_str(&read_small_file(&self.path).ok()?).ok()?;
        Some(Membership::new(&saved.cluster_id, saved.members.iter().map(String::as_str)))
    }

    /// Replaces the file, or removes it if there is no member to remember.
    pub fn write(&self, membership: &Membership) {
        let _ = if membership.members.is_empty() { std::fs::remove_file(&self.path) } else { self.save(membership) };
    }

    fn save(&self, membership: &Membership) -> io::Result<()> {
        std::fs::create_dir_all(&self.directory)?;
        let temporary = self.path.with_added_extension(format!("{}.new", std::process::id()));
        AtomicFile::with_content(temporary, 0o600, &serde_json::to_vec(membership)?)?
            .commit_without_sync(&self.path)?;
        let others = std::fs::read_dir(&self.directory)?.flatten().map(|entry| entry.path());
        let others = others.filter(|path| *path != self.path && path.to_string_lossy().ends_with(FILE_SUFFIX));
        let by_age: BTreeSet<_> =
            others.filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, path))).collect();
        by_age.iter().rev().skip(MAX_FILES - 1).try_for_each(|(_, path)| std::fs::remove_file(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_bounded_and_ignores_damage() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("unrelated"), "").unwrap();
        let cache = |port: usize| MemberCache::new(directory.path(), &[format!("a:{port}")], "");
        let membership = Membership { cluster_id: "c1".into(), members: vec!["b:1".into()] };
        (0..=100).for_each(|port| cache(port).write(&membership));
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), MAX_FILES + 1);
        assert!(directory.path().join("unrelated").exists());
        assert_eq!(cache(100).read(), Some(membership));
        std::fs::write(cache(100).path, "{").unwrap();
        assert_eq!(cache(100).read(), None);
    }
}
