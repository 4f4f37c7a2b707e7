//! `fairlead man DIR` generates the manual pages for packaging. It is hidden from `--help`.

use anyhow::Context as _;
use clap::{Args, Command};
use std::path::PathBuf;

/// Generate the manual pages (section 1)
#[derive(Args, Debug)]
pub struct ManArgs {
    /// Output directory; created if it does not exist
    dir: PathBuf,
}

/// Writes one page per command, such as `fairlead.1` and `fairlead-server.1`.
pub fn main(args: &ManArgs, commands: Command) -> anyhow::Result<()> {
    let dir = args.dir.display();
    std::fs::create_dir_all(&args.dir).with_context(|| format!("failed to create directory {dir}"))?;
    clap_mangen::generate_to(commands, &args.dir).with_context(|| format!("failed to write manual pages to {dir}"))
}
