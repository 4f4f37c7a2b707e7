//! What an administrator, or systemd, does to one host's policy rules without a server.

use super::enforcer::Enforcer;
use super::saved::{self, LIFTED_FILE, Saved};
use crate::cluster::view::store;
use crate::kernel::catalog::POLICY_TABLE;
use crate::kernel::keeper::{Inventory, remove_tables};
use std::io;
use std::path::{Path, PathBuf};

/// The NetworkPolicy rules of this host. Every method blocks, and needs root or the agent's privileges.
#[derive(Debug)]
pub struct HostPolicy {
    state_dir: PathBuf,
}

impl HostPolicy {
    /// Refers to the rules of the agent with this state directory.
    #[must_use]
    pub fn new(state_dir: &Path) -> Self {
        Self { state_dir: state_dir.to_owned() }
    }

    /// Removes the rules that drop packets. They stay away until [`Self::restore`], even after a reboot.
    ///
    /// # Errors
    /// The state directory cannot be written, or `nft` fails.
    pub fn lift(&self) -> io::Result<()> {
        std::fs::File::create(self.state_dir.join(LIFTED_FILE))?;
        remove_tables(POLICY_TABLE).map_err(io::Error::other)?;
        // The way out must not depend on the saved state, nor the stamps on an agent that may hang.
        if let Err(error) = self.install_saved() {
            tracing::warn!(%error, "this host's clients cannot reach the isolated pods of other nodes");
        }
        Ok(())
    }

    /// Undoes [`Self::lift`].
    ///
    /// # Errors
    /// As for [`Self::load`].
    pub fn restore(&self) -> io::Result<()> {
        std::fs::metadata(&self.state_dir)?;
        saved::remove(&self.state_dir, LIFTED_FILE)?;
        self.load()
    }

    /// Installs the rules that the agent last had, as far as they are not lifted. A running agent does so itself.
    ///
    /// # Errors
    /// The state directory cannot be read, or `nft` fails.
    pub fn load(&self) -> io::Result<()> {
        if store::is_in_use(&self.state_dir) {
            return Ok(());
        }
        self.install_saved()
    }

    fn install_saved(&self) -> io::Result<()> {
        let Some(saved) = Saved::read(&self.state_dir)? else { return Ok(()) };
        let view = store::read_state(&self.state_dir)?.view.policy;
        if view.is_empty() {
            return Ok(());
        }
        let mut enforcer = Enforcer::new(saved.settings.clone(), &Inventory::default());
        enforcer.set_view(&view);
        enforcer.set_lifted(self.state_dir.join(LIFTED_FILE).exists());
        enforcer.set_bridges(saved.bridges());
        enforcer.set_released(saved.attachments());
        enforcer.set_local_pods(saved.pods.into_iter().map(|local| local.pod));
        enforcer.sync().map_err(io::Error::other)
    }

    /// Returns whether the agent has installed the rules for `unit` as it runs now, or the mode is off.
    ///
    /// # Errors
    /// The state directory cannot be read.
    pub fn covers_unit(&self, unit: &str) -> io::Result<bool> {
        let Some(saved) = Saved::read(&self.state_dir)? else { return Ok(true) };
        let Some(local) = saved.pods.iter().find(|local| local.unit == unit) else { return Ok(false) };
        let user = super::users::find_id(&local.pod.user);
        Ok(user.is_none_or(|id| !saved::DYNAMIC_USERS.contains(&id) || local.pod.user_id == Some(id)))
    }

    /// Removes the saved state, so that no rule returns at the next boot.
    pub(crate) fn forget(&self) -> io::Result<()> {
        saved::remove(&self.state_dir, saved::FILE)?;
        saved::remove(&self.state_dir, LIFTED_FILE)
    }
}
