//! The audit log: one JSON object per line for each accepted or rejected change, written before the response is sent.
//!
//! The file is append-only. It is rotated at a size limit, and the oldest rotated file is deleted. If an external tool
//! moves the file, a new one is created. A failed write is counted and raises an alarm, but does not fail the request.

use crate::pki::Identity;
use crate::runtime::alarms::Alarms;
use crate::runtime::time::{now_ms, rfc3339};
use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tonic::Status;

/// File size in bytes at which the log is rotated.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Number of rotated files to retain.
const MAX_ROTATED_FILES: u32 = 4;

/// The audit log of one server.
pub struct Audit {
    path: PathBuf,
    log_file: Mutex<LogFile>,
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

/// A [`Record`] as it is written.
#[derive(Serialize)]
struct Line<'a> {
    time: &'a str,
    identity: String,
    groups: &'a [String],
    authentication: String,
    rpc: &'a str,
    object: &'a str,
    outcome: &'a str,
    revision: u64,
    message: &'a str,
}

impl Audit {
    /// Opens the audit log at `path`, creating it if necessary.
    ///
    /// # Errors
    /// Returns the I/O error, prefixed with the path.
    pub fn open(path: &Path) -> io::Result<Self> {
        let log_file = open_log_file(path)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
        Ok(Self { path: path.to_owned(), log_file: Mutex::new(log_file), alarms: OnceLock::new() })
    }

    /// Registers the [`Alarms`] in which `member` raises the `audit` alarm while the log cannot be written.
    pub fn set_alarms(&self, member: &str, alarms: Arc<Alarms>) {
        let _ = self.alarms.set((member.to_owned(), alarms));
    }

    /// Appends `record` to the log.
    pub fn write(&self, record: &Record<'_>) {
        let line = Line {
            time: &record.time,
            identity: record.identity.to_string(),
            groups: record.identity.groups(),
            authentication: record.identity.authentication(),
            rpc: record.rpc,
            object: record.object,
            outcome: record.outcome,
            revision: record.revision,
            message: record.message,
        };
        // Serializing cannot fail, because all keys are strings.
        let text = serde_json::to_string(&line).unwrap_or_default() + "\n";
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

    /// Records the outcome of a change: its revision, or the reason it was rejected.
    ///
    /// Successful updates of Leases are left out. Each holder renews every few seconds, which would rotate the other
    /// records away.
    pub fn record_outcome(&self, identity: &Identity, rpc: &str, object: &str, outcome: Result<u64, &Status>) {
        if outcome.is_ok() && rpc == "Update" && object.starts_with("leases/") {
            return;
        }
        let code = outcome.err().map(|status| format!("{:?}", status.code()));
        self.write(&Record {
            time: rfc3339(now_ms()),
            identity: identity.clone(),
            rpc,
            object,
            outcome: code.as_deref().unwrap_or("ok"),
            revision: outcome.unwrap_or_default(),
            message: outcome.err().map_or("", Status::message),
        });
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
