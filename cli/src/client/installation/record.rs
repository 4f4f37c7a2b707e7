//! The record of a set-up: what was planned, how far it got, and how the host was before.

use super::layout::{ADMIN_LINK, BACKUP_DIR, DAEMONS, DIRECTORIES, PACKAGED_PROGRAM, RECORD, SYSTEM_DIRECTORIES};
use super::opening::Opening;
use super::plan::Plan;
use super::restore::Restore;
use crate::options::read_small_file;
use crate::system::files;
use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

/// How far a set-up or its removal has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    Installing,
    #[default]
    Complete,
    /// The member is removed, but the Node may still exist.
    Leaving,
    /// The cluster no longer knows this host.
    Left,
}

/// The contents of [`RECORD`]. The default describes a host that was set up by hand or with Ansible.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    pub phase: Phase,
    pub plan: Option<Plan>,
    /// The paths of the layout that did not exist before.
    pub created: BTreeSet<String>,
    pub created_users: BTreeSet<String>,
    /// The text of each configuration file that existed before.
    pub originals: BTreeMap<String, String>,
    pub openings: Vec<Opening>,
    /// The path that the units run. Up to 0.3.0 it was always the package's.
    #[serde(default)]
    program: Option<String>,
    /// While a repeated command changes the host, the plans that its files may still follow.
    #[serde(default)]
    pub replaced: Vec<Plan>,
    /// The backup that the cluster starts from.
    #[serde(default)]
    pub restore: Option<Restore>,
    /// Whether the host had no backups before the running command. Undoing that command then deletes those that it made.
    #[serde(skip)]
    pub owns_backups: bool,
}

impl Record {
    /// Describes the host as it is now, before `plan` is carried out.
    pub fn begin(plan: Plan, openings: Vec<Opening>, program: String) -> Self {
        let configs = DAEMONS.map(|daemon| daemon.config);
        let paths = SYSTEM_DIRECTORIES.into_iter().chain(DIRECTORIES).chain(configs);
        let created = paths.chain([&*program, ADMIN_LINK]).filter(|path| !files::is_present(path));
        let users = DAEMONS.map(|daemon| daemon.user).into_iter();
        let users = users.filter(|user| matches!(nix::unistd::User::from_name(user), Ok(None)));
        let original = |path: &str| Some((path.to_owned(), read_small_file(Path::new(path)).ok()?));
        Self {
            phase: Phase::Installing,
            plan: Some(plan),
            created: created.map(str::to_owned).collect(),
            created_users: users.map(str::to_owned).collect(),
            originals: configs.into_iter().filter_map(original).collect(),
            openings,
            program: Some(program),
            replaced: Vec::new(),
            restore: None,
            owns_backups: files::entries(BACKUP_DIR).is_empty(),
        }
    }

    /// Plans rules for the firewall. One that was recorded before has been deleted since, and is added again.
    pub fn add_openings(&mut self, new: Vec<Opening>) {
        self.openings.retain(|known| !new.iter().any(|opening| opening.is_same_rule(known)));
        self.openings.extend(new);
    }

    pub fn program(&self) -> &str {
        self.program.as_deref().unwrap_or(PACKAGED_PROGRAM)
    }

    pub fn load() -> anyhow::Result<Option<Self>> {
        let record = match read_small_file(Path::new(RECORD)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.and_then(|text| Ok(serde_json::from_str(&text)?)),
        };
        record.map(Some).with_context(|| {
            format!("{RECORD} is damaged; delete it, after which `fairlead leave` keeps the program, units and users")
        })
    }

    /// Saves the record with this phase.
    pub fn save(&mut self, phase: Phase) -> anyhow::Result<()> {
        self.phase = phase;
        let text = serde_json::to_vec_pretty(self)?;
        files::replace_with(Path::new(RECORD), &text[..], 0o600, None)
            .with_context(|| format!("failed to write {RECORD}"))
    }

    /// Like [`Self::save`], but a full disk is no error, because `leave` is about to free it.
    pub fn save_if_space(&mut self, phase: Phase) -> anyhow::Result<()> {
        let is_full =
            |cause: &std::io::Error| [ErrorKind::StorageFull, ErrorKind::QuotaExceeded].contains(&cause.kind());
        self.save(phase).or_else(|error| if error.downcast_ref().is_some_and(is_full) { Ok(()) } else { Err(error) })
    }
}
