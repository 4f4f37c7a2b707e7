//! The `fairlead` binary: the `server`, `agent` and `dev` daemons, and the client commands.

// First, so that its macros are in scope in all other modules.
#[macro_use]
mod console;

mod allocator;
mod client;
mod daemon;
pub mod dev_discovery;
mod help;
mod host_dns;
mod man;
mod notify;
mod options;
#[cfg(test)]
mod reference;
mod system;
mod telemetry;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use fairlead_proto::error_chain::with_causes;
use std::process::ExitCode;
use tokio::runtime::{Builder, Runtime};

/// Kubernetes Services for plain hosts.
#[derive(Parser)]
#[command(
    name = "fairlead",
    version,
    about,
    propagate_version = true,
    subcommand_required = true,
    arg_required_else_help = true
)]
struct Cli {
    #[command(flatten)]
    global: options::GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a server, which stores the cluster state and serves the APIs and DNS
    Server(Box<daemon::server::ServerArgs>),
    /// Run the node agent, which programs Service rules, probes pods and sends heartbeats
    Agent(Box<daemon::agent::AgentArgs>),
    /// Run a server, an agent and an echo pod in one process, for local experiments
    Dev(Box<daemon::dev::DevArgs>),
    /// Configure this host's resolver for Service names, or restore it
    #[command(subcommand)]
    Dns(host_dns::DnsCommand),
    #[command(hide = true)]
    Man(man::ManArgs),
    #[command(flatten)]
    Client(client::Verb),
}

fn main() -> ExitCode {
    allocator::tune_c_library();
    fairlead_proto::build_info::set_commit(env!("FAIRLEAD_COMMIT"));
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned()).collect();
    let matches = command_tree().try_get_matches().or_else(|error| match error.kind() {
        _ if help::layout::asks_for_all(&arguments) => {
            help::layout::apply_complete(command_tree()).try_get_matches_from(["fairlead", "--help"])
        }
        // Laying the help out takes longer than many commands do.
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            help::layout::apply(command_tree()).try_get_matches()
        }
        // clap takes a variable such as FAIRLEAD_SERVER for an argument, and would then not show the first screen.
        ErrorKind::MissingSubcommand if arguments.is_empty() => {
            help::layout::apply(command_tree()).mut_args(|flag| flag.env(None::<&str>)).try_get_matches()
        }
        _ => Err(error),
    });
    let name = matches.as_ref().ok().and_then(|matches| matches.subcommand_name()).unwrap_or_default().to_owned();
    let mut cli = match matches.and_then(|matches| parse(&matches)) {
        Ok(cli) => cli,
        Err(parse_error) => {
            let guessed = help::guesses::advice(&parse_error, &arguments);
            match guessed.or_else(|| help::kubectl::advice(&parse_error, &arguments)) {
                Some(advice) => console::write_lines(std::io::stderr(), &advice),
                None => drop(parse_error.print()),
            }
            // Help and version exit with 0. Usage errors exit with 1 like kubectl, not with clap's 2, except for
            // `diff`, where 1 means that differences were found.
            let is_diff = arguments.iter().any(|argument| argument == "diff");
            return ExitCode::from(if !parse_error.use_stderr() { 0 } else { 1 + u8::from(is_diff) });
        }
    };
    if let Command::Dev(args) = &mut cli.command
        && let Err(error) = daemon::dev::prepare(args)
    {
        eprintln!("error: {}", with_causes(&*error));
        return ExitCode::FAILURE;
    }
    let runtime = match build_runtime(&cli.command) {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: failed to start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    fairlead_proto::resolve::set_bypass(|host| Box::pin(fairlead_server_dns::forward::lookup_directly(host)));
    let code = runtime.block_on(dispatch(name, cli));
    // Blocking tasks, such as a probe's connect, must not delay the exit.
    runtime.shutdown_timeout(std::time::Duration::from_secs(2));
    telemetry::finish_log(None);
    code
}

/// Returns the definition of all commands, with their help.
fn command_tree() -> clap::Command {
    help::add_examples(Cli::command())
}

fn parse(matches: &ArgMatches) -> Result<Cli, clap::Error> {
    let mut cli = Cli::from_arg_matches(matches)?;
    cli.global.config_from_env = matches.value_source("config") == Some(ValueSource::EnvVariable);
    Ok(cli)
}

fn build_runtime(command: &Command) -> std::io::Result<Runtime> {
    match command {
        Command::Client(_) | Command::Dns(_) | Command::Man(_) => Builder::new_current_thread().enable_all().build(),
        Command::Agent(_) => Builder::new_multi_thread()
            // Two workers suffice on any node, because slow work runs on dedicated threads.
            .worker_threads(2)
            // Idle threads take turns at periodic work, so with the default of 10 s those of a peak would never end.
            .thread_keep_alive(std::time::Duration::from_secs(1))
            .on_thread_start(allocator::shrink_thread_cache)
            .enable_all()
            .build(),
        Command::Server(_) | Command::Dev(_) => Builder::new_multi_thread().enable_all().build(),
    }
}

async fn dispatch(name: String, cli: Cli) -> ExitCode {
    let Cli { global, command } = cli;
    let result = match command {
        Command::Client(verb) => return client::run(global, &name, verb, command_tree).await,
        Command::Server(args) => daemon::server::main(&global, *args).await,
        Command::Agent(args) => daemon::agent::main(&global, *args).await,
        Command::Dev(args) => return daemon::dev::main(&global, *args).await.unwrap_or_else(report_failure),
        Command::Dns(command) => host_dns::main(&global, command).await,
        Command::Man(args) => man::main(&args, command_tree()),
    };
    result.map_or_else(report_failure, |()| ExitCode::SUCCESS)
}

fn report_failure(error: anyhow::Error) -> ExitCode {
    telemetry::finish_log(Some(&format!("error: {}", with_causes(&*error))));
    ExitCode::FAILURE
}
