//! What the commands that examine or change this host have in common: child processes, files and systemd.

pub mod command;
pub mod files;
pub mod lock;
pub mod machine;
pub mod notify;
pub mod systemd;

/// The file in which `init` and `join` record a set-up.
pub const SETUP_RECORD: &str = "/var/lib/fairlead/setup.json";
