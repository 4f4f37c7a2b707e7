//! The `policy` command, which turns NetworkPolicies on and shows what they do.

mod denials;
mod host;
mod mode;

use crate::client::diagnosis::findings::TextOrJson;
use crate::client::diagnosis::policy::{evaluate_status, lacks_enforcement};
use crate::client::failure::Failure;
use crate::client::installation::command_failure;
use crate::client::output::print;
use crate::options::GlobalOptions;
use clap::Subcommand;
use serde_json::json;

/// Subcommands of `policy`.
#[derive(Debug, Subcommand)]
pub enum PolicyVerb {
    /// Show or set the mode of the cluster or, with --namespace, of one namespace
    Mode(mode::ModeArgs),
    /// Show whether every node applies the policies, and for which pods they cannot hold; exits with 1 if one does not
    Status {
        /// Output format
        #[arg(short, long, value_enum, default_value = "text")]
        output: TextOrJson,
    },
    /// List the connections that were dropped, or in audit mode would be
    Denials(denials::DenialsArgs),
    /// Remove this host's policy rules until `policy restore`; needs no server
    Lift(host::HostArgs),
    /// Install this host's policy rules again; needs no server
    Restore(host::RestoreArgs),
    /// Wait until this host has the rules for a systemd unit; for its `ExecStartPre`
    Wait(host::WaitArgs),
}

/// Runs `policy`.
pub async fn run(global: &GlobalOptions, verb: PolicyVerb) -> Result<(), Failure> {
    match verb {
        PolicyVerb::Mode(args) => mode::run(&global.scoped_session()?, &args).await,
        PolicyVerb::Status { output } => status(global, output).await,
        PolicyVerb::Denials(args) => denials::run(&global.session()?, &args).await,
        PolicyVerb::Lift(args) => print(host::lift(&args).map_err(command_failure)?),
        PolicyVerb::Restore(args) => print(host::restore(&args).map_err(command_failure)?),
        PolicyVerb::Wait(args) => host::wait(&args).await.map_err(command_failure),
    }
}

async fn status(global: &GlobalOptions, output: TextOrJson) -> Result<(), Failure> {
    let status = global.session()?.servers.policy_status().await?;
    let (mode, findings) = (status.mode().name(), evaluate_status(&status));
    let text = || format!("mode: {mode}\n{}", findings.iter().map(|it| it.render(false)).collect::<String>());
    let json = || {
        let nodes = status.nodes.iter().map(|it| {
            json!({
                "name": it.name,
                "live": it.live,
                "problem": it.problem,
                "unstamped": it.unstamped,
                "stampsLostFrom": it.stamps_lost_from,
            })
        });
        json!({
            "mode": mode,
            "auditedNamespaces": status.audited_namespaces,
            "policies": status.policies,
            "nodes": nodes.collect::<Vec<_>>(),
            "gaps": status.gaps,
            "unmatchedSelectors": Vec::from_iter(status.unmatched_selectors.iter().map(|it| &it.message)),
            "restrictedUsers": status.restricted_users,
        })
    };
    print(&output.render_with(text, json)?)?;
    if lacks_enforcement(&status) { Err(Failure::Silent) } else { Ok(()) }
}
