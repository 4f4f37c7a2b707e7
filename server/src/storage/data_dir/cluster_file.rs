//! The file `pki/cluster`: a copy of the cluster identity that is in the database.
//!
//! The flags give that identity only until the cluster is restored or its addresses change. The copy is in `pki` because
//! that directory is all that a member needs to return after losing its disk.

use fairlead_proto::fs::write_private;
use std::io;
use std::path::Path;

const FILE: &str = "pki/cluster";
/// Separates the member list from the restore ID in a cluster identity.
const RESTORED_FROM: &str = " restored from ";

/// Saves the identity, unless it is saved already or the member has no `pki` directory.
pub(crate) fn save(data_dir: &Path, identity: &str) -> io::Result<()> {
    if !data_dir.join("pki").is_dir() || read(data_dir)?.as_deref() == Some(identity) {
        return Ok(());
    }
    write_private(&data_dir.join(FILE), identity)
}

/// Returns the saved identity, if there is one.
pub(crate) fn read(data_dir: &Path) -> io::Result<Option<String>> {
    let path = data_dir.join(FILE);
    match std::fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

/// Returns the identity with which a member starts that has no join record. `listed` is the one that its flags and
/// restore ID give.
///
/// Returns `None` if the member has lost its database and cannot get its data back from the listed members. It would
/// otherwise found an empty cluster under the identity of the real one.
pub(crate) fn choose(listed: &str, saved: Option<&str>, has_database: bool) -> Option<String> {
    let Some(saved) = saved else { return Some(listed.to_owned()) };
    let ((listed_names, listed_restore), (saved_names, saved_restore)) = (parse(listed), parse(saved));
    let is_same_list = listed_names == saved_names;
    let can_return = is_same_list && saved_names.len() > 1;
    if !has_database && !can_return {
        return None;
    }
    // After a fork, the flags may still describe the cluster before it.
    let is_current = listed_restore.is_none() || listed_restore == saved_restore;
    // The list may also give the addresses of members that have joined since.
    let lists_founders = saved_names.iter().all(|name| listed_names.contains(name));
    let is_usable = is_current && (lists_founders || saved_restore.is_some());
    Some(if is_usable { saved } else { listed }.to_owned())
}

/// Returns the `listed` names that did not found the cluster, and must therefore have joined it. After a fork, the list may be
/// that of the cluster before it, and none is returned.
pub(crate) fn added_names<'a>(listed: &'a str, founding: &str) -> Vec<&'a str> {
    let (founders, restore_id) = parse(founding);
    parse(listed).0.into_iter().filter(|name| restore_id.is_none() && !founders.contains(name)).collect()
}

/// Returns an identity with its restore ID set to `restore_id`.
pub(in crate::storage) fn with_restore_id(identity: &str, restore_id: &str) -> String {
    let list = identity.split_once(RESTORED_FROM).map_or(identity, |(list, _)| list);
    format!("{list}{RESTORED_FROM}{restore_id}")
}

/// Returns the member names and the restore ID of an identity. That of a member that joined has no names.
fn parse(identity: &str) -> (Vec<&str>, Option<&str>) {
    let (list, restore_id) = identity.split_once(RESTORED_FROM).map_or((identity, None), |(list, id)| (list, Some(id)));
    (list.split(',').filter_map(|member| Some(member.split_once('=')?.0)).collect(), restore_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAIR: &str = "a=h:1,b=h:2";
    const RESTORED: &str = "a=h:1,b=h:2 restored from 7";

    #[test]
    fn saved_identity_outlasts_restores_and_moves() {
        for (listed, saved, has_database, expected) in [
            (PAIR, None, false, Some(PAIR)),
            ("a=h:8,b=h:9", Some(PAIR), false, Some(PAIR)),
            (PAIR, Some(RESTORED), false, Some(RESTORED)),
            (PAIR, Some(RESTORED), true, Some(RESTORED)),
            ("a=h:1 restored from 7", Some(RESTORED), true, Some(RESTORED)),
            // The database decides on a list that is wrong, and a copy from before a restore is ignored.
            ("a=h:1", Some(PAIR), true, Some("a=h:1")),
            (RESTORED, Some(PAIR), true, Some(RESTORED)),
            ("a=h:1", Some("a=h:1"), false, None),
            ("a=h:1", Some(PAIR), false, None),
            ("a=h:1", Some("joined 12ab as 5"), false, None),
        ] {
            assert_eq!(choose(listed, saved, has_database).as_deref(), expected, "{listed}; {saved:?}; {has_database}");
        }
    }
}
