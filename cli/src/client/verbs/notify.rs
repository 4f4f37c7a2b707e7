//! The `notify` command, which sets up and tests the messages that this host's server sends about problems.

use super::access::print_table;
use crate::client::failure::Failure;
use crate::client::installation::installed::Installed;
use crate::client::installation::layout::SERVER;
use crate::client::installation::{command_failure, require_root};
use crate::client::output::print;
use crate::notify::format::Format;
use crate::notify::message::{Event, Message};
use crate::notify::runner::MAX_STATUS_AGE_MS;
use crate::notify::settings::{self, Receiver, Settings};
use crate::notify::{DeliveryError, deliver, test_socket};
use crate::options::duration::format_millis;
use crate::options::{GlobalOptions, host_name, read_small_file};
use crate::system::files;
use clap::{Args, Subcommand};
use fairlead_proto::v1::MemberStatus;
use nix::unistd::{Group, geteuid};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::Instant;

/// How long `notify test` waits for the server to notice a new file.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(5);
const PICKUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Where systemd's services find programs.
const PROGRAM_DIRECTORIES: [&str; 6] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Subcommands of `notify`.
#[derive(Subcommand)]
pub enum NotifyVerb {
    /// Set the webhook or the program that this host's server tells about problems; run it on every server
    Set(SetArgs),
    /// Have this host's server send a test message
    Test(TestArgs),
    /// Show which servers send notifications, and whether that works
    Status,
    /// Stop the notifications of this host's server, and delete its URL or program
    Remove(FileArgs),
}

/// Flags of `notify set`.
#[derive(Args)]
pub struct SetArgs {
    /// URL of the webhook. It is a secret, and --url-file keeps it out of the shell's history
    #[arg(group = "receiver")]
    url: Option<String>,
    /// File that contains the URL, or - for standard input
    #[arg(long, value_name = "FILE", group = "receiver")]
    url_file: Option<PathBuf>,
    /// Program to run for each message, with its arguments. It gets the message on its standard input, and runs as the
    /// server's user and in its sandbox
    #[arg(last = true, group = "receiver")]
    program: Vec<String>,
    /// Form of the messages [default: slack or ntfy for their URLs, json for any other, and text for a program]
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// How long a problem must last before it is reported, and be gone before its end is [default: 2m]
    #[arg(long, value_name = "DURATION", value_parser = settings::parse_delay)]
    delay: Option<Duration>,
    #[command(flatten)]
    file: FileArgs,
}

/// Flags of `notify test`.
#[derive(Args)]
pub struct TestArgs {
    #[command(flatten)]
    file: FileArgs,
    /// Data directory of the server [default: that of this host's server]
    #[arg(long, env = "FAIRLEAD_DATA_DIR")]
    data_dir: Option<PathBuf>,
}

/// The flag that names the settings.
#[derive(Args)]
pub struct FileArgs {
    /// File that the server reads the receiver from [default: /etc/fairlead/notify.toml]
    #[arg(long, env = "FAIRLEAD_NOTIFY_FILE", value_name = "FILE")]
    notify_file: Option<PathBuf>,
}

impl FileArgs {
    /// Returns the file from the flag, or else the one of this host's server, which only root may use.
    fn path(&self) -> Result<PathBuf, Failure> {
        if let Some(path) = &self.notify_file {
            return std::path::absolute(path)
                .map_err(|error| Failure::local(format!("invalid --notify-file: {error}")));
        }
        require_root()
            .map_err(|_| Failure::local("the receiver is a secret of this host; run this as root, or with sudo"))?;
        Ok(Installed::read().map_err(command_failure)?.server.notify_file())
    }
}

/// Runs `notify`.
///
/// # Errors
/// Fails if the settings are unusable, the test message is not delivered, or no server responds to `status`.
pub async fn run(global: &GlobalOptions, verb: NotifyVerb) -> Result<(), Failure> {
    match verb {
        NotifyVerb::Set(args) => set(&args),
        NotifyVerb::Test(args) => test(&args).await,
        NotifyVerb::Status => status(global).await,
        NotifyVerb::Remove(args) => remove(&args.path()?),
    }
}

fn set(args: &SetArgs) -> Result<(), Failure> {
    let path = args.file.path()?;
    if args.file.notify_file.is_none() && !Installed::read().map_err(command_failure)?.server.has_data() {
        return Err(Failure::local(
            "only servers send notifications, and this host has none; run this on each server in `fairlead status`",
        ));
    }
    let settings = match (read_receiver(args).map_err(Failure::local)?, Settings::read(&path)) {
        // A new receiver also repairs a file that is not valid.
        (Some(receiver), old) => {
            let old = old.ok().flatten();
            let old_format = old.as_ref().filter(|old| old.receiver == receiver).and_then(|old| old.format);
            Settings {
                receiver,
                format: args.format.or(old_format),
                delay: args.delay.or(old.and_then(|old| old.delay)),
            }
        }
        (None, Ok(Some(old))) if args.format.is_some() || args.delay.is_some() => {
            Settings { format: args.format.or(old.format), delay: args.delay.or(old.delay), ..old }
        }
        (None, Ok(_)) => return Err(Failure::local("name the receiver: a URL, --url-file FILE, or -- PROGRAM")),
        (None, Err(error)) => return Err(Failure::local(error)),
    };
    write(&path, &settings)?;
    let delay = format_millis(i64::try_from(settings.effective_delay().as_millis()).unwrap_or(i64::MAX));
    print(&format!(
        "Saved the {} in {} (format {}, delay {delay}).\nNext: run `fairlead notify test`. Then do the same on every \
         other server,\nso that a message still arrives when this host dies.\n",
        settings.receiver.kind(),
        path.display(),
        settings.effective_format().name(),
    ))
}

fn read_receiver(args: &SetArgs) -> Result<Option<Receiver>, String> {
    if let Some(program) = args.program.first() {
        check_program(program)?;
        return Receiver::program(args.program.clone()).map(Some);
    }
    let Some(file) = &args.url_file else { return args.url.as_deref().map(Receiver::webhook).transpose() };
    let file = if file == Path::new("-") { Path::new("/dev/stdin") } else { file };
    // The error leaves the path out, in case the URL was given in its place.
    let text = read_small_file(file).map_err(|error| format!("failed to read the file of --url-file: {error}"))?;
    Receiver::webhook(&text).map(Some)
}

fn check_program(program: &str) -> Result<(), String> {
    if program.contains("://") {
        return Err("a program must follow --; to set a URL, leave -- out".to_owned());
    }
    let is_relative = program.contains('/') && !program.starts_with('/');
    let is_executable =
        |path: PathBuf| path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
    if is_relative || !PROGRAM_DIRECTORIES.iter().any(|directory| is_executable(Path::new(directory).join(program))) {
        return Err(
            "the program was not found; give the full path of an executable, and each argument as its own word"
                .to_owned(),
        );
    }
    Ok(())
}

/// Writes the file so that only its owner and the server can read it.
fn write(path: &Path, settings: &Settings) -> Result<(), Failure> {
    let group = Group::from_name(SERVER.user).ok().flatten().filter(|_| geteuid().is_root());
    let mode = if group.is_some() { 0o640 } else { 0o600 };
    let result = files::replace_with(path, settings.render().as_bytes(), mode, group.map(|group| group.gid.as_raw()));
    result.map_err(|error| Failure::local(format!("failed to write {}: {error}", path.display())))
}

fn remove(path: &Path) -> Result<(), Failure> {
    match std::fs::remove_file(path) {
        Ok(()) => print("This server no longer sends notifications. `fairlead notify status` shows the others.\n"),
        Err(error) if error.kind() == ErrorKind::NotFound => print("This host has no receiver.\n"),
        Err(error) => Err(Failure::local(format!("failed to remove {}: {error}", path.display()))),
    }
}

async fn test(args: &TestArgs) -> Result<(), Failure> {
    let settings = Settings::read(&args.file.path()?).map_err(Failure::local)?;
    let settings =
        settings.ok_or_else(|| Failure::local("this host has no receiver; run `fairlead notify set URL`"))?;
    // The installed server does not read a file that was named by the flag.
    let data_dir = match (&args.data_dir, &args.file.notify_file) {
        (None, None) => Some(Installed::read().map_err(command_failure)?.server.data_dir()),
        (data_dir, _) => data_dir.clone(),
    };
    let result = if let Some(data_dir) = data_dir {
        test_socket::read_result(connect_to_server(&data_dir).await?).await
    } else {
        eprintln!("warning: without --data-dir, this command sends the message, and not the server");
        deliver(&settings, &Message::new(Event::Test, &host_name().map_err(command_failure)?, Vec::new())).await
    };
    result.map_err(|error| Failure::local(describe_failure(&error, &settings.receiver)))?;
    print(&format!("The {} accepted the test message.\n", settings.receiver.kind()))
}

async fn connect_to_server(data_dir: &Path) -> Result<UnixStream, Failure> {
    let deadline = Instant::now() + PICKUP_TIMEOUT;
    loop {
        match test_socket::connect(data_dir).await {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                return Err(Failure::local(format!("{} is not accessible; run this as root", data_dir.display())));
            }
            Err(_) if Instant::now() < deadline => tokio::time::sleep(PICKUP_POLL_INTERVAL).await,
            Err(_) => {
                return Err(Failure::local(
                    "this host's server does not run, or is too old for notifications; see `systemctl status \
                     fairlead-server`, and restart it after an upgrade",
                ));
            }
        }
    }
}

fn describe_failure(error: &DeliveryError, receiver: &Receiver) -> String {
    let mut text = format!("the test message was not delivered: {}", crate::console::escape_line(&error.reason));
    for line in error.output.lines() {
        text += &format!("; it wrote: {line}");
    }
    if matches!(receiver, Receiver::Program(_)) {
        text += ". The server's sandbox hides /home, /root and /tmp, and stops sendmail and mail; msmtp and curl work";
    }
    text
}

async fn status(global: &GlobalOptions) -> Result<(), Failure> {
    let members = global.session()?.servers.status_from_majority().await?.members;
    let receiver = |member: &MemberStatus| match &member.notifier {
        None => "<unknown>".to_owned(),
        Some(notifier) if notifier.receiver.is_empty() => "<none>".to_owned(),
        Some(notifier) => notifier.receiver.clone(),
    };
    let rows = members.iter().map(|member| vec![member.name.clone(), receiver(member), describe_state(member)]);
    print_table(&["SERVER", "RECEIVER", "STATE"], rows)?;
    if members.iter().filter_map(|member| member.notifier.as_ref()).any(|notifier| notifier.receiver.is_empty()) {
        eprintln!(
            "hint: run `sudo fairlead notify set URL` on every server; a change takes a few seconds to show here"
        );
    }
    Ok(())
}

fn describe_state(member: &MemberStatus) -> String {
    match &member.notifier {
        None if !member.error.is_empty() => "does not respond".to_owned(),
        None => "starting, or needs an upgrade".to_owned(),
        Some(notifier) if !notifier.error.is_empty() => format!("failing: {}", notifier.error),
        Some(notifier) if notifier.receiver.is_empty() => "off".to_owned(),
        Some(notifier) if notifier.age_ms >= MAX_STATUS_AGE_MS => "stopped".to_owned(),
        Some(notifier) if notifier.sender => {
            format!("sends; problems reported: {}, waiting: {}", notifier.announced, notifier.pending)
        }
        Some(_) => "stands by".to_owned(),
    }
}
