//! The audit log: one JSON object per line for each change, rejected change and denied read, written before the
//! response is sent.
//!
//! The file is append-only. It is rotated at a size limit, and the oldest rotated file is deleted. If an external tool
//! moves the file, a new one is created. A failed write is counted and raises an alarm, but does not fail the request.

mod line;
mod objects;
mod rate_limit;

use crate::pki::Identity;
use crate::runtime::alarms::Alarms;
use crate::runtime::time::{now_ms, rfc3339};
use line::OptionalFields;
use rate_limit::{Category, Omitted, RateLimit};
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

/// File size in bytes at which the log is rotated.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Number of rotated files to retain.
const MAX_ROTATED_FILES: u32 = 4;
/// How often the number of requests that were left out is recorded.
const OMITTED_INTERVAL: Duration = Duration::from_secs(10);

/// The audit log of one server.
pub struct Audit {
    path: PathBuf,
    log_file: Mutex<LogFile>,
    rate_limit: Mutex<RateLimit>,
    /// This member's name and alarms, set by [`Self::set_alarms`].
    alarms: OnceLock<(String, Arc<Alarms>)>,
}

struct LogFile {
    file: File,
    inode: u64,
    bytes: u64,
    failed: bool,
}

/// One line of the audit log.
#[derive(Clone, Debug, Default)]
pub struct Record<'a> {
    /// Time of the request, in RFC 3339 format.
    pub time: String,
    /// The caller's identity.
    pub identity: Identity,
    /// The RPC's method name, such as `Apply`.
    pub rpc: &'a str,
    /// The object that the request targets, such as `services/default/web`.
    pub object: &'a str,
    /// `ok`, or the gRPC code with which the request was rejected.
    pub outcome: &'a str,
    /// The cluster revision after the change, or 0 if there is none.
    pub revision: u64,
    /// The error message, if the request was rejected.
    pub message: &'a str,
}

impl Audit {
    /// Opens the audit log at `path`, creating it if necessary.
    ///
    /// # Errors
    /// Returns the I/O error, prefixed with the path.
    pub fn open(path: &Path) -> io::Result<Self> {
        let log_file = open_log_file(path)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
        Ok(Self {
            path: path.to_owned(),
            log_file: Mutex::new(log_file),
            rate_limit: Mutex::default(),
            alarms: OnceLock::new(),
        })
    }

    /// Registers the [`Alarms`] in which `member` raises the `audit` alarm while the log cannot be written.
    pub fn set_alarms(&self, member: &str, alarms: Arc<Alarms>) {
        let _ = self.alarms.set((member.to_owned(), alarms));
    }

    /// Appends `record` to the log.
    pub fn write(&self, record: &Record<'_>) {
        self.append(&line::format(record, OptionalFields::default()));
    }

    fn append(&self, text: &str) {
        let mut log_file = self.log_file.lock().unwrap_or_else(PoisonError::into_inner);
        let written = self
            .rotate_if_needed(&mut log_file, text.len() as u64)
            .and_then(|()| log_file.file.write_all(text.as_bytes()));
        let failed = written.is_err();
        match &written {
            Ok(()) => log_file.bytes += text.len() as u64,
            Err(error) => {
                metrics::counter!("fairlead_api_audit_errors_total").increment(1);
                tracing::error!(%error, path = %self.path.display(), "failed to write the audit log");
            }
        }
        if let (true, Some((member, alarms))) = (failed != log_file.failed, self.alarms.get()) {
            log_file.failed = failed;
            let path = self.path.display();
            let alarm_message = |error| {
                format!(
                    "{member} cannot write its audit log {path}: {error}; changes are still accepted but are not \
                     audited"
                )
            };
            alarms.set("audit", written.err().map(alarm_message));
        }
    }

    /// Records the outcome of a request: the revision of its change, or the reason it was rejected.
    ///
    /// Successful updates of Leases are left out. Each holder renews every few seconds, which would rotate the other
    /// records away. For the same reason, rejections beyond a rate limit are only counted.
    pub fn record_outcome(&self, identity: &Identity, rpc: &str, object: &str, outcome: Result<u64, &Status>) {
        self.record(identity, rpc, object, false, outcome);
    }

    fn record(&self, identity: &Identity, rpc: &str, object: &str, dry_run: bool, outcome: Result<u64, &Status>) {
        if outcome.is_ok() && rpc == "Update" && object.starts_with("leases/") {
            return;
        }
        let (now, code) = (now_ms(), outcome.err().map(Status::code));
        let code_name = code.map(|code| format!("{code:?}"));
        let record = Record {
            time: rfc3339(now),
            identity: identity.clone(),
            rpc,
            object,
            outcome: code_name.as_deref().unwrap_or("ok"),
            // The revision of a dry run never existed, and a later change will get it.
            revision: if dry_run { 0 } else { outcome.unwrap_or_default() },
            message: outcome.err().map_or("", Status::message),
        };
        let text = line::format(&record, OptionalFields { dry_run, omitted: None });
        let category = match code {
            Some(Code::PermissionDenied) => Some(Category::Denied),
            // A write with an unknown outcome may be a change.
            None | Some(Code::Unknown) if !dry_run => None,
            _ => Some(Category::Other),
        };
        if category.is_none_or(|category| self.rate_limit().admit(identity, category, text.len() as u64, now / 1_000)) {
            self.append(&text);
        }
    }

    /// Periodically records how many requests the rate limit left out, and once more when `cancel` is cancelled.
    pub(crate) async fn report_omitted(self: Arc<Self>, cancel: CancellationToken) {
        while !cancel.is_cancelled() {
            let _ = tokio::time::timeout(OMITTED_INTERVAL, cancel.cancelled()).await;
            self.write_omitted();
        }
    }

    fn write_omitted(&self) {
        let now = now_ms();
        let Omitted { total, by_caller } = self.rate_limit().take_omitted(now / 1_000);
        if total == 0 {
            return;
        }
        let counts: Vec<String> = by_caller.iter().map(|(caller, count)| format!("{count} from {caller}")).collect();
        let message = format!("left out {total} rejected requests or dry runs: {}", counts.join(", "));
        let record = Record { time: rfc3339(now), outcome: "Omitted", message: &message, ..Record::default() };
        self.append(&line::format(&record, OptionalFields { dry_run: false, omitted: Some(total) }));
    }

    fn rate_limit(&self) -> MutexGuard<'_, RateLimit> {
        self.rate_limit.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn rotate_if_needed(&self, current: &mut LogFile, bytes: u64) -> io::Result<()> {
        if std::fs::metadata(&self.path).map_or(0, |metadata| metadata.ino()) != current.inode {
            *current = LogFile { failed: current.failed, ..open_log_file(&self.path)? };
        }
        if current.bytes + bytes <= MAX_FILE_BYTES {
            return Ok(());
        }
        let rotated_path = |number: u32| {
            let mut name = self.path.as_os_str().to_owned();
            name.push(format!(".{number}"));
            PathBuf::from(name)
        };
        for number in (1..MAX_ROTATED_FILES).rev() {
            if rotated_path(number).exists() {
                std::fs::rename(rotated_path(number), rotated_path(number + 1))?;
            }
        }
        std::fs::rename(&self.path, rotated_path(1))?;
        *current = open_log_file(&self.path)?;
        Ok(())
    }
}

fn open_log_file(path: &Path) -> io::Result<LogFile> {
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
    let metadata = file.metadata()?;
    Ok(LogFile { file, inode: metadata.ino(), bytes: metadata.len(), failed: false })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::identity::AuthMethod;

    #[test]
    fn writes_json_lines_and_rotates() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let audit = Audit::open(&path).unwrap();
        let identity = Identity::User {
            name: "ann".into(),
            groups: vec!["ops".into()],
            proof: AuthMethod::Token("0123456789".into()),
        };
        // A newline in caller-supplied text must not forge a second record.
        audit.write(&Record { identity, rpc: "Objects/Apply", object: "services/a/\"\nb", ..Record::default() });
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text.lines().count(), 1);
        let line: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!((line["identity"].as_str(), line["groups"][0].as_str()), (Some("user:ann"), Some("ops")));
        assert_eq!(line["authentication"], "token 0123456789");
        for _ in 0..MAX_ROTATED_FILES + 3 {
            audit.log_file.lock().unwrap().bytes = MAX_FILE_BYTES;
            audit.write(&Record::default());
        }
        let mut names: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["audit.log", "audit.log.1", "audit.log.2", "audit.log.3", "audit.log.4"]);
        assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 1);
        // Move the file away, as logrotate does.
        std::fs::rename(&path, dir.path().join("aside")).unwrap();
        audit.write(&Record::default());
        assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 1);
    }

    fn read_lines(path: &Path) -> Vec<serde_json::Value> {
        std::fs::read_to_string(path).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn flood_of_denials_is_counted_and_keeps_no_change_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let (audit, eve) = (Audit::open(&path).unwrap(), Identity::user("eve", Vec::new()));
        let (long, attempts) = ("n".repeat(5_000), 1_000);
        for _ in 0..attempts {
            audit.record_outcome(&eve, "Apply", &long, Err(&Status::permission_denied(&long)));
        }
        audit.record_outcome(&eve, "Apply", &long, Ok(7));
        audit.record_outcome(&eve, "Apply", &long, Err(&Status::unknown(&long)));
        audit.write_omitted();
        audit.write_omitted();
        assert!(path.metadata().unwrap().len() < 1 << 20);
        let lines = read_lines(&path);
        let [denials @ .., change, unknown, summary] = lines.as_slice() else { panic!("{lines:?}") };
        assert!(!denials.is_empty() && denials.iter().all(|line| line["outcome"] == "PermissionDenied"));
        assert!(change["revision"] == 7 && unknown["outcome"] == "Unknown");
        assert_eq!(summary["omitted"], attempts - denials.len());
        assert!(summary["message"].as_str().unwrap().contains("from user:eve"), "{summary}");
    }

    #[test]
    fn write_failure_raises_alarm() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let (audit, alarms) = (Audit::open(&path).unwrap(), Arc::<Alarms>::default());
        audit.set_alarms("n1", alarms.clone());
        audit.write(&Record::default());
        assert!(alarms.list().is_empty());
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        audit.write(&Record::default());
        assert!(alarms.list()[0].starts_with("n1 cannot write its audit log"), "{:?}", alarms.list());
        std::fs::remove_dir(&path).unwrap();
        audit.write(&Record::default());
        assert!(alarms.list().is_empty());
    }
}
