//! Sets up the drain that makes `systemctl restart` safe for an exposed unit, and takes it away again.

use crate::client::installation::Steps;
use crate::client::installation::companion::Companion;
use crate::client::installation::layout::EXPOSED_HEADER;
use crate::options::read_small_file;
use crate::system::files;
use fairlead_proto::manifest;
use std::path::Path;

/// Installs the unit's companion, or removes it if the drain `is_declined`. Returns what to tell the user. A failure is
/// only a warning, because the Service works without it.
pub(super) fn set_up(unit: &str, is_declined: bool, steps: Steps) -> Option<String> {
    let result = Companion::of(unit).and_then(|companion| {
        if is_declined {
            remove(&companion, steps)?;
            return Ok(None);
        }
        if steps.dry_run {
            (!companion.is_installed()).then(|| steps.begin(&format!("Writing {}", companion.path().display())));
            return Ok(None);
        }
        companion.install()?;
        Ok(Some(format!(
            "`systemctl restart {unit}` now drains the unit first, and the hosts take turns.\n\
             That is the job of {}, which --no-drain declines.",
            companion.name()
        )))
    });
    result.unwrap_or_else(|error| {
        eprintln!("warning: a restart of {unit} may lose requests, because its drain was not set up: {error:#}");
        None
    })
}

/// Returns the unit that a workload file of `expose` names.
pub(super) fn unit_in(path: &Path) -> Option<String> {
    let text = read_small_file(path).ok().filter(|text| text.starts_with(EXPOSED_HEADER))?;
    let workload = manifest::documents(&text).ok()?.into_iter().next()?;
    workload["systemd"].as_str().map(str::to_owned)
}

/// Returns whether two names, which may be aliases, stand for one unit.
pub(super) fn is_same_unit(first: &str, second: &str) -> bool {
    let main_name = |name: &str| Companion::of(name).map_or_else(|_| name.to_owned(), |it| it.unit().to_owned());
    first == second || main_name(first) == main_name(second)
}

/// Removes the companions of the units that no file in `directory` exposes any longer.
pub(super) fn remove_unused(directory: &Path) -> anyhow::Result<()> {
    let installed = Companion::all();
    if installed.is_empty() {
        return Ok(());
    }
    let units = files::entries(directory).into_iter().filter_map(|path| unit_in(&path));
    let in_use = units.map(|unit| Companion::of(&unit)).collect::<anyhow::Result<Vec<_>>>()?;
    let mut unused = installed.iter().filter(|companion| !in_use.contains(companion));
    unused.try_for_each(|companion| remove(companion, Steps { dry_run: false }))
}

fn remove(companion: &Companion, steps: Steps) -> anyhow::Result<()> {
    if companion.is_installed() && steps.begin(&format!("Deleting {}", companion.path().display())) {
        companion.remove()?;
    }
    Ok(())
}
